#!/bin/bash
# Runs examples/accounts/compose.yaml in real containers, kills a process, and reads every deposit back.
#
#   tools/test-accounts-compose.sh DIRECTORY     where the program `accounts` is
#
# Run deploy/docker/offline.sh first. The images of the example and of PostgreSQL are made from this machine's programs.
set -euo pipefail

top=$(cd "$(dirname "$0")/.." && pwd)
example=accounts
. "$top/tools/example-compose.sh"

export METASRV_IMAGE=metasrv:offline ETCD_IMAGE=metasrv-etcd:offline ACCOUNTS_IMAGE=accounts:offline POSTGRES_IMAGE=accounts-postgres:offline
# The engine chooses free ports.
export ACCOUNTS_PORT_1=0 ACCOUNTS_PORT_2=0 ACCOUNTS_PORT_3=0

# Builds an image from a folder of $work, on the offline base and with these further instructions.
build() {
    printf 'FROM metasrv-base:offline\nCOPY %s /\n%b\n' "$2" "$3" >"$work/Dockerfile"
    DOCKER_BUILDKIT=0 docker build --quiet --tag "$1" "$work"
}

mkdir "$work/accounts"
strip -o "$work/accounts/accounts" "$1/accounts"
build "$ACCOUNTS_IMAGE" accounts 'USER 65532\nENTRYPOINT ["/accounts"]'

bin=$(ls -d /usr/lib/postgresql/*/bin | tail -1)
root=$work/postgres
mkdir -p "$root/bin" "$root/var/lib/postgresql/data"
chmod 777 "$root/var/lib/postgresql/data"
cp -L /bin/sh "$root/bin"
libraries=$(ldd "$bin"/{postgres,initdb,pg_isready} | awk '$2 == "=>" { print $3 }' | sort -u)
cp -rL --parents "$bin"/{postgres,initdb,pg_isready} "${bin%bin}"lib/{plpgsql,dict_snowball}.so /usr/share/postgresql/*/{extension,timezonesets,tsearch_data} \
    /usr/share/postgresql/*/*.{bki,sql,sample,txt} /usr/share/zoneinfo/UTC $libraries "$root"
cat >"$root/start" <<'END'
set -e
echo "$POSTGRES_PASSWORD" >/tmp/password
initdb -U postgres -E UTF8 --locale=C --no-sync -A scram-sha-256 --pwfile /tmp/password
echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
exec postgres -h '*' -k /tmp
END
build "$POSTGRES_IMAGE" postgres "ENV PATH=$bin:/bin PGDATA=/var/lib/postgresql/data/main\nUSER 65532\nENTRYPOINT [\"/bin/sh\", \"/start\"]"

compose up -d --no-build
for _ in $(seq 60); do
    [ "$(metactl node list -o jsonl | wc -l)" = 3 ] && break
    sleep 0.5
done
metactl keyspace create accounts --hash --wait
metactl fencing show -o json | grep '"kind": "fences"'

ask() { curl --silent --show-error --fail --noproxy '*' --max-time 30 "$@"; }
first=$(compose port accounts-1 7000)
second=$(compose port accounts-2 7000)
for n in $(seq 50); do ask -X PUT -d "$n" "$first/accounts/user-$n/deposits/first"; done | diff - <(seq 50)
compose kill accounts-1
for n in $(seq 50); do ask "$second/accounts/user-$n"; done | diff - <(seq 50)
echo 'examples/accounts in containers: no deposit lost'
