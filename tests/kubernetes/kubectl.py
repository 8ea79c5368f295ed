"""What the cases of run.py do to a cluster: lines as an operator types them, pods of clients, and the writer."""
import json
import os
import signal
import socket
import subprocess
import time
from collections import Counter
from pathlib import Path
from typing import Any, Callable

METACTL = "kubectl -n metasrv exec metasrv-0 -- metactl"
CLIENT = {"metasrv/client": "true"}
TLS_MOUNTS = [{"name": "tls", "mountPath": "/tls"}]

# A new leader moves nothing for 120 s, a new datanode waits for 60 s, and the planner runs every 30 s.
BALANCE_SECONDS = 300


def sh(lines: str, stdin: str = "") -> str:
    """Runs lines of bash, all of which have to succeed, and returns their output."""
    done = subprocess.run(["bash", "-eo", "pipefail", "-c", lines], input=stdin, text=True, capture_output=True, timeout=300)
    assert done.returncode == 0, f"{lines}\nexit code {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def refusal(line: str) -> str:
    """Runs a command that has to fail, and returns its output."""
    return sh(f"! {line} 2>&1")


def manual(phrase: str) -> str:
    """Returns the only `sh` block of docs/deploy/containers.md that contains `phrase`."""
    text = Path("docs/deploy/containers.md").read_text()
    [block] = [block.removeprefix("sh") for block in text.split("```")[1::2] if block.startswith("sh\n") and phrase in block]
    return block


def eventually(what: str, look: Callable[[], Any], seconds: int = 120) -> Any:
    """Calls `look` until it returns a true value, and returns that. Fails after `seconds`."""
    until, last = time.monotonic() + seconds, None
    while time.monotonic() < until:
        try:
            if last := look():
                return last
        except (AssertionError, OSError) as error:
            last = error
        time.sleep(0.5)
    raise AssertionError(f"{what}: still {last}")


def metactl(line: str) -> Any:
    return json.loads(sh(f"{METACTL} {line} -o json"))


def field(pod: str, path: str, namespace: str = "metasrv") -> str:
    return sh(f"kubectl -n {namespace} get pod {pod} -o jsonpath='{{{path}}}'")


def create(kind: str, version: str, metadata: dict, **rest: Any) -> None:
    sh("kubectl create -f -", json.dumps({"apiVersion": version, "kind": kind, "metadata": metadata, **rest}))


def pod(name: str, container: dict, labels: dict, namespace: str = "default", **spec: Any) -> None:
    spec |= {"containers": [{"name": name, **container}], "restartPolicy": "Never"}
    create("Pod", "v1", {"name": name, "namespace": namespace, "labels": labels}, spec=spec)


def tls_volumes(secret: str) -> list[dict]:
    return [{"name": "tls", "secret": {"secretName": secret, "optional": True}}]


def job(name: str, line: str, labels: dict, namespace: str = "default", secret: str = "none", **variables: str) -> int:
    """Runs a program of the image in a new pod, once, and returns its exit code. The Secret's files are in /tls."""
    environment = [{"name": name, "value": value} for name, value in variables.items()]
    container = {"image": "metasrv:dev", "command": line.split(), "env": environment, "volumeMounts": TLS_MOUNTS}
    pod(name, container, labels, namespace, volumes=tls_volumes(secret))
    return int(eventually(f"{name} ends", lambda: field(name, ".status.containerStatuses[0].state.terminated.exitCode", namespace)))


def settle(*sets: str) -> None:
    for name in sets:
        sh(f"kubectl -n metasrv rollout status statefulset/{name}")
    sh(f"{METACTL} wait --for healthy")


def nodes_with_regions() -> set[int]:
    return {region["node_id"] for region in metactl("region list")}


def wait_until_even(nodes: set[int]) -> None:
    """Waits until exactly these datanodes have regions, their counts differ by at most one, and no move runs."""

    def is_even() -> bool:
        counts = Counter(region["node_id"] for region in metactl("region list"))
        assert counts.keys() == nodes and max(counts.values()) - min(counts.values()) <= 1, counts
        return True

    eventually(f"the datanodes {sorted(nodes)} are even", is_even, BALANCE_SECONDS)
    sh(f"{METACTL} wait --for idle")


def power_off(run: Path, machine: str) -> None:
    """Disconnects a machine of cluster.sh and kills its processes."""
    sh(f"ip link set {machine} down")
    os.kill(int((run / machine / "pid").read_text()), signal.SIGKILL)


class Writer:
    """tests/bench/src/bin/pod-writer.rs, in another namespace than metasrv."""

    def __init__(self, tls: bool = False) -> None:
        self.gaps: dict[str, int] = {}
        self.lost = 0
        if tls:
            sh(manual("--role client"))
        arguments = ["metasrv.metasrv.svc:3002"] + ["/tls"] * tls
        container = {"image": "metasrv-pod-writer:offline", "args": arguments, "volumeMounts": TLS_MOUNTS}
        pod("writer", container, CLIENT, volumes=tls_volumes("shop-tls"), nodeName=field("datanode-1", ".spec.nodeName"))
        self.ip = eventually("the writer starts", lambda: field("writer", ".status.podIP", "default"))
        assert eventually("the writer writes", self.report)["regions"] == 12

    def report(self) -> dict:
        with socket.create_connection((self.ip, 7000), timeout=120) as connection:
            return json.loads(connection.makefile().readline())

    def after(self, what: str) -> None:
        """Notes the longest gap since the last time, and reads every acknowledged put back."""
        report = self.report()
        print(f"  {what}: longest gap {report['gap_ms']} ms; {report['lost']} of {report['puts']} puts lost", flush=True)
        self.gaps[what], self.lost = report["gap_ms"], max(self.lost, report["lost"])
