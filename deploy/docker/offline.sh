#!/bin/sh
# Builds the images for deploy/compose without a registry, from Debian packages and from binaries built on this machine:
#
#   metasrv-base:offline   only libc6 and libgcc-s1, like distroless/cc
#   metasrv-etcd:offline   etcd and etcdctl on top of it
#   metasrv-s3:offline     MinIO on top of it, if `make s3` has installed it
#   metasrv:offline        the last stage of deploy/docker/Dockerfile on the same base
#
#   deploy/docker/offline.sh [DIRECTORY]     DIRECTORY holds metasrv, metactl and datanode (default: target/release)
#
# The packages are unpacked, not installed, so no package script runs and root is not needed. The base and etcd images are built only
# once. To rebuild them, first run `docker rmi metasrv-base:offline metasrv-etcd:offline`.
set -eu

top=$(cd "$(dirname "$0")/../.." && pwd)
binaries=${1:-${CARGO_TARGET_DIR:-$top/target}/release}
base=metasrv-base:offline
etcd=metasrv-etcd:offline
s3=metasrv-s3:offline
image=metasrv:offline

fail() {
    echo "error: $*" >&2
    exit 1
}

for program in metasrv metactl datanode; do
    [ -x "$binaries/$program" ] ||
        fail "$binaries/$program is not there: cargo build --release -p metasrv -p datanode-reference --bins"
done
for tool in docker apt-get dpkg-deb strip; do
    command -v "$tool" >/dev/null 2>&1 || fail "$tool is not on the PATH: this needs a Debian machine with Docker and binutils"
done
docker version >/dev/null 2>&1 || fail "no Docker engine answers (docker version)"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 1' INT TERM HUP

# Unpacks packages of the machine's own Debian release into a directory.
unpack() {
    into=$1
    shift
    mkdir -p "$work/packages" "$into"
    (
        cd "$work/packages"
        download() { apt-get download -qq -o APT::Sandbox::User=root "$@"; }
        download "$@" || { apt-get update -qq && download "$@"; }
    ) || fail "apt-get download $*"
    for package in "$work"/packages/*.deb; do
        dpkg-deb -x "$package" "$into"
    done
    rm -r "$work/packages"
    # Keep only the licences from the documentation.
    find "$into/usr/share" -mindepth 1 -maxdepth 1 ! -name doc -exec rm -r {} +
    find "$into/usr/share/doc" -type f ! -name copyright -delete
}

# Creates an image from the contents of a directory.
import() {
    tar -C "$1" --owner=0 --group=0 --numeric-owner -c . | docker import "$3" "$4" - "$2" >/dev/null
}

if ! docker image inspect "$base" >/dev/null 2>&1; then
    root=$work/base
    unpack "$root" libc6 libgcc-s1
    # The programs need no character sets or locales.
    find "$root" -type d -name gconv -prune -exec rm -r {} +
    mkdir -p "$root/etc" "$root/tmp" "$root/usr/local/bin"
    chmod 1777 "$root/tmp"
    printf 'root:x:0:0:root:/root:/sbin/nologin\nnonroot:x:65532:65532:nonroot:/home/nonroot:/sbin/nologin\n' >"$root/etc/passwd"
    printf 'root:x:0:\nnonroot:x:65532:\n' >"$root/etc/group"
    printf 'passwd: files\ngroup: files\nhosts: files dns\n' >"$root/etc/nsswitch.conf"
    import "$root" "$base" --change 'ENV PATH=/usr/local/bin:/usr/bin:/bin'
fi

# Use the classic builder, because BuildKit needs a plugin.
build() {
    DOCKER_BUILDKIT=0 docker build --quiet --build-arg BASE="$base" --tag "$1" "$2" >/dev/null 2>"$work/said" || {
        cat "$work/said" >&2
        fail "docker build of $1"
    }
}

if ! docker image inspect "$etcd" >/dev/null 2>&1; then
    unpack "$work/etcd-packages" etcd-server etcd-client
    mkdir "$work/etcd"
    # The Kubernetes probes use HTTP paths that older etcd servers lack. An older etcdctl is sufficient.
    newer=$top/tools/install-etcd.sh
    if [ -e "$newer" ] && sh "$newer" --current "$work/current-etcd"; then
        mv "$work/current-etcd/usr/bin/etcd" "$work/etcd-packages/usr/bin/etcd"
    else
        echo "note: $etcd has the etcd of this machine's release: for compose, and not for Kubernetes" >&2
    fi
    mv "$work/etcd-packages/usr/bin/etcd" "$work/etcd-packages/usr/bin/etcdctl" "$work/etcd-packages/usr/share/doc" "$work/etcd"
    cat >"$work/etcd/Dockerfile" <<END
ARG BASE
FROM \${BASE}
COPY etcd etcdctl /usr/local/bin/
COPY doc/ /usr/share/doc/
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]
END
    build "$etcd" "$work/etcd"
fi

minio=${CARGO_TARGET_DIR:-$top/target}/s3/bin/minio
if [ -x "$minio" ] && ! docker image inspect "$s3" >/dev/null 2>&1; then
    mkdir "$work/s3"
    cp "$minio" "$work/s3"
    printf 'ARG BASE\nFROM ${BASE}\nCOPY minio /usr/local/bin/\n' >"$work/s3/Dockerfile"
    build "$s3" "$work/s3"
fi

mkdir -p "$work/image/out/bin" "$work/image/out/lib/datanode" "$work/image/out/lib/regions"
for program in metasrv metactl datanode; do
    strip -o "$work/image/out/bin/$program" "$binaries/$program"
done
# Build the Dockerfile's last stage from this machine's binaries.
sed -e '/^FROM .* AS build$/,/^FROM \${BASE}$/ { /^FROM \${BASE}$/!d }' \
    -e 's|^COPY --from=build \(.*\)/out/|COPY \1out/|' -e '/^ARG BUILDER=/d' \
    "$top/deploy/docker/Dockerfile" >"$work/image/Dockerfile"
build "$image" "$work/image"

# Print the image's size, including its base.
docker image inspect --format '{{.Size}}' "$image" | awk '{ printf "figure image_mib %.1f MiB\n", $1 / 1048576 }'
