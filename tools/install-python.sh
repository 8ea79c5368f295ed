#!/bin/sh
# Makes a virtual environment of Python with exactly the packages of a list. Touches nothing else on the machine.
#
#   tools/install-python.sh DIRECTORY LIST
set -eu

directory=${1:?a directory}
list=${2:?a list of pinned packages}

cmp -s "$list" "$directory/installed.txt" && exit 0
echo "the packages of $list are missing or old: installing them into $directory" >&2

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}
make_environment() {
    rm -rf "$directory" && mkdir -p "$directory" && python3 -m venv "$directory" >/dev/null
}
# Debian's python3 comes without what a virtual environment needs.
make_environment || {
    command -v apt-get >/dev/null 2>&1 && as_root apt-get update &&
        as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends python3 python3-venv &&
        make_environment
} || {
    echo "error: no virtual environment of Python 3.9 or newer can be made: is python3 with venv installed?" >&2
    exit 1
}
"$directory/bin/pip" install --quiet --disable-pip-version-check --no-deps --requirement "$list" || {
    echo "error: pip cannot install what $list names" >&2
    exit 1
}
cp "$list" "$directory/installed.txt"
