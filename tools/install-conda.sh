#!/bin/sh
# Makes sure that programs of conda-forge are in DIRECTORY/bin: those of Kubernetes and the S3 servers, which Debian lacks.
#
#   tools/install-conda.sh DIRECTORY NAME=VERSION…
set -eu

directory=${1:?a directory}
shift
[ "$(cat "$directory/installed" 2>/dev/null)" != "$*" ] || exit 0
installer=$(command -v micromamba || command -v mamba || command -v conda) || {
    echo "error: $* cannot be installed: put micromamba, mamba or conda on the PATH" >&2
    exit 1
}
rm -rf "$directory"
"$installer" create --quiet --yes --prefix "$directory" --override-channels --channel conda-forge "$@" >&2
echo "$*" >"$directory/installed"
