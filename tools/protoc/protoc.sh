#!/bin/sh
# A protoc for the build scripts of dependencies. It builds tools/protoc once, and runs it.
#
# That build takes a minute, so the output for etcd-client is checked in as CHECKSUM.binpb, named after the checksum of the arguments and
# the .proto files. After an upgrade of etcd-client, replace that file with the one that the next build leaves in target/protoc.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
out="$here/../../target/protoc"

# Prints everything that the output depends on.
inputs() {
    previous=
    for argument; do
        [ "$previous" = -o ] || echo "$argument"
        [ "$previous" != -I ] || find "$argument" -name '*.proto' | LC_ALL=C sort | tr '\n' '\0' | xargs -0 cat
        previous=$argument
    done
}
name=$(inputs "$@" | cksum | cut -d' ' -f1).binpb
output=$(printf '%s\n' "$@" | sed -n '/^-o$/ { n; p; }')
[ ! -f "$here/$name" ] || exec cp "$here/$name" "$output"

# The outer build's settings (profile, wrapper, target) are not meant for this one.
unset CARGO_TARGET_DIR CARGO_BUILD_TARGET_DIR CARGO_BUILD_TARGET RUSTC_WORKSPACE_WRAPPER CARGO_ENCODED_RUSTFLAGS 2>/dev/null || true
"${CARGO:-cargo}" build --quiet --locked --manifest-path "$here/Cargo.toml" --target-dir "$out" >&2
"$out/debug/protoc" "$@"
[ -z "$output" ] || cp "$output" "$out/$name"
