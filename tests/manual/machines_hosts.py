"""Machines for tests/manual/machines.py: Debian containers with systemd as PID 1, on a network without a way out."""

import hashlib
import os
import secrets
import select
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

PACKAGES = "passwd,systemd,openssl,ca-certificates,curl,openssh-client,openssh-server,etcd-client,python3,postgresql"
# Root may log in to every machine. Name resolution and the clock belong to Docker.
CUSTOMIZE = (
    "mkdir -p /root/.ssh && ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519"
    " && cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys"
    " && printf 'StrictHostKeyChecking no\\nLogLevel ERROR\\nKexAlgorithms curve25519-sha256\\n' >/root/.ssh/config"
    " && systemctl mask getty.target systemd-sysctl systemd-binfmt systemd-modules-load systemd-pstore timers.target"
    " && systemctl disable postgresql"
    " && : >/etc/machine-id"
)
IMAGE = "metasrv-machine:" + hashlib.sha256((PACKAGES + CUSTOMIZE).encode()).hexdigest()[:12]
# Docker mounts the container's own control groups read-only, and systemd must create groups below them.
INIT = """
for mount in $(grep -E ' cgroup2? ' /proc/mounts | cut -d' ' -f2); do mount -o remount,bind,rw "$mount"; done
mount --make-rshared /
exec /lib/systemd/systemd
"""


class Failure(Exception):
    """A command failed, or a condition did not hold in time."""


