#!/bin/sh
# Builds the programs of another commit, in debug, into DIRECTORY/debug. Its sources are laid beside them, out of the way of
# this tree. Commits that share a BUILD_DIRECTORY compile their dependencies once.
#
#   tools/build-base.sh COMMIT DIRECTORY [BUILD_DIRECTORY]
set -eu

commit=${1:?a commit}
directory=${2:?a directory}
build=${3:-$directory}

here=$(cd "$(dirname "$0")/.." && pwd)
found=$(git -C "$here" rev-parse --verify --quiet "$commit^{commit}") || {
    echo "error: there is no commit $commit here. A clone with history is needed: git fetch --unshallow, or BASE=COMMIT" >&2
    exit 1
}
if [ "$(cat "$directory/built" 2>/dev/null)" = "$found" ]; then
    echo "the programs of $commit ($found) are in $directory/debug"
    exit 0
fi
echo "building the programs of $commit ($found) into $directory/debug"
rm -rf "$directory/source" "$directory/built"
mkdir -p "$directory/source" "$directory/debug" "$build"
build=$(cd "$build" && pwd)
# Files get the time of now: cargo goes by it, and those of a commit are older than what was built of another one.
git -C "$here" archive "$found" | tar -xm -C "$directory/source"
# Tests make a process stand still at one point of the program, where its version can be told to.
features=
packages=
for manifest in metasrv/Cargo.toml datanode/Cargo.toml datanode/reference/Cargo.toml; do
    file=$directory/source/$manifest
    [ -e "$file" ] || continue
    package=$(sed -n 's/^name = "\(.*\)"$/\1/p' "$file" | head -n 1)
    packages="$packages -p $package"
    if grep -q '^failpoints = ' "$file"; then features="$features $package/failpoints"; fi
done
# Options and features are words.
# shellcheck disable=SC2086
(cd "$directory/source" &&
    CARGO_TARGET_DIR="$build" "${CARGO:-cargo}" build --locked $packages --bins --features "$features")
if [ "$build" != "$(cd "$directory" && pwd)" ]; then
    cp "$build/debug/metasrv" "$build/debug/metactl" "$build/debug/datanode" "$directory/debug"
fi
echo "$found" >"$directory/built"
