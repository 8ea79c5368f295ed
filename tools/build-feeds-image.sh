#!/bin/sh
# Builds examples/sidecar/Dockerfile as the image feeds:offline, on a base with this machine's Python.
# Run deploy/docker/offline.sh first.
set -eu

top=$(cd "$(dirname "$0")/.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export DOCKER_BUILDKIT=0

python=/usr/bin/python3
[ -x $python ] || apt-get install --yes --quiet --no-install-recommends python3
modules=$($python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
libraries=$(ldd $python "$modules"/lib-dynload/*.so | awk '$2 == "=>" && $3 ~ /^\// { print $3 }' | sort -u)
mkdir "$work/root"
# shellcheck disable=SC2086 # one argument for each library
cp -rL --parents $python "$modules"/*.py "$modules"/collections "$modules"/email "$modules"/encodings "$modules"/html "$modules"/http \
    "$modules"/importlib "$modules"/json "$modules"/lib-dynload "$modules"/re "$modules"/urllib $libraries "$work/root"
printf 'FROM metasrv-base:offline\nCOPY root /\n' >"$work/Dockerfile"
docker build --quiet --tag feeds-python:offline "$work"
docker build --quiet --tag feeds:offline --build-arg METASRV=metasrv:offline --build-arg BASE=feeds-python:offline "$top/examples/sidecar"
