#!/bin/sh
# Runs clippy and the tests of one crate: `make check P=CRATE`. Installs nothing.
#
#   tools/check-crate.sh CRATE [ARGUMENT...]
#
# CRATE is a package name, with or without the prefix `metasrv-`. The arguments go to `cargo test`.
set -eu

cargo=${CARGO:-cargo}
crate=${1:-}
metadata=$("$cargo" metadata --offline --no-deps --format-version 1)
# Only a package has its version right after its name. Dependencies and targets do not.
packages=$(printf '%s\n' "$metadata" | grep -o '"name":"[^"]*","version"' | cut -d'"' -f4)

fail() {
    echo "error: $1" >&2
    echo "P is one of: $(echo "$packages" | sed -E '/^metasrv-(tests|linked-tests|bench|chaos|features)$/d; s/^metasrv-//' | sort | xargs)" | fold -s -w 100 >&2
    exit 2
}

[ -n "$crate" ] || fail 'no crate is named. Example: make check P=control'
shift
package=$(echo "$packages" | grep -Fx -e "$crate" -e "metasrv-$crate") || fail "there is no crate '$crate' in this workspace"
case $package in metasrv-tests | metasrv-linked-tests | metasrv-bench | metasrv-chaos) fail "the tests of $package start clusters: see tests/README.md" ;; esac

# With metasrv-features, the dependencies have the features of `make test`, so Cargo reuses them.
set -x
"$cargo" clippy -p "$package" -p metasrv-features --all-targets -- -D warnings
"$cargo" test -p "$package" -p metasrv-features --no-fail-fast "$@"
