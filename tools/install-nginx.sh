#!/bin/sh
# Installs nginx with the system's package manager, if it is missing. The tests of the web console start their own nginx.
set -eu

has_nginx() { command -v nginx >/dev/null 2>&1 || [ -x /usr/sbin/nginx ]; }
has_nginx && exit 0

sudo=
[ "$(id -u)" = 0 ] || sudo=sudo

echo "nginx is missing: installing it" >&2
if command -v apt-get >/dev/null 2>&1; then
    # Another apt may hold the lists for a moment.
    for _ in 1 2 3 4 5 6; do $sudo apt-get update && break || sleep 10; done
    $sudo env DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=600 install -y --no-install-recommends nginx || true
elif command -v dnf >/dev/null 2>&1; then
    $sudo dnf install -y nginx || true
elif command -v pacman >/dev/null 2>&1; then
    $sudo pacman -S --noconfirm nginx || true
elif command -v apk >/dev/null 2>&1; then
    $sudo apk add nginx || true
fi

if ! has_nginx; then
    echo "error: nginx could not be installed. Install it (Debian: apt-get install nginx) and try again." >&2
    exit 1
fi
