#!/usr/bin/env python3
"""Runs the commands of the README and the tutorials, and compares their output with the output on the page.

    METASRV_BIN_DIR=target/debug python3 tests/manual/tutorials.py [PAGE…]

Each page gets one shell, so variables and background jobs last from block to block. Every `sh` and `console` block
is run. A comment such as `<!-- test: exact -->` before a block takes these options:

    terminal      starts a playground on a terminal of its own, which must stop cleanly at the end of the page
    terminal=CMD  the same, but runs CMD in place of the block, whose make targets must exist
    file=NAME     saves a block of any language as this file
    exact         compares numbers too, and allows no output that the page omits
    skip="WHY"    does not run the block, but checks the make targets and crates that it names
    binaries=A,B  with `skip`: the programs that the block's `cargo install` commands must provide

The only change to a command is that 127.0.0.1 becomes a random loopback address. The programs' default addresses are
moved there too. The fixed ports of a page therefore never reach a server that the test did not start.
"""

import contextlib
import ctypes
import fcntl
import functools
import json
import os
import pty
import random
import re
import select
import shlex
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import termios
import threading
import time
from pathlib import Path
from typing import Any

from pages import ROOT, Block, Step, first_missing_line, read_blocks

PAGES = [
    "README.md",
    "docs/start/first-cluster.md",
    "docs/start/first-service.md",
    "docs/operate/load.md",
    "docs/design/heartbeat.md",
    "examples/heartbeat-handler/README.md",
]
OPTIONS = {"terminal", "exact", "skip", "binaries", "file"}

# Seconds that one command, or one condition, may take. The playground allows itself 90 s to start.
TIMEOUT = 100
POLL_INTERVAL = 0.25
# Seconds that a leftover process gets to exit before it is killed.
STOP_TIMEOUT = 5

# The ports that pages name or use by default: metasrv's gRPC and HTTP, PostgreSQL, and the accounts service.
GRPC_PORT, HTTP_PORT = 3002, 3003
FIXED_PORTS = [GRPC_PORT, HTTP_PORT, 5544, 7001, 7002, 7003]

# Commands that change nothing, and whose output can lag behind the cluster. Only these are retried.
READ_ONLY = re.compile(
    r"metactl (status|top|events|node (list|show)|keyspace (show|locate|advise))\b[^;&|]*"
    r"(\| *(grep|head|tail)\b[^;&|]*)?"
)
ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
PR_SET_CHILD_SUBREAPER = 36


class Failure(Exception):
    """A page disagrees with the programs."""


def mismatch(step: Step, output: str, *, exact: bool = False) -> str | None:
    """Returns how `output` differs from the output on the page, or None if it agrees."""
    if exact:
        return None if output.splitlines() == step.output else f"the page shows exactly {step.output}"
    missing = first_missing_line(step.output, output)
    return None if missing is None else f"the output lacks this line: {missing}"


class Shell:
    """The shell in which the reader types."""

    def __init__(self, directory: Path, environment: dict[str, str]) -> None:
        self.directory = directory
        self.count = 0
        self.process = subprocess.Popen(
            ["bash", "--norc"],
            cwd=directory,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
        )

    def run(self, command: str) -> tuple[int, str]:
        """Returns the exit code of the last part of `command` that failed, or 0, and the output."""
        assert self.process.stdin and self.process.stdout
        self.count += 1
        script, output = (self.directory / f".step-{self.count}.{suffix}" for suffix in ("sh", "out"))
        script.write_text(command + "\n")
        source = f". {shlex.quote(str(script))} </dev/null >{shlex.quote(str(output))} 2>&1"
        self.process.stdin.write(f"failed=0; trap 'failed=$?' ERR; {source}; echo $failed\n".encode())
        if not select.select([self.process.stdout], [], [], TIMEOUT)[0]:
            raise Failure(f"$ {command}\n{output.read_text()}\nthe command did not end within {TIMEOUT} s")
        code = self.process.stdout.readline()
        if not code:
            raise Failure(f"$ {command}\n{output.read_text()}\nthe shell exited")
        return int(code), output.read_text()


