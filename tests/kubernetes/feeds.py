"""The case `sidecar` of run.py: the Deployment of examples/sidecar."""

import re

from kubectl import eventually, manual, metactl, settle, sh

KUBECTL = "kubectl -n feeds"


def check():
    """Waits until the three pods poll every feed, and no earlier pod is listed."""
    sh(f"{KUBECTL} rollout status deployment/feeds")
    eventually("only three sidecars are listed", lambda: len(metactl("node list")) == 3)
    logs = f"{KUBECTL} logs --selector app.kubernetes.io/name=feeds --since 2s --tail -1"
    eventually("every feed is polled", lambda: len(set(re.findall(r"polled (\S+)", sh(logs)))) == 20)
    settle()


def feeds():
    sh(manual("datanodes.enabled=false") + manual("examples/sidecar/kubernetes.yaml"))
    check()
    before = {node["node_id"] for node in metactl("node list")}
    sh(f"{KUBECTL} rollout restart deployment/feeds")
    check()
    assert not before & {node["node_id"] for node in metactl("node list")}
    sh(f"{KUBECTL} delete pod --all --force")
    check()
    return {}
