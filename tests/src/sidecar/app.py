"""The application of the sidecar's tests. It appends each call to calls.jsonl, and obeys knobs.json.

Each argument is the name of a knob that is switched on for this process alone.
"""

import base64
import hashlib
import itertools
import json
import os
import re
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from contextlib import suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

HERE = Path(__file__).resolve().parent
LOG = os.open(HERE / "calls.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
SERIALS = itertools.count()
# The keys whose counters the work calls increment, with their places.
COUNTERS = {f"counter-{digit}": digit * 16 for digit in "159d"}
# The counters that live in memory, by their places.
MEMORY = {}


def knobs():
    return json.loads((HERE / "knobs.json").read_text()) | dict.fromkeys(sys.argv[1:], True)


def log(serial, **fields):
    at = time.clock_gettime(time.CLOCK_BOOTTIME)
    os.write(LOG, json.dumps({"pid": os.getpid(), "serial": serial, "at": at, **fields}).encode() + b"\n")


def query(name, **parameters):
    """Runs one statement of the recipe over PostgreSQL's simple protocol. Returns its single value, or None."""
    sql = re.search(rf"^-- {name}:.*\n([^;]*;)", (HERE / "fencing.sql").read_text(), re.MULTILINE)[1]
    sql = re.sub(r":(\w+)", lambda match: repr(parameters[match[1]]), sql).encode() + b"\0"
    startup = struct.pack("!I", 3 << 16) + b"user\0postgres\0\0"
    with socket.create_connection(("127.0.0.1", knobs()["postgres"])) as server, server.makefile("rb") as replies:
        server.sendall(struct.pack("!I", len(startup) + 4) + startup + b"Q" + struct.pack("!I", len(sql) + 4) + sql)
        value = None
        while True:
            kind, length = struct.unpack("!cI", replies.read(5))
            body = replies.read(length - 4)
            assert kind != b"E", body
            value = int(body[6:]) if kind == b"D" else value
            if kind == b"C":
                server.sendall(b"X\0\0\0\4")
                return value


def wait(serial, is_over):
    """Waits, and logs meanwhile that the call still runs."""
    while not is_over():
        time.sleep(0.02)
        log(serial)


def increment(serial, key, place, epoch):
    """Returns the counter's new value, or None if the storage has refused the epoch."""
    value = query("claim", key=key, place=place, epoch=epoch)
    if value is not None and knobs().get("hold_epoch") == epoch:
        log(next(SERIALS), hook="held")
        wait(serial, lambda: knobs().get("hold_epoch") != epoch)
    value = value if value is None else query("write", key=key, epoch=epoch, value=value + 1)
    if value is not None:
        log(next(SERIALS), hook="wrote", body={"key": key, "value": value})
    return value


def is_within(place, call):
    return call["start"] <= place < (call["end"] or "g")


def transfer(hook, call, save_ms):
    """Saves the counters of a region at close, and loads them at open."""
    if hook == "close":
        time.sleep(save_ms / 1000)
        for place in [place for place in list(MEMORY) if is_within(place, call)]:
            (HERE / f"{place}.saved").write_text(str(MEMORY.pop(place)))
    if hook == "open":
        MEMORY.update({file.stem: int(file.read_text()) for file in HERE.glob("*.saved") if is_within(file.stem, call)})


def run_hook(serial, hook, call):
    now = knobs()
    if now.get("no_hooks") and hook != "work":
        return 404, ""
    transfer(hook, call, now.get("save_ms", 0))
    if now.get("crash") == [hook, call["region"]]:
        time.sleep(now.get("crash_after_ms", 0) / 1000)
        os._exit(3)
    if hook == "open" and now.get("open_fails"):
        return 500, "no database"
    if hook == "open":
        newest = query("open", start=call["start"], end=call["end"]) if "postgres" in now else 0
        return (409, json.dumps({"epoch": newest})) if newest > call["epoch"] else (200, "")
    if hook == "work" and now.get("throws"):
        raise RuntimeError("a defect")
    if hook == "work" and now.get("fails"):
        return 500, "no database"
    if hook == "work":
        until = time.monotonic() + now.get("work_ms", 0) / 1000
        wait(serial, lambda: time.monotonic() >= until and knobs().get("stuck_epoch") != call["epoch"])
        for key, place in COUNTERS.items() if "postgres" in now else []:
            if is_within(place, call) and increment(serial, key, place, call["epoch"]) is None:
                return 409, ""
        return now.get("work_reply") or (200, json.dumps({"again_ms": now.get("again_ms", 20)}))
    return 200, ""


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def serve(self):
        if self.path.endswith("/upload"):
            log(next(SERIALS), hook="upload", body=self.path)
        body, serial = self.rfile.read(int(self.headers.get("Content-Length", 0))), next(SERIALS)
        hook = self.path.removeprefix("/metasrv/v1/") if self.path.startswith("/metasrv/v1/") else "request"
        if hook != "request" and self.headers["metasrv-hook"] != os.environ.get("METASRV_HOOK_TOKEN"):
            return self.reply(403, "no token")
        if self.path == "/healthz":
            return self.reply(500 if set(knobs().get("sick", [])) & set(sys.argv) else 200, "")
        if hook == "ping":
            return self.reply(200, "")
        log(serial, hook=hook, body=self.path if hook == "request" else json.loads(body))
        reply = self.run_request(serial, body) if hook == "request" else run_hook(serial, hook, json.loads(body))
        log(serial, has_ended=True)
        if reply:
            self.reply(*reply)
        else:
            self.close_connection = True

    def run_request(self, serial, body):
        own = {name.lower(): value for name, value in self.headers.items() if name.lower().startswith("metasrv")}
        action = self.path.rsplit("/", 1)[1]
        if action == "drop":
            return None
        if action == "compute":
            self.reply(200, "")
            self.connection.shutdown(socket.SHUT_RDWR)
            time.sleep(8)
            log(next(SERIALS), hook="computed")
            return None
        if action == "addresses":
            names = {name.lower() for name in self.headers if name.lower().endswith(("for", "forwarded", "ip"))}
            return 200, json.dumps({name: self.headers.get_all(name) for name in names})
        if action == "large":
            return 200, "x" * (3 << 20)
        if action == "socket" and "Upgrade" in self.headers:
            with suppress(OSError):
                self.echo_messages(own.get("metasrv-region"))
            return None
        if action == "endless":
            with suppress(OSError):
                self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000000\r\n\r\n")
                while True:
                    self.wfile.write(bytes(1 << 16))
            return None
        if action == "rows":
            with suppress(OSError):
                self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
                while True:
                    self.wfile.write(b"1000\r\n" + b"row\n" * 1024 + b"\r\n")
                    time.sleep(0.05)
            return None
        if action == "outlive":
            # As Node does, this closes the connection of a client that has left, and lets the handler go on.
            self.rfile.read(1)
            self.connection.shutdown(socket.SHUT_RDWR)
            log(next(SERIALS), hook="left", body=self.path)
            wait(serial, lambda: not knobs().get("stuck_requests"))
            return None
        if action == "count":
            MEMORY[own["metasrv-place"]] = MEMORY.get(own["metasrv-place"], 0) + 1
            return 200, str(MEMORY[own["metasrv-place"]])
        if action in ("slow", "neighbour"):
            wait(serial, lambda: not knobs().get("stuck_requests"))
        if action in ("nest", "neighbour"):
            sidecar = HTTPConnection(os.environ["METASRV_SIDECAR"].removeprefix("http://"))
            path = self.path if action == "nest" else "/keys/next"
            sidecar.request("GET", path, headers={"metasrv-depth": own.get("metasrv-depth", "0")})
            response = sidecar.getresponse()
            return response.status, response.read().decode()
        if knobs().get("fails"):
            return 500, "no database"
        if action == "increment":
            key = unquote(self.path.split("/")[2])
            value = increment(serial, key, own["metasrv-place"], int(own["metasrv-epoch"]))
            return (409, "") if value is None else (200, str(value))
        return 200, json.dumps({"pid": os.getpid(), "path": self.path, "headers": own, "bytes": len(body)})

    def echo_messages(self, region):
        """Answers each short, unmasked message of a WebSocket with this process and the region."""
        key = self.headers["Sec-WebSocket-Key"] + "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
        self.send_response_only(101)
        self.send_header("Connection", "upgrade")
        self.send_header("Upgrade", "websocket")
        self.send_header("Sec-WebSocket-Accept", base64.b64encode(hashlib.sha1(key.encode()).digest()).decode())
        self.end_headers()
        reply = f"{os.getpid()} {region}".encode()
        while head := self.rfile.read(6):
            log(next(SERIALS), hook="message", body=self.rfile.read(head[1] & 0x7F).decode())
            self.wfile.write(bytes([0x81, len(reply)]) + reply)

    def reply(self, status, text):
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())

    do_GET = do_PUT = do_POST = serve


def terminate(*_):
    log(next(SERIALS), hook="terminate")
    if not knobs().get("ignores_sigterm"):
        time.sleep(knobs().get("stop_ms", 0) / 1000)
        os._exit(7)


def live():
    """With --while-owner, logs the life of this process as one work call."""
    serial, region, epoch = next(SERIALS), os.environ["METASRV_REGION"], os.environ["METASRV_EPOCH"]
    log(serial, hook="work", body={"region": int(region), "epoch": int(epoch), "start": "", "end": ""})
    wait(serial, lambda: False)


def exit_with_the_test():
    while (HERE / "knobs.json").exists():
        time.sleep(0.5)
    os._exit(0)


signal.signal(signal.SIGTERM, terminate)
threading.Thread(target=exit_with_the_test, daemon=True).start()
if "METASRV_REGION" in os.environ:
    threading.Thread(target=live, daemon=True).start()
if knobs().get("has_daemon"):
    daemon = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(100)"], start_new_session=True)
    log(next(SERIALS), hook="daemon", body=daemon.pid)
Server = ThreadingHTTPServer
if knobs().get("one_thread"):
    Server, Handler.protocol_version = HTTPServer, "HTTP/1.0"
Server.request_queue_size = 128
Server(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