class Terminal:
    """A playground on a pseudo-terminal, where it draws the same screen as for the reader."""

    def __init__(self, command: str, directory: Path, environment: dict[str, str]) -> None:
        self.master, slave = pty.openpty()
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 50, 130, 0, 0))
        self.process = subprocess.Popen(
            ["bash", "-c", f"exec {command}"],
            cwd=directory,
            env=environment | {"TERM": "xterm"},
            stdin=slave,
            stdout=slave,
            stderr=slave,
            start_new_session=True,
        )
        os.close(slave)
        self.chunks: list[bytes] = []
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()

    def read(self) -> None:
        # Linux reports the end of a terminal as an error.
        with contextlib.suppress(OSError):
            while chunk := os.read(self.master, 1 << 16):
                self.chunks.append(chunk)
        os.close(self.master)

    def text(self) -> str:
        """Returns all lines that the playground has drawn so far."""
        return ESCAPE_SEQUENCE.sub("", b"".join(self.chunks).decode(errors="replace")).replace("\r", "")

    def failure(self, problem: str) -> Failure:
        return Failure("\n".join([*self.text().splitlines()[-40:], problem]))

    def wait_until_ready(self, step: Step) -> None:
        deadline = time.monotonic() + TIMEOUT
        # The playground redraws only the lines that have changed, so the lines arrive in any order.
        wanted = [Step(step.command, [line]) for line in [*step.output, "… every region is writable…"]]
        while problem := next(filter(None, (mismatch(line, self.text()) for line in wanted)), None):
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise self.failure(problem)
            time.sleep(POLL_INTERVAL)

    def stop(self) -> None:
        """Sends the signal of Ctrl-C, and checks that the playground lost no write."""
        self.process.send_signal(signal.SIGINT)
        try:
            code = self.process.wait(TIMEOUT)
        except subprocess.TimeoutExpired:
            raise self.failure("the playground did not stop") from None
        self.reader.join(STOP_TIMEOUT)
        if code != 0:
            raise self.failure(f"the playground exited with code {code}")


@functools.cache
def crates() -> dict[Path, dict[str, Any]]:
    """Returns the crates of the workspace by their directories."""
    command = [os.environ.get("CARGO", "cargo"), "metadata", "--no-deps", "--offline", "--format-version=1"]
    packages = json.loads(subprocess.check_output(command, cwd=ROOT))["packages"]
    return {Path(package["manifest_path"]).parent.resolve(): package for package in packages}


def check_skipped(block: Block) -> None:
    """Checks that the make targets, crates, features and programs of a skipped block exist."""
    if block.options.get("skip") == "":
        raise Failure("skip needs a reason")
    installed: set[str] = set()
    for line in "\n".join(step.command for step in block.steps()).splitlines():
        words = shlex.split(line.replace("$CLONE/", ""), comments=True)
        if words[:1] == ["make"] and not re.search(rf"^{words[1]}:", (ROOT / "Makefile").read_text(), re.MULTILINE):
            raise Failure(f"the Makefile has no target {words[1]}")
        if words[:1] != ["cargo"]:
            continue
        if "--path" in words:
            crate = crates().get(ROOT / words[words.index("--path") + 1])
        elif "--git" in words:
            crate = next((crate for crate in crates().values() if crate["name"] == words[-1]), None)
        else:
            continue
        if crate is None:
            raise Failure(f"there is no such crate: {line}")
        features = words[words.index("--features") + 1].split(",") if "--features" in words else []
        if not set(features) <= set(crate["features"]) or (words[1] == "add" and words[2] != crate["name"]):
            raise Failure(f"the crate has another name or other features: {line}")
        if words[1] == "install":
            installed |= {target["name"] for target in crate["targets"] if "bin" in target["kind"]}
    promised = set(filter(None, block.options.get("binaries", "").split(",")))
    if installed != promised:
        raise Failure(f"the block installs {sorted(installed)}, but promises {sorted(promised)}")


def unused_loopback_address() -> str:
    """Returns a random loopback address on which no other program serves one of the fixed ports."""
    address = f"127.{random.randint(1, 254)}.{random.randint(0, 255)}.{random.randint(1, 254)}"
    for port in FIXED_PORTS:
        with socket.socket() as probe:
            try:
                probe.bind((address, port))
            except OSError as error:
                raise Failure(f"another program listens on port {port} of all addresses: {error}") from None
    return address


