#!/bin/sh
# Installs programs of conda-forge into DIRECTORY/bin. Needs no root, and leaves nothing outside DIRECTORY.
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
# The installers keep caches and a list of environments in the home directory, so they get a temporary one, with the user's settings.
mkdir -p "$directory.home"
home=$(cd "$directory.home" && pwd)
trap 'rm -rf "$home"' EXIT
for settings in .condarc .mambarc; do [ ! -f "${HOME:-}/$settings" ] || ln -sf "$HOME/$settings" "$home"; done
HOME=$home XDG_CACHE_HOME=$home/cache MAMBA_ROOT_PREFIX=$home/root CONDA_PKGS_DIRS=$home/packages \
    "$installer" create --quiet --yes --prefix "$directory" --override-channels --channel conda-forge "$@" >&2
echo "$*" >"$directory/installed"
