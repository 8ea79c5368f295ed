#!/bin/sh
# Installs a program with the system's package manager, if it is missing. PACKAGE defaults to the program's name.
#
#   tools/install-program.sh NAME [PACKAGE]
set -eu

name=${1:?the name of a program}
package=${2:-$name}
is_installed() { command -v "$name" >/dev/null 2>&1 || [ -x "/usr/sbin/$name" ]; }
is_installed && exit 0

sudo=
[ "$(id -u)" = 0 ] || sudo=sudo

echo "$name is missing: installing it" >&2
if command -v apt-get >/dev/null 2>&1; then
    # Another apt may hold the lists for a moment.
    for _ in 1 2 3 4 5 6; do $sudo apt-get update && break || sleep 10; done
    $sudo env DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=600 install -y --no-install-recommends "$package" || true
elif command -v dnf >/dev/null 2>&1; then
    $sudo dnf install -y "$package" || true
elif command -v pacman >/dev/null 2>&1; then
    $sudo pacman -S --noconfirm "$package" || true
elif command -v apk >/dev/null 2>&1; then
    $sudo apk add "$package" || true
fi

if ! is_installed; then
    echo "error: $name could not be installed. Install it (Debian: apt-get install $package) and try again." >&2
    exit 1
fi
