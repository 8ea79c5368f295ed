#!/bin/sh
# Makes sure that Chromium and its driver are on the PATH, for the tests of the web console.
set -eu

is_there() { command -v chromium >/dev/null 2>&1 && command -v chromedriver >/dev/null 2>&1; }
is_there && exit 0

if command -v apt-get >/dev/null 2>&1; then
    echo "Chromium is missing: installing it" >&2
    [ "$(id -u)" = 0 ] && as_root=env || as_root="sudo env"
    # Another apt may hold the lists for a moment.
    for _ in 1 2 3 4 5 6; do $as_root apt-get update && break || sleep 10; done
    $as_root DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=600 install -y --no-install-recommends \
        chromium chromium-driver fonts-dejavu-core || true
fi

if ! is_there; then
    echo "error: chromium and chromedriver are not on the PATH and could not be installed." >&2
    echo "       Install both (Debian: apt-get install chromium chromium-driver) and try again." >&2
    exit 1
fi
