"""A cache that keeps each key in the memory of one process.

datanode sidecar --keyspace cache --regions 4 --route '/cache/{key}' --addr 127.0.0.1:7001 -- python3 cache.py
"""

import json
import os
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

# The values of each region and epoch. A new epoch starts empty, because another process may have owned the keys.
REGIONS: defaultdict[tuple[int, int], dict[str, bytes]] = defaultdict(dict)


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def respond(self, body: bytes) -> tuple[int, bytes]:
        if self.path == "/metasrv/v1/close" and self.headers["metasrv-hook"] == os.environ["METASRV_HOOK_TOKEN"]:
            call = json.loads(body)
            REGIONS.pop((call["region"], call["epoch"]), None)
            return 200, b""
        if "metasrv-region" in self.headers:
            values = REGIONS[int(self.headers["metasrv-region"]), int(self.headers["metasrv-epoch"])]
            key = unquote(urlsplit(self.path).path.split("/")[2])
            if self.command == "PUT":
                values[key] = body
            if key in values:
                return 200, values[key]
        return 404, b""

    def serve(self) -> None:
        try:
            status, reply = self.respond(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        except Exception as error:
            status, reply = 500, repr(error).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(reply)))
        self.end_headers()
        self.wfile.write(reply)

    do_GET = do_PUT = do_POST = serve


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
