#!/usr/bin/env python3
"""Follows the manual's pages on machines: install, add a datanode, replace a machine, back up, restore, upgrade.

    METASRV_BIN_DIR=target/debug python3 tests/manual/machines.py [--verbose]

Needs root, Docker, and `make etcd s3`. Each `sh` and `console` block runs as it stands, and must have a comment
`<!-- test: OPTIONS -->`:

    on=HOST,…      where the block runs, on all hosts at once
    serial         on one host after the other
    retry          each command is repeated until it succeeds and its output matches
    complete       the output has no more lines than the page shows
    exit=CODE,…    the allowed exit codes; 0 by default
    name=NAME      lets other blocks refer to this one
    repeat=NAME,…  the page sends the reader to these blocks first
    before=EVENT,… what happens first, and is no command of the page: see `Manual.events`
    skip=REASON    the block does not run

After each page, and at `before=check-keys`, the test writes more keys and reads back every key that it has written.
"""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from machines_hosts import Failure, Machine, Network, make_image, retry, run
from pages import ROOT, Block, Step, first_missing_line, read_blocks

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
PROGRAMS = Path(os.environ.get("METASRV_BIN_DIR", TARGET / "debug")).resolve()
CLUSTER = ["db1", "db2", "db3"]
BUCKET_HOST = "s3.example.com"
KEYS_PER_PAGE = 8

# Each page needs the cluster that the earlier ones leave.
PAGES = [
    "deploy/machines",
    "deploy/security",
    "operate/monitoring",
    "operate/maintenance",
    "operate/backup",
    "operate/upgrade",
]

# The access key is the placeholder of the pages. MinIO takes each directory for a bucket.
START_BUCKET = """
mkdir -p /var/lib/s3/my-bucket /root/certificates
cp /mnt/s3.pem /root/certificates/public.crt
cp /mnt/s3.key /root/certificates/private.key
systemd-run --unit minio -E HOME=/root -E MINIO_UPDATE=off -E MINIO_BROWSER=off \\
    -E MINIO_ROOT_USER=my-access-key -E MINIO_ROOT_PASSWORD=my-secret-key \\
    /mnt/minio server --quiet --address :443 --certs-dir /root/certificates /var/lib/s3
"""


def in_parallel(tasks: Iterable[Callable[[], object]]) -> None:
    """Runs all tasks to their end, then raises the first error."""
    with ThreadPoolExecutor(max_workers=16) as pool:
        for future in [pool.submit(task) for task in tasks]:
            future.result()


def singular(text: str) -> str:
    """Hides a plural that depends on the version of etcd: an old one causes one warning."""
    return text.replace(" warnings.", " warning.")


def build_packages(files: Path) -> None:
    run("sh", ROOT / "deploy/package/build.sh", PROGRAMS, files, env={"PACKAGE_GZIP_LEVEL": "1"})


def fetch_etcd(files: Path) -> None:
    """Provides an etcd of the version that the pages ask for, or else the one that the other tests use."""
    etcd = TARGET / "current-etcd/usr/bin/etcd"
    try:
        run("sh", ROOT / "tools/install-etcd.sh", "--current", TARGET / "current-etcd")
    except Failure as failure:
        print(f"note: using the etcd of `make etcd`, because {failure}")
        etcd = Path(shutil.which("etcd") or TARGET / "etcd/usr/bin/etcd")
    shutil.copy(etcd, files)


def prepare_bucket(files: Path) -> None:
    """Provides MinIO, and a certificate for it from an authority that stands in for a public one."""
    shutil.copy(TARGET / "s3/bin/minio", files)
    new = ["openssl", "req", "-x509", "-config", "/dev/null", "-noenc"]
    new += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    ca, key = files / "public-ca.pem", files / "public-ca.key"
    run(*new, "-subj", "/CN=public", "-keyout", key, "-out", ca, "-addext", "basicConstraints=critical,CA:TRUE")
    new += ["-subj", "/CN=s3", "-addext", f"subjectAltName=DNS:{BUCKET_HOST}"]
    run(*new, "-CA", ca, "-CAkey", key, "-keyout", files / "s3.key", "-out", files / "s3.pem")


