"""Runs the blocks of manual pages on the machines of tests/manual/machines_hosts.py. machines.py lists the options."""

import json
import os
import shutil
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from machines_hosts import Failure, Machine, Network, make_image, retry, run
from pages import ROOT, Block, Step, first_missing_line, read_blocks

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
PROGRAMS = Path(os.environ.get("METASRV_BIN_DIR", TARGET / "debug")).resolve()
CLUSTER = ["db1", "db2", "db3"]
APP_HOSTS = ["app1", "app2", "app3"]
BUCKET_HOST = "s3.example.com"
KEYS_PER_PAGE = 8
WRITER_PREFIX = "writer-"
TLS_PORTS = [2379, 2380, 3002, 3003, 4001]
# Parts of commands that discard data.
DISCARDING = ["accept-loss", "snapshot confirm", "keyspace drop", "--new-installation"]
UNITS = "metasrv-etcd metasrv datanode"

# The access key is the placeholder of the pages. MinIO takes each directory for a bucket.
START_BUCKET = """
mkdir -p /var/lib/s3/my-bucket /root/certificates
cp /mnt/s3.pem /root/certificates/public.crt
cp /mnt/s3.key /root/certificates/private.key
systemd-run --unit minio -E HOME=/root -E MINIO_UPDATE=off -E MINIO_BROWSER=off \\
    -E MINIO_ROOT_USER=my-access-key -E MINIO_ROOT_PASSWORD=my-secret-key \\
    /mnt/minio server --quiet --address :443 --certs-dir /root/certificates /var/lib/s3
"""

START_WRITER = f"""
cat >/root/writer <<'END'
until [ -e /tmp/stop ]; do
    n=$((n + 1))
    datanode put --keyspace users {WRITER_PREFIX}$n $n && echo $n >>/tmp/acknowledged || echo $n >>/tmp/failed
    sleep 0.3
done
END
touch /tmp/acknowledged /tmp/failed
systemd-run --unit writer -E HOME=/root bash /root/writer
"""


def in_parallel(tasks: Iterable[Callable[[], object]]) -> None:
    """Runs all tasks to their end, then raises the first error."""
    with ThreadPoolExecutor(max_workers=16) as pool:
        for future in [pool.submit(task) for task in tasks]:
            future.result()


def build_packages(files: Path) -> None:
    run("sh", ROOT / "deploy/package/build.sh", PROGRAMS, files, env={"PACKAGE_GZIP_LEVEL": "1"})


def fetch_etcd(files: Path) -> None:
    """Runs the page's command for etcd on this machine, because the containers reach no mirror."""
    run("sh", ROOT / "tools/install-etcd.sh", "--current", TARGET / "current-etcd")
    shutil.copy(TARGET / "current-etcd/usr/bin/etcd", files)
    shutil.copy(ROOT / "tools/install-etcd.sh", files)


def prepare_bucket(files: Path) -> None:
    """Provides MinIO, and a certificate for it from an authority that stands in for a public one."""
    shutil.copy(TARGET / "s3/bin/minio", files)
    new = ["openssl", "req", "-x509", "-config", "/dev/null", "-noenc"]
    new += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    ca, key = files / "public-ca.pem", files / "public-ca.key"
    run(*new, "-subj", "/CN=public", "-keyout", key, "-out", ca, "-addext", "basicConstraints=critical,CA:TRUE")
    new += ["-subj", "/CN=s3", "-addext", f"subjectAltName=DNS:{BUCKET_HOST}"]
    run(*new, "-CA", ca, "-CAkey", key, "-keyout", files / "s3.key", "-out", files / "s3.pem")


def without_applications(node_list: str) -> str:
    """Returns the list as the pages show it, for a cluster without the test's applications."""
    lines = [line for line in node_list.splitlines() if not any(host in line for host in APP_HOSTS)]
    return "\n".join(line.removesuffix("SIDECAR").removesuffix("-") for line in lines)


