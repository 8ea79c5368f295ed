"""A worker that polls 20 feeds, each of them on one process.

datanode sidecar --keyspace feeds --regions 4 --work -- python3 worker.py
"""

import hashlib
import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

FEEDS = [f"feed-{number}" for number in range(20)]


def work(region: int, epoch: int, start: str, end: str) -> dict[str, int]:
    """Runs one batch for the feeds whose hash lies in the region."""
    load = 0
    for feed in FEEDS:
        place = hashlib.sha256(feed.encode()).hexdigest()[:16]
        if start <= place and (not end or place < end):
            print(f"polled {feed} in region {region} under epoch {epoch}\n", end="", flush=True)
            load += 1
    return {"again_ms": 1000, "load": load}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        call = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.headers["metasrv-hook"] != os.environ["METASRV_HOOK_TOKEN"]:
            return self.send_error(404)
        is_work = self.path == "/metasrv/v1/work"
        try:
            reply = work(call["region"], call["epoch"], call["start"], call["end"]) if is_work else {}
            status, body = 200, json.dumps(reply)
        except Exception as error:
            # Without a response, the sidecar would have to kill this process.
            status, body = 500, repr(error)
        self.send_response_only(status)
        self.end_headers()
        self.wfile.write(body.encode())


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