class Manual:
    """Runs pages on the machines of a network, and remembers the keys that the cluster must have."""

    def __init__(self, network: Network, verbose: bool) -> None:
        self.network = network
        self.verbose = verbose
        self.named: dict[str, Block] = {}
        self.keys = {"ada": "1815"}
        self.events: dict[str, Callable[[], object]] = {
            "check-keys": self.check_keys,
            "lose-db2": self.lose_db2,
            "boot-db2": partial(self.boot, "db2"),
            "start-replica-on-db4": lambda: self.run_on("db4", self.named["replica"]),
            "lose-etcd": self.lose_etcd,
            "wait-for-etcd": lambda: self.run_on("workstation", self.named["etcd-health"]),
            "read-keys-of-drill": partial(self.read_keys, "spare"),
            "rolling-restart": self.rolling_restart,
        }

    def __getitem__(self, host: str) -> Machine:
        return self.network.machines[host]

    def boot(self, host: str) -> None:
        """Starts a machine as the pages expect to find it."""
        machine = self.network.boot(host)
        machine.check("cat /mnt/public-ca.pem >>/etc/ssl/certs/ca-certificates.crt")
        if host.startswith("db"):
            machine.check(f"id={host.removeprefix('db')}")
        if host == BUCKET_HOST:
            machine.check(START_BUCKET)
            retry(lambda: machine.check(f"curl -fsS https://{BUCKET_HOST}/minio/health/cluster"))

    def hand_out_files(self) -> None:
        """Puts the downloads where the pages tell the reader to put them."""
        self["workstation"].check("mkdir cluster; cd cluster; ln -s /mnt/*.deb /mnt/etcd /usr/bin/etcdctl .")
        self["trial"].check("ln -s /mnt/*.deb .")
        self["spare"].check("ln -s /mnt/*.tar.gz .")

    def run_page(self, page: str) -> None:
        for block in read_blocks(f"docs/{page}.md"):
            if not block.steps() or "skip" in block.options:
                continue
            if "on" not in block.options:
                raise Failure(f"{block.location}: the block needs a comment with `on` or `skip`")
            if "name" in block.options:
                self.named[block.options["name"]] = block
            for event in filter(None, block.options.get("before", "").split(",")):
                self.events[event]()
            tasks = [partial(self.run_on, host, block) for host in block.options["on"].split(",")]
            if "serial" in block.options:
                for task in tasks:
                    task()
            else:
                in_parallel(tasks)

    def run_on(self, host: str, block: Block) -> None:
        for name in filter(None, block.options.get("repeat", "").split(",")):
            self.run_on(host, self.named[name])
        for step in block.steps():
            retry(partial(self.run_step, host, block, step), seconds=90 if "retry" in block.options else 0)

    def run_step(self, host: str, block: Block, step: Step) -> None:
        started = time.monotonic()
        code, output = self[host].execute(step.command)
        transcript = f"{block.location} on {host} ({time.monotonic() - started:.1f} s)\n$ {step.command}\n{output}"
        if self.verbose:
            print(transcript)
        if str(code) not in block.options.get("exit", "0").split(","):
            raise Failure(f"exit code {code} at {transcript}")
        if (missing := first_missing_line(list(map(singular, step.output)), singular(output))) is not None:
            raise Failure(f"the page shows a line that the output lacks:\n{missing}\nat {transcript}")
        if "complete" in block.options and len(output.splitlines()) != len(step.output):
            raise Failure(f"the output has more lines than the page shows at {transcript}")

    def write_keys(self) -> None:
        new = {f"key-{len(self.keys) + n}": f"value-{len(self.keys) + n}" for n in range(KEYS_PER_PAGE)}
        pairs = " ".join(f"{key} {value}" for key, value in new.items())
        self["workstation"].check(f"echo {pairs} | xargs -n 2 -P 4 datanode put --keyspace users")
        self.keys |= new

    def read_keys(self, host: str) -> None:
        lines = self[host].check("datanode scan --keyspace users").splitlines()
        if different := set(lines) ^ {f"{key}\t{value}" for key, value in self.keys.items()}:
            raise Failure(f"{host}: these pairs are missing or unexpected: {sorted(different)}")

    def check_keys(self) -> None:
        self.write_keys()
        self.read_keys("workstation")

    def rolling_restart(self) -> None:
        self.run_on("db1", self.named["restart-replica"])
        for host in CLUSTER[:2]:
            self.run_on(host, self.named["restart-datanode"])

    def lose_db2(self) -> None:
        """Destroys db2 while its replica leads, which is the worst case."""
        workstation = self["workstation"]
        retry(lambda: workstation.check("metactl leader show | grep -w db2 || metactl leader transfer --to db2"))
        self.network.destroy("db2")
        retry(lambda: workstation.check("metactl node list | grep -E '^2 .* lost '"))
        workstation.check("metactl wait --for healthy --timeout 90s")
        self.write_keys()

    def lose_etcd(self) -> None:
        """Splits a region, so that the snapshot has stale key ranges. Then deletes etcd's data on all machines."""
        self["workstation"].check("metactl keyspace split users --at ada --wait --timeout 90s")
        self.write_keys()
        lose = "systemctl stop --no-block etcd; systemctl kill -s KILL etcd || true; systemctl stop etcd"
        in_parallel(partial(self[host].check, f"{lose}; rm -r /var/lib/etcd/member") for host in CLUSTER)


def follow_pages(network: Network, verbose: bool, passed: list[str]) -> None:
    """Appends each page to `passed` when it has worked. Stops at the first failure: later pages need earlier ones."""
    manual = Manual(network, verbose)
    hosts = [*CLUSTER, "db4", "workstation", "spare", "trial", BUCKET_HOST]

    def boot_all() -> None:
        make_image()
        in_parallel(partial(manual.boot, host) for host in hosts)

    started = time.monotonic()
    prepare_bucket(network.files)
    in_parallel([boot_all, partial(build_packages, network.files), partial(fetch_etcd, network.files)])
    manual.hand_out_files()
    print(f"{len(hosts)} machines are up ({time.monotonic() - started:.0f} s)")
    for page in PAGES:
        started = time.monotonic()
        manual.run_page(page)
        manual.check_keys()
        passed.append(page)
        print(f"ok    docs/{page}.md ({time.monotonic() - started:.0f} s)")


def main() -> int:
    parser = argparse.ArgumentParser(description="Follows the manual's pages on machines.")
    parser.add_argument("--verbose", action="store_true", help="print each command with its output")
    verbose = parser.parse_args().verbose
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    passed: list[str] = []
    with tempfile.TemporaryDirectory(prefix="metasrv-machines-") as files:
        network = Network(Path(files))
        try:
            follow_pages(network, verbose, passed)
        except Exception:
            network.print_logs()
            print(f"FAIL  {traceback.format_exc()}")
        finally:
            network.remove()
    failed = len(PAGES) - len(passed)
    print(f"{len(passed)} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