class Manual:
    """Runs pages on the machines of a network, and remembers the keys that the cluster must have."""

    def __init__(self, network: Network, verbose: bool) -> None:
        self.network = network
        self.verbose = verbose
        self.named: dict[str, Block] = {}
        self.keys = {"ada": "1815"}
        self.before_renewal: tuple[list[str], list[str]] = ([], [])
        self.events: dict[str, Callable[[], object]] = {
            "check-keys": self.check_keys,
            "lose-db2": partial(self.lose, "db2"),
            "boot-db2": partial(self.boot, "db2"),
            "note-renewal": self.note_renewal,
            "check-renewal": self.check_renewal,
            "write-on-trial": self.write_on_trial,
            "lose-etcd": self.lose_etcd,
            "lose-bucket": self.lose_bucket,
            "await-recover": partial(self.await_cure, "", "metactl recover"),
            "check-restored-keys": self.check_keys,
            "read-keys-of-drill": partial(self.read_keys, "spare"),
            "rolling-restart": self.rolling_restart,
        }

    def __getitem__(self, host: str) -> Machine:
        return self.network.machines[host]

    def boot(self, host: str) -> None:
        """Starts a machine as the pages expect to find it."""
        machine = self.network.boot(host)
        machine.check("cat /mnt/public-ca.pem >>/etc/ssl/certs/ca-certificates.crt")
        if host == BUCKET_HOST:
            machine.check(START_BUCKET)
            retry(lambda: machine.check(f"curl -fsS https://{BUCKET_HOST}/minio/health/cluster"))

    def boot_all(self, hosts: list[str]) -> None:
        """Starts the machines and the S3 server, and builds this tree's packages meanwhile."""

        def boot() -> None:
            make_image()
            in_parallel(partial(self.boot, host) for host in [*hosts, BUCKET_HOST])

        started, files = time.monotonic(), self.network.files
        prepare_bucket(files)
        in_parallel([boot, partial(build_packages, files), partial(fetch_etcd, files)])
        print(f"{len(hosts) + 1} machines are up ({time.monotonic() - started:.0f} s)")

    def learn_names(self, page: str) -> None:
        """Lets events refer to the named blocks of a page."""
        blocks = read_blocks(f"docs/{page}.md")
        self.named |= {block.options["name"]: block for block in blocks if "name" in block.options}

    def run_page(self, page: str) -> None:
        self.learn_names(page)
        for block in read_blocks(f"docs/{page}.md"):
            if not block.steps() or "skip" in block.options:
                continue
            if "on" not in block.options:
                raise Failure(f"{block.location}: the block needs a comment with `on` or `skip`")
            self.run_events(block.options.get("before", ""))
            self.run_block(block)
            self.run_events(block.options.get("after", ""))

    def run_events(self, names: str) -> None:
        for event in filter(None, names.split(",")):
            self.events[event]()

    def run_block(self, block: Block) -> None:
        tasks = [partial(self.run_on, host, block) for host in block.options["on"].split(",")]
        if "serial" in block.options:
            for task in tasks:
                task()
        else:
            in_parallel(tasks)

    def run_on(self, host: str, block: Block) -> None:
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
        if step.command.strip() == "metactl node list":
            output = without_applications(output)
        if (missing := first_missing_line(step.output, output)) is not None:
            raise Failure(f"the page shows a line that the output lacks:\n{missing}\nat {transcript}")
        if "complete" in block.options and len(output.splitlines()) != len(step.output):
            raise Failure(f"the output has more lines than the page shows at {transcript}")

    def write_keys(self) -> None:
        new = {f"key-{len(self.keys) + n}": f"value-{len(self.keys) + n}" for n in range(KEYS_PER_PAGE)}
        pairs = " ".join(f"{key} {value}" for key, value in new.items())
        self["workstation"].check(f"echo {pairs} | xargs -n 2 -P 4 datanode put --keyspace users")
        self.keys |= new

    def read_keys(self, host: str) -> None:
        """Checks that all acknowledged keys exist, and no others but those that the writer has attempted."""
        lines = set(self[host].check("datanode scan --keyspace users").splitlines())
        expected = {f"{key}\t{value}" for key, value in self.keys.items()}
        unexpected = {line for line in lines - expected if not line.startswith(WRITER_PREFIX)}
        if different := (expected - lines) | unexpected:
            raise Failure(f"{host}: these pairs are missing or unexpected: {sorted(different)}")

    def check_keys(self) -> None:
        self.write_keys()
        self.read_keys("workstation")

    def start_writer(self) -> None:
        self["workstation"].check(START_WRITER)

    def stop_writer(self) -> None:
        """Stops the writer, and checks that none of its acknowledged writes is lost."""
        workstation = self["workstation"]
        workstation.check("touch /tmp/stop; while systemctl is-active writer; do sleep 0.2; done")
        written, failed = (workstation.check(f"cat /tmp/{name}").split() for name in ("acknowledged", "failed"))
        if len(written) < 10:
            raise Failure(f"the writer made only {len(written)} writes, and {len(failed)} failed")
        self.keys |= {f"{WRITER_PREFIX}{n}": n for n in written}
        self.read_keys("workstation")
        print(f"the writer: {len(written)} acknowledged, 0 lost, {len(failed)} failed")

    def observe_renewal(self) -> tuple[list[str], list[str]]:
        """Returns what a renewal must change, and what it must not: the served certificates, and the processes."""
        workstation = self["workstation"]
        serial = "(openssl s_client -connect {}:{} 2>/dev/null || true) | openssl x509 -noout -serial"
        served = [workstation.check(serial.format(host, port)) for host in CLUSTER for port in TLS_PORTS]
        served.append(workstation.check("openssl x509 -noout -serial -in ~/.config/metasrv/client.pem"))
        processes = [self[host].check(f"systemctl show --property=MainPID {UNITS}") for host in CLUSTER]
        return served, [*processes, workstation.check("cat /tmp/failed")]

    def note_renewal(self) -> None:
        self.before_renewal = self.observe_renewal()

    def check_renewal(self) -> None:
        (old, steady_before), (new, steady) = self.before_renewal, self.observe_renewal()
        if set(old) & set(new):
            raise Failure(f"old certificates are still served: {old} and {new}")
        if steady != steady_before:
            raise Failure(f"the renewal restarted a process, or a write failed: {steady_before} and {steady}")

    def write_on_trial(self) -> None:
        retry(lambda: self["trial"].check("metactl keyspace create users --hash --regions 2 --wait"))
        self["trial"].check("datanode put --keyspace users ada 1815")

    def rolling_restart(self) -> None:
        for name in ("restart-replica", "restart-datanode"):
            for host in CLUSTER:
                self.run_on(host, self.named[name])

    def lose(self, host: str) -> None:
        """Destroys a machine while its replica leads, which is the worst case."""
        workstation = self["workstation"]
        retry(lambda: workstation.check(f"metactl leader show | grep -w {host} || metactl leader transfer --to {host}"))
        self.network.destroy(host)
        retry(lambda: workstation.check(f"metactl node list | grep -E ' {host}:4001 +lost '"))
        workstation.check("metactl wait --for healthy --timeout 90s")
        self.write_keys()

    def lose_etcd(self) -> None:
        """Splits a region, so that the snapshot has stale key ranges. Then deletes etcd's data on all machines."""
        self["workstation"].check("metactl keyspace split users --at ada --wait --timeout 90s")
        self.write_keys()
        self.erase_etcd(CLUSTER)

    def erase_etcd(self, hosts: list[str]) -> None:
        unit = "metasrv-etcd"
        lose = f"systemctl stop --no-block {unit}; systemctl kill -s KILL {unit} || true; systemctl stop {unit}"
        in_parallel(partial(self[host].check, f"{lose}; rm -r /var/lib/{unit}/member") for host in hosts)

    def lose_bucket(self) -> None:
        """Takes a backup, and erases the bucket under a writer."""
        self.write_keys()
        self.run_block(self.named["first-backup"])
        put = f"xargs -I N -P 8 datanode put --keyspace users {WRITER_PREFIX}lost-N N --timeout 2s"
        self["workstation"].check(f"seq 24 | {put}")
        self[BUCKET_HOST].check("mv /var/lib/s3/my-bucket/metasrv /var/lib/erased")
        self["workstation"].execute(f"(seq 24; seq 24) | {put}")
        self.await_cure("docs/operate/backup.md#restore-the-bucket", None)

    def await_cure(self, phrase: str, command: str | None) -> None:
        """Waits until `metactl status` shows `phrase`, and offers `command`. None may discard data."""

        def check() -> None:
            text = " ".join(self["workstation"].execute("metactl status")[1].split())
            if any(part in text for part in DISCARDING):
                raise RuntimeError(f"status prints a command that discards data: {text}")
            document = self["workstation"].execute("metactl status -o json 2>/dev/null")[1]
            cure = json.loads(document)["cure"] if document.strip() else None
            if phrase not in text or not cure or cure["command"] != command:
                raise Failure(f"expected `{phrase}` and the command {command}, but status shows: {text}")
            if self.verbose:
                print(text)

        retry(check)
