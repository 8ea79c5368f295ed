#!/bin/sh
# Installs the Debian package, then the tar archive, in a minimal Debian without network, Rust or this repository. With each, three datanodes
# take at least 1,000 puts, one is killed, and no put may be lost. Then runs the static programs in containers that hold nothing else.
# Needs root, Docker and mmdebstrap.
#
#   tools/test-package.sh DIRECTORY
set -eu

dist=$(cd "${1:?the directory of the packages}" && pwd)
image=metasrv-debian:offline
if ! docker image inspect $image >/dev/null 2>&1; then
    command -v mmdebstrap >/dev/null || { echo "error: mmdebstrap is missing: apt-get install mmdebstrap" >&2; exit 1; }
    release=$(. /etc/os-release && echo "$VERSION_CODENAME")
    mirror=$(apt-get indextargets --format '$(REPO_URI)' "Codename: $release" 'Origin: Debian' | head -1)
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    mmdebstrap --quiet --variant=essential --include=passwd,systemd "$release" "$work/root.tar" "$mirror"
    docker import "$work/root.tar" $image >/dev/null
fi

# An existing group must not fail the installation.
for install in 'dpkg -i /dist/*.deb' 'groupadd metasrv; dpkg -i /dist/*.deb' 'tar -C /usr/local --strip-components=1 -xzf /dist/*.tar.gz'; do
    echo "== $install"
    docker run --rm --interactive --init --network none --volume "$dist:/dist:ro" --env "INSTALL=$install" $image sh -eu <<'END'
eval "$INSTALL"
[ "$(find /etc /usr/local/etc -name datanode.env -printf %m)" = 600 ]
systemd-analyze verify --man=no metasrv.service datanode.service metasrv-snapshot.service metasrv-snapshot.timer datanode-sweep.service datanode-sweep.timer
case $INSTALL in *dpkg*)
    systemctl is-enabled datanode-sweep.timer
    # An upgrade does not schedule the sweep.
    systemctl disable datanode-sweep.timer
    dpkg -i /dist/*.deb
    if systemctl is-enabled datanode-sweep.timer; then exit 1; fi
esac
metasrv config check --config "$(find /etc /usr/local/etc -name metasrv.toml)"
find /usr -path '*/doc/metasrv/html/index.html' | grep .
metasrv playground --for 20s </dev/null >/log || { cat /log; exit 1; }
metasrv playground --for 40s </dev/null >/log &
sleep 12
metasrv playground kill d2
wait $! || { cat /log; exit 1; }
grep ' acknowledged' /log | tail -1 | grep -E ' [0-9]{4,} acknowledged.*, 0 lost' || { cat /log; exit 1; }
END
done

echo '== static programs'
name=metasrv-static-$$
clean_up() {
    docker ps --all --quiet --filter "label=$name" | xargs --no-run-if-empty docker rm --force >/dev/null
    docker network rm "$name" >/dev/null
    docker rmi "$name" >/dev/null
    rm -rf "$services" "${work:-}"
}
services=$(mktemp)
trap clean_up EXIT
tar -C "$dist/static" -c metasrv metactl datanode | docker import - "$name" >/dev/null
docker network create --internal "$name" >/dev/null
# Docker's own name server knows the aliases. The one on loopback does not exist, so no query leaves the network.
contained() { docker run --label "$name" --network "$name" --dns 127.0.0.1 "$@"; }
contained --detach --network-alias meta "$name" /metasrv serve --embedded /meta \
    --grpc-addr 0.0.0.0:3002 --advertise-addr meta:3002 --allow-plaintext
contained --detach --network-alias node "$name" /datanode run --node-id 1 --metasrv meta:3002 --data /data \
    --grpc-addr 0.0.0.0:4001 --advertise-addr node:4001 --allow-plaintext
for _ in $(seq 30); do
    contained "$name" /metactl --metasrv meta:3002 keyspace create users --hash --regions 2 --wait --timeout 30s && break
    sleep 1
done
contained "$name" /datanode put --metasrv meta:3002 --keyspace users ada 1815
# The machine's choice of name services must not matter.
echo 'hosts: mymachines resolve' >"$services"
[ "$(contained --volume "$services:/etc/nsswitch.conf:ro" "$name" /datanode get --metasrv meta:3002 --keyspace users ada)" = 1815 ]
# The sidecar starts itself again to launch its application. Any HTTP server will do as one.
contained --detach "$name" /datanode sidecar --metasrv meta:3002 --keyspace rooms --regions 2 --route '/rooms/{key}' \
    --addr 0.0.0.0:8080 --app-port 3003 -- /metasrv serve --embedded /other
for _ in $(seq 30); do
    contained "$name" /metactl --metasrv meta:3002 keyspace show rooms && break
    sleep 1
done
contained "$name" /metactl --metasrv meta:3002 keyspace show rooms
contained "$name" /metactl --metasrv meta:3002 wait --for healthy --timeout 30s
echo 'the static programs run, and resolve host names'
