#!/bin/sh
# Installs the PostgreSQL server and PgBouncer with the system's package manager, if they are missing. Tests start their own servers.
set -eu

has_postgres() { command -v initdb >/dev/null 2>&1 || ls /usr/lib/postgresql/*/bin/initdb >/dev/null 2>&1; }
has_pgbouncer() { command -v pgbouncer >/dev/null 2>&1 || [ -x /usr/sbin/pgbouncer ]; }

has_postgres && has_pgbouncer && exit 0

sudo=
[ "$(id -u)" = 0 ] || sudo=sudo

echo "PostgreSQL or PgBouncer is missing: installing them" >&2
if command -v apt-get >/dev/null 2>&1; then
    $sudo apt-get update
    $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends pgbouncer $(has_postgres || echo postgresql)
elif command -v dnf >/dev/null 2>&1; then
    $sudo dnf install -y postgresql-server pgbouncer
elif command -v pacman >/dev/null 2>&1; then
    $sudo pacman -S --noconfirm postgresql pgbouncer
elif command -v apk >/dev/null 2>&1; then
    $sudo apk add postgresql pgbouncer
fi

if ! has_postgres || ! has_pgbouncer; then
    echo "error: install PostgreSQL 13 or newer and PgBouncer, put initdb and pgbouncer on the PATH, and try again" >&2
    exit 1
fi
