#!/bin/sh
# Writes TARGET/kubernetes/images.tar: the images of deploy/docker/offline.sh, and those of the examples, the writer and a pod's first process.
#
#   images.sh TARGET PROFILE
set -eu

sh "$(dirname "$0")/../../deploy/docker/offline.sh" "$1/$2"
sh "$(dirname "$0")/../../tools/build-feeds-image.sh"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
echo 'int pause(void); int main(void) { return pause(); }' | cc -x c -o "$work/pause" -
for program in debug/embed "$2/pod-writer"; do strip -o "$work/${program#*/}" "$1/$program"; done
for program in pause embed pod-writer; do
    printf 'FROM metasrv-base:offline\nCOPY %s /usr/local/bin/\nENTRYPOINT ["%s"]\n' $program $program >"$work/Dockerfile"
    DOCKER_BUILDKIT=0 docker build --quiet --tag metasrv-$program:offline "$work" >"$work/said" 2>&1 || { cat "$work/said" >&2; exit 1; }
done
docker save --output "$1/kubernetes/images.tar" metasrv:offline metasrv-etcd:offline metasrv-pause:offline metasrv-embed:offline metasrv-pod-writer:offline \
    feeds:offline
