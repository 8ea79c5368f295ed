#!/bin/sh
# Builds the programs of another commit into DIRECTORY/debug, from sources that it unpacks into DIRECTORY/source.
#
#   tools/build-base.sh COMMIT DIRECTORY
#
# The build directory is seeded by tools/seed-target.sh, so that cargo compiles little more than the commit's own crates.
set -eu

commit=${1:?a commit}
directory=${2:?a directory}
build=$directory/build
cargo=${CARGO:-cargo}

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
directory=$(cd "$directory" && pwd)
build=$(cd "$build" && pwd)

sh "$here/tools/seed-target.sh" "$build"

# The files get the current time. Otherwise cargo would take the crates of another commit with the same version for up to date.
unpack() { git -C "$here" archive "$found" "$@" | tar -xm -C "$directory/source"; }
unpack
cd "$directory/source"

checksums() { grep '^checksum' Cargo.lock | sort; }

# Prints a lock file in which every reference to a package names its version.
with_versions() {
    awk -F '"' 'NR == FNR { if (/^name/) name = $2; if (/^version/) version[name] = $2; next }
        /^ "[^ ]*",$/ { $0 = " \"" $2 " " version[$2] "\"," } { print } END { print "" }' "$1" "$1"
}

# Prints this tree's direct dependencies of the given kinds as lines of a manifest, each with the features that it is built with.
dependencies() {
    (cd "$here" && "$cargo" tree --quiet --locked --workspace --edges "$1" --depth 1 --no-dedupe --prefix none --format '{p} {f}') |
        sort -u | awk -v kind="${1%,*}" 'NF && !/\(/ { gsub(/^v|\+.*/, "", $2); gsub(/[^,]+/, "\"&\"", $3)
            printf "%s%d = { package = \"%s\", version = \"=%s\", default-features = false, features = [%s] }\n", kind, NR, $1, $2, $3 }'
}

# Cargo reuses a dependency only if its profile and its features are the same. This function gives the commit this tree's profile,
# and a package that is never compiled, but asks for the features that this tree uses. It fails if that would change the version
# of one of the commit's dependencies.
match_this_tree() {
    checksums >released-checksums
    mkdir features && : >features/lib.rs && : >features/build.rs
    printf '[package]\nname = "features"\nedition = "2024"\n[lib]\npath = "lib.rs"\n[dependencies]\n%s\n[build-dependencies]\n%s\n' \
        "$(dependencies normal,dev)" "$(dependencies build)" >features/Cargo.toml
    sed -i -e 's/^members = \[/&"features", /' -e '/^\[profile/,$d' Cargo.toml
    awk '/^\[/ { is_dev = /^\[profile\.dev/ } is_dev' "$here/Cargo.toml" >>Cargo.toml
    # The union of both lock files, so that cargo looks for no newer version.
    { with_versions Cargo.lock && with_versions "$here/Cargo.lock" | awk -v RS= -v ORS='\n\n' '/\nchecksum/'; } |
        awk -v RS= -v ORS='\n\n' -F '\n' '!seen[$2 $3]++' >merged.lock
    mv merged.lock Cargo.lock
    "$cargo" update --quiet --workspace 2>/dev/null && [ -z "$(checksums | comm -13 - released-checksums)" ]
}

options=$(awk -v RS= -F '"' '/^\[\[package/ && !/\nsource/ { print "--config profile.dev.package." $2 ".debug=false" }' Cargo.lock)
if match_this_tree; then
    options="$options -p features"
else
    echo "note: $commit needs other versions of its dependencies than this tree, so cargo compiles them again"
    unpack Cargo.toml Cargo.lock
fi
options="$options -p metasrv -p datanode-reference -p accounts"
# shellcheck disable=SC2086 # the options are separate words
GIT_COMMIT=$found CARGO_INCREMENTAL=0 CARGO_TARGET_DIR="$build" "$cargo" build --locked --bins $options
cp "$build/debug/metasrv" "$build/debug/metactl" "$build/debug/datanode" "$build/debug/accounts" "$directory/debug"
echo "$found" >"$directory/built"
