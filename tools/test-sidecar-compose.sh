#!/bin/bash
# Runs examples/sidecar/compose.yaml in real containers, kills a worker, and checks that the others poll every feed.
# Run deploy/docker/offline.sh first.
set -euo pipefail

top=$(cd "$(dirname "$0")/.." && pwd)
sh "$top/tools/build-feeds-image.sh"
export METASRV_IMAGE=metasrv:offline FEEDS_IMAGE=feeds:offline

example=sidecar
. "$top/tools/example-compose.sh"

# Waits until a function prints the given number of distinct lines.
wait_for() {
    for _ in $(seq 120); do
        [ "$("$2" | sort -u | wc -l)" != "$1" ] || return 0
        sleep 0.5
    done
    echo "error: expected $1 $2, found: $("$2" | sort -u)" >&2
    return 1
}
nodes() { metactl node list -o jsonl; }
feeds() { for worker in $(compose ps -q worker); do docker logs --since "$since" "$worker" 2>&1; done | grep -o 'polled feed-[0-9]*'; }

since=$(date +%s.%N)
compose up -d --no-build
wait_for 3 nodes
wait_for 20 feeds
busy=$(for worker in $(compose ps -q worker); do echo "$(docker logs "$worker" 2>&1 | grep -c polled) $worker"; done | sort -n | tail -1)
docker kill "${busy#* }"
since=$(date +%s.%N)
wait_for 20 feeds
metactl wait --for healthy
echo 'examples/sidecar in containers: every feed is polled'
