#!/usr/bin/env bash
# Runs the chat on three sidecars, and restarts one after another until Ctrl-C. Start `metasrv playground` first.
set -euo pipefail
cd "$(dirname "$0")"
read -ra ports <<<"${CHAT_PORTS:-7001 7002 7003}"
seconds=${CHAT_RESTART_SECONDS:-15}
variables=$(metasrv playground env)
eval "$variables"

work=$(mktemp -d)
export CHAT_DATABASE=$work/chat.sqlite PYTHONDONTWRITEBYTECODE=1
sidecars=()
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
trap exit INT TERM

python=${CHAT_PYTHON:-$work/venv/bin/python}
if [ ! -x "$python" ]; then
    echo "installing FastAPI into $work"
    python3 -m venv "$work/venv"
    "$python" -m pip install --quiet --disable-pip-version-check --requirement requirements.txt
fi

# Starts the sidecar with this index, and waits until it has joined the cluster.
start() {
    : >"$work/$1.log"
    datanode sidecar --keyspace chat --regions 6 --route '/rooms/{key}' --public-addr "127.0.0.1:${ports[$1]}" -- \
        sh -c 'exec "$0" -m uvicorn chat:app --port $PORT' "$python" >>"$work/$1.log" 2>&1 &
    sidecars[$1]=$!
    until grep -q 'has joined' "$work/$1.log"; do
        kill -0 $! 2>/dev/null || { cat "$work/$1.log" >&2; exit 1; }
        sleep 0.1
    done
}

for index in "${!ports[@]}"; do start "$index"; done
echo "open http://127.0.0.1:${ports[0]} and http://127.0.0.1:${ports[1]}"
while true; do
    for index in "${!ports[@]}"; do
        # Enter restarts the next sidecar at once. A status above 128 is a timeout, and any other the end of the input.
        read -rt "$seconds" || [ $? -gt 128 ] || { sleep "$seconds" & wait $!; }
        kill "${sidecars[$index]}"
        wait "${sidecars[$index]}" || true
        start "$index"
        echo "restarted the sidecar on port ${ports[$index]}"
    done
done
