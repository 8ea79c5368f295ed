#!/bin/sh
# Starts a new target directory with a copy of the libraries in this tree's target/debug, so that Cargo compiles only those whose
# settings differ. Does nothing if the directory already has a debug build, or this tree has none.
#
#   tools/seed-target.sh DIRECTORY
set -eu

directory=${1:?a directory}
compiled=${CARGO_TARGET_DIR:-$(dirname "$0")/../target}/debug
[ ! -d "$directory/debug" ] && [ -d "$compiled/deps" ] || exit 0

mkdir -p "$directory/debug"
directory=$(cd "$directory" && pwd)
# Cargo compares modification times, and compiles again whatever is missing from the copy.
(cd "$compiled" && cp -a --parents .fingerprint build deps/lib* "$directory/debug") ||
    echo "note: not all libraries could be copied from $compiled"