def run(*command: str | Path, timeout: float = 300, env: dict[str, str] | None = None) -> str:
    """Runs a program on this machine, and returns its standard output."""
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout, env=os.environ | (env or {})
    )
    if done.returncode != 0:
        raise Failure(f"{' '.join(map(str, command))} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def retry(attempt: Callable[[], object], seconds: float = 90) -> None:
    """Repeats `attempt` until it raises no `Failure`. After the deadline, raises the last one."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            attempt()
            return
        except Failure:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.3)


def install(program: str, package: str) -> str:
    """Returns the path of a program, after installing its Debian package if it is missing."""
    if not shutil.which(program):
        run("apt-get", "update", "-qq")
        run("apt-get", "install", "-y", "--no-install-recommends", "-o", "DPkg::Lock::Timeout=300", package)
    return shutil.which(program) or program


def make_image() -> None:
    """Makes the machines' image from this machine's Debian mirror, unless Docker already has it."""
    if run("docker", "images", "--quiet", IMAGE):
        return
    mmdebstrap = install("mmdebstrap", "mmdebstrap")
    release = run("sh", "-c", ". /etc/os-release && echo $VERSION_CODENAME").strip()
    find_mirror = ("apt-get", "indextargets", "--format", "$(REPO_URI)", f"Codename: {release}", "Origin: Debian")
    if not run(*find_mirror):
        run("apt-get", "update", "-qq")
    with tempfile.TemporaryDirectory() as work:
        options = ["--variant=essential", f"--include={PACKAGES}", "--dpkgopt=force-unsafe-io"]
        options.append('--customize-hook=chroot "$1" sh -c "$CUSTOMIZE"')
        mirror = run(*find_mirror).split()[0]
        run(mmdebstrap, *options, release, f"{work}/root.tar", mirror, timeout=900, env={"CUSTOMIZE": CUSTOMIZE})
        run("docker", "import", f"{work}/root.tar", IMAGE)


class Machine:
    """A running container, and one root shell in it that keeps its variables and directory between commands."""

    def __init__(self, container: str) -> None:
        self.container = container
        self.shell = subprocess.Popen(
            ["docker", "exec", "--interactive", "--workdir", "/root", "--env", "USER=root", container, "bash"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            bufsize=0,
        )

    def execute(self, commands: str, seconds: float = 150) -> tuple[int, str]:
        """Runs commands until the first one fails. Returns the exit code, and both output streams."""
        assert self.shell.stdin and self.shell.stdout
        end = f"\n{secrets.token_hex(8)} "
        script = f"step() {{ trap return ERR\n{commands}\n}}\nset -o pipefail; step </dev/null 2>&1\n"
        self.shell.stdin.write(f'{script}echo "{end}$?"; trap - ERR\n'.encode())
        output, deadline = b"", time.monotonic() + seconds
        while end.encode() not in output or not output.endswith(b"\n"):
            is_ready = select.select([self.shell.stdout], [], [], max(0, deadline - time.monotonic()))[0]
            chunk = self.shell.stdout.read(65536) if is_ready else None
            if not chunk:
                raise RuntimeError(f"{self.container}: no end of\n{commands}\n{output.decode(errors='replace')}")
            output += chunk
        text, _, code = output.decode(errors="replace").rpartition(end)
        return int(code), text

    def check(self, commands: str) -> str:
        """Runs commands that must succeed, and returns their output."""
        code, output = self.execute(commands)
        if code != 0:
            raise Failure(f"{self.container}: exit code {code} of\n{commands}\n{output}")
        return output

    def close(self) -> None:
        """Ends the shell."""
        self.shell.kill()
        self.shell.wait()


class Network:
    """An internal Docker network, and the machines on it. Every machine sees the directory `files` as /mnt."""

    def __init__(self, files: Path) -> None:
        self.name = f"metasrv-machines-{secrets.token_hex(3)}"
        self.files = files
        self.machines: dict[str, Machine] = {}
        self.dead: set[str] = set()
        run("docker", "network", "create", "--internal", self.name)

    def boot(self, host: str) -> Machine:
        """Starts a machine with an empty disk, and waits until it accepts logins."""
        container = f"{self.name}-{host}"
        options = ["--name", container, "--label", self.name, "--hostname", host, "--env", "container=docker"]
        # The name server on loopback does not exist, so no query for an unknown name leaves the network.
        options += ["--network", self.name, "--network-alias", host, "--dns", "127.0.0.1"]
        options += ["--dns-option", "timeout:1", "--dns-option", "attempts:1"]
        # The sandbox of the units needs mount namespaces.
        options += ["--cap-add", "SYS_ADMIN", "--security-opt", "apparmor=unconfined"]
        options += ["--tmpfs", "/run:exec", "--tmpfs", "/tmp:exec", "--volume", f"{self.files}:/mnt:ro"]
        # Docker's layered file system is too slow for etcd and for unpacking debug programs.
        options += ["--volume", "/var/lib", "--volume", "/root", "--volume", "/usr/local"]
        run("docker", "run", "--detach", *options, IMAGE, "sh", "-ec", INIT)
        machine = self.machines[host] = Machine(container)
        retry(lambda: machine.check("systemctl is-active ssh"))
        if host in self.dead:
            self.dead.remove(host)
            for other in self.machines.values():
                other.check(f'hosts=$(grep -v " {host}$" /etc/hosts); echo "$hosts" >/etc/hosts')
        return machine

    def destroy(self, host: str) -> None:
        """Kills all processes of a machine at once, and deletes its disk. Its name keeps resolving, as in real DNS."""
        machine = self.machines.pop(host)
        address = machine.check("hostname -i").split()[0]
        self.dead.add(host)
        for other in self.machines.values():
            other.check(f"echo '{address} {host}' >>/etc/hosts")
        run("docker", "rm", "--force", "--volumes", machine.container)
        machine.close()

    def cut_power(self, hosts: list[str]) -> None:
        """Kills all processes of these machines at once, and boots the machines from their disks."""
        containers = [self.machines[host].container for host in hosts]
        run("docker", "kill", *containers)
        run("docker", "start", *containers)
        for host, container in zip(hosts, containers, strict=True):
            self.machines[host].close()
            self.machines[host] = Machine(container)
            retry(partial(self.machines[host].check, "systemctl is-active ssh"))

    def print_logs(self) -> None:
        """Prints the end of each machine's journal."""
        for host, machine in sorted(self.machines.items()):
            for unit in ("etcd", "metasrv-etcd", "metasrv", "datanode", "metasrv-snapshot", "minio", "writer", "app-*"):
                journal = ["journalctl", "--quiet", "--lines", "30", "--output", "cat", "--unit", unit]
                done = subprocess.run(["docker", "exec", machine.container, *journal], capture_output=True, text=True)
                if done.stdout:
                    print(f"--- {unit} on {host}\n{done.stdout}")

    def remove(self) -> None:
        """Removes the network and all its containers, also those that did not finish booting."""
        if containers := run("docker", "ps", "--all", "--quiet", "--filter", f"label={self.name}").split():
            run("docker", "rm", "--force", "--volumes", *containers)
        for machine in self.machines.values():
            machine.close()
        run("docker", "network", "rm", self.name)
