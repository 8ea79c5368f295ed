#!/bin/sh
# Compiles the Rust examples of a release against the crates of this tree, as a user's programs would be compiled after an upgrade.
#
#   tools/check-released-examples.sh COMMIT DIRECTORY
#
# Each tests/compat/COMMIT/*.patch is applied to the examples first. A patch does what an upgrade step in the changelog asks of users.
set -eu

commit=${1:?a commit}
top=$(cd "$(dirname "$0")/.." && pwd)
mkdir -p "${2:?a directory}"
directory=$(cd "$2" && pwd)

rm -rf "$directory/examples"
git -C "$top" archive "$commit" examples | tar -xm -C "$directory"
for patch in "$top/tests/compat/$commit"/*.patch; do
    [ ! -e "$patch" ] || patch -d "$directory" -p1 <"$patch"
done
sed -i "s|path = \"\.\./\.\./|path = \"$top/|" "$directory"/examples/*/Cargo.toml
members=$(cd "$directory" && for manifest in examples/*/Cargo.toml; do printf '"%s", ' "$(dirname "$manifest")"; done)
printf '[workspace]\nresolver = "3"\nmembers = [%s]\n[profile.dev]\ndebug = false\n' "$members" >"$directory/Cargo.toml"
cp "$top/Cargo.lock" "$directory"
# Cargo takes PROTOC from the configuration of the working directory.
cd "$top"
"${CARGO:-cargo}" check --manifest-path "$directory/Cargo.toml" --target-dir "$directory/target" --workspace --all-targets