class Reader:
    """Follows one page from its first block to its last."""

    def __init__(self, directory: Path, programs: Path) -> None:
        self.directory = directory
        self.address = unused_loopback_address()
        # Under root, the user postgres creates its directory here.
        directory.chmod(0o1777)
        self.environment = {
            "PATH": f"{programs}:{os.environ['PATH']}:/usr/sbin:/sbin",
            "HOME": str(directory),
            "TMPDIR": str(directory),
            "LANG": "C.UTF-8",
            "METASRV_PLAYGROUND_DIR": str(directory / "playground"),
            "METASRV_GRPC_ADDR": f"{self.address}:{GRPC_PORT}",
            "METASRV_HTTP_ADDR": f"{self.address}:{HTTP_PORT}",
            "METACTL_METASRV": f"{self.address}:{GRPC_PORT}",
            "DATANODE_METASRV": f"{self.address}:{GRPC_PORT}",
        }
        self.shell = Shell(directory, self.environment)
        self.terminal: Terminal | None = None

    def follow(self, block: Block) -> None:
        if unknown := set(block.options) - OPTIONS:
            raise Failure(f"unknown options: {sorted(unknown)}")
        if "skip" in block.options:
            check_skipped(block)
        elif "file" in block.options:
            (self.directory / block.options["file"]).write_text(block.text)
        elif "terminal" in block.options:
            [step] = block.steps()
            if replacement := block.options["terminal"]:
                check_skipped(block)
                step = Step(replacement, [])
            self.stop_terminal()
            self.terminal = Terminal(step.command, self.directory, self.environment)
            self.terminal.wait_until_ready(step)
        else:
            for step in block.steps():
                self.type(step, exact="exact" in block.options)

    def type(self, step: Step, *, exact: bool) -> None:
        deadline = time.monotonic() + TIMEOUT
        while True:
            code, output = self.shell.run(step.command.replace("127.0.0.1", self.address))
            output = output.replace(self.address, "127.0.0.1")
            problem = f"the exit code is {code}" if code else mismatch(step, output, exact=exact)
            if problem is None:
                return
            if not READ_ONLY.fullmatch(step.command) or time.monotonic() > deadline:
                logs = [f"{log.name}:\n{log.read_text()[-1500:]}" for log in sorted(self.directory.rglob("[am]*.log"))]
                raise Failure("\n".join([*logs, f"$ {step.command}", output, problem]))
            time.sleep(POLL_INTERVAL)

    def stop_terminal(self) -> None:
        if self.terminal:
            self.terminal.stop()
            self.terminal = None


def children() -> list[int]:
    """Returns the ids of this process's children, including the orphans that it has adopted."""
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(stat.read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                found.append(int(stat.parent.name))
    return found


def stop_descendants() -> None:
    """Stops every process that the page has started. SIGTERM comes first, so PostgreSQL can free its shared memory."""
    deadline = time.monotonic() + STOP_TIMEOUT
    while pids := children():
        for pid in pids:
            os.kill(pid, signal.SIGTERM if time.monotonic() < deadline else signal.SIGKILL)
            os.waitpid(pid, os.WNOHANG)
        time.sleep(0.05)


def check_page(page: str, programs: Path) -> None:
    blocks = [block for block in read_blocks(page) if block.language in ("sh", "console") or "file" in block.options]
    runnable = sum("file" not in block.options for block in blocks)
    written = re.findall(r"^\s*```(?:sh|bash|shell|console)\b", (ROOT / page).read_text(), re.MULTILINE)
    if not blocks or runnable != len(written):
        raise Failure(f"{page}: only {runnable} of {len(written)} blocks of commands can be run")
    with tempfile.TemporaryDirectory(prefix="tutorial-") as directory:
        location = page
        try:
            reader = Reader(Path(directory), programs)
            for block in blocks:
                location = block.location
                reader.follow(block)
            reader.stop_terminal()
        except Failure as failure:
            raise Failure(f"{failure}\nat {location}") from None
        finally:
            stop_descendants()


def main() -> int:
    programs = Path(os.environ.get("METASRV_BIN_DIR", ROOT / "target/debug")).resolve()
    if missing := [name for name in ("metasrv", "metactl", "datanode", "accounts") if not (programs / name).is_file()]:
        sys.exit(f"error: {programs} lacks {', '.join(missing)}. Run: cargo build --workspace")
    # A daemon such as PostgreSQL becomes a child of this process when its parent exits, and can then be stopped.
    if ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        sys.exit("error: cannot adopt orphaned processes")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    pages, failed = sys.argv[1:] or PAGES, 0
    for page in pages:
        began = time.monotonic()
        try:
            check_page(page, programs)
            print(f"ok      {page} ({time.monotonic() - began:.0f} s)", flush=True)
        except Failure as failure:
            failed += 1
            print(f"FAILED  {page}\n{failure}", flush=True)
    print(f"{len(pages) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
