#!/bin/sh
# Starts a new target directory with a copy of the libraries in this tree's target/debug, so that Cargo compiles only those whose
# settings differ. Does nothing if the directory already has a debug build, or this tree has none.
#
#   tools/seed-target.sh DIRECTORY
set -eu

directory=${1:?a directory}
compiled=${CARGO_TARGET_DIR:-$(dirname "$0")/../target}/debug
[ ! -d "$directory/debug" ] && [ -d "$compiled/build" ] || exit 0

mkdir -p "$directory/debug/build"
# Cargo compares modification times, and compiles again whatever is missing from the copy. It compiles this tree's own crates again anyway.
find "$compiled/build" -mindepth 1 -maxdepth 1 ! -name 'metasrv*' ! -name 'datanode*' -exec cp -a -t "$directory/debug/build" {} + ||
    echo "note: not all libraries could be copied from $compiled"
