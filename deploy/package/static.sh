#!/bin/sh
# Builds metasrv, metactl and datanode as statically linked programs. Needs glibc's static libraries (libc6-dev).
#
#   deploy/package/static.sh TARGET OUT
#
# Only the last step of each program gets the flags, so the libraries in TARGET/release are those of the dynamic programs.
set -eu

target=${1:?the target directory of Cargo}
out=${2:?where to put the programs}
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$out"
for pair in metasrv:metasrv metasrv:metactl datanode-reference:datanode; do
    program=${pair#*:}
    "${CARGO:-cargo}" rustc --locked --release --package "${pair%:*}" --bin "$program" -- -C target-feature=+crt-static \
        -C link-arg=-fPIE -C link-arg="$here/static-nss.c" -C link-arg=-Wl,--undefined=__nss_configure_lookup
    strip -o "$out/$program" "$target/release/$program"
done
