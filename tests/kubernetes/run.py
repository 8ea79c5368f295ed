#!/usr/bin/env python3
"""`make test-kubernetes`: the manifests on real clusters, by the lines of the manual, under a writer on each region.

    run.py TARGET [CASE…]

Each case gets a new cluster from cluster.sh. The exit code says whether all worked and no put was lost; times are met or missed.
The figures go to TARGET/figures/kubernetes.json, and the logs to TARGET/kubernetes/run.

    dev         restarts, scaling, a full etcd and a lost quorum
    uncached    restarts without a DNS cache
    tls         restarts with TLS on IPv6
    production  three machines with TLS, a renewal, a power failure, and a replaced etcd member
    one-node    separate machines on one node, with the overlay and with the chart
    two-nodes   the same on two nodes
    embed       the Helm chart with examples/embed
    sidecar     the Helm chart with examples/sidecar
    bucket      the Helm chart with MinIO
    switch      upgrades of release 0.1.4 without TLS, and turning TLS on; needs the git history

A case calls `manual("PHRASE")` to get the `sh` block of docs/deploy/containers.md that contains that phrase. Each phrase must
appear in exactly one block.
"""
import json
import os
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

from bucket import bucket
from feeds import feeds
from kubectl import CLIENT, METACTL, Writer, create, eventually, field, job, manual, metactl, pod, power_off, settle, sh, wait_until_even
from switch import switch

RUN = Path(sys.argv[1]).resolve() / "kubernetes/run"
ETCDCTL = "kubectl -n metasrv exec etcd-0 -- etcdctl"
WANTED = {"ready_seconds": 25, "rollout_gap_max_ms": 300, "leader_pod_gap_max_ms": 300, "scale_down_gap_max_ms": 300, "lost_puts": 0}

# A writer notices that nobody leads only when its lease is over.
LEASE_SECONDS = 5


def install(overlay: str) -> float:
    """Applies an overlay, and makes its namespace deny all traffic by default. Returns the seconds until 12 regions are writable."""
    sh("kubectl apply -f deploy/kubernetes/base/metasrv/namespace.yaml")
    deny = {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}
    create("NetworkPolicy", "networking.k8s.io/v1", {"name": "deny", "namespace": "metasrv"}, spec=deny)
    began = time.monotonic()
    sh(manual("overlays/dev\n").replace("deploy/kubernetes/overlays/dev", overlay))
    seconds = round(time.monotonic() - began, 1)
    print(f"  writable after {seconds} s", flush=True)
    # The writer addresses regions without key ranges.
    sh(f"{METACTL} keyspace drop users --yes && {METACTL} region create --count 12 --wait")
    return seconds


def delete_pods(names: set[str], flags: str = "") -> None:
    """Deletes pods, and waits for their successors. kubectl's own wait can hang when a successor takes the same name."""
    old = {name: field(name, ".metadata.uid") for name in names}
    sh(f"kubectl -n metasrv delete pod {' '.join(names)} --wait=false{flags}")
    eventually("the pods are replaced", lambda: all(field(name, ".metadata.uid") != uid for name, uid in old.items()))


def replace_pods(writer: Writer) -> None:
    """New pods, whose names may lead to their predecessors."""
    for name in ("metasrv", "datanode", "etcd"):
        sh(f"kubectl -n metasrv rollout restart statefulset/{name}")
        settle(name)
        writer.after(f"rollout of {name}")
    leader = metactl("leader show")["name"]
    delete_pods({"metasrv-0", "metasrv-1", "metasrv-2"} - {leader})
    settle("metasrv")
    for how in ("", " --force"):
        delete_pods({metactl("leader show")["name"]}, how)
        time.sleep(LEASE_SECONDS)
        settle("metasrv")
        writer.after(f"leader pod deleted{how}")
    replicas = sorted(str(replica["name"]) for replica in metactl("status")["replicas"])
    assert replicas == ["metasrv-0", "metasrv-1", "metasrv-2"], replicas


def scale(writer: Writer) -> None:
    """Scales down to two datanodes and out to four. No command moves a region."""
    wait_until_even({1, 2, 3})
    writer.after("refill after the rollout")
    sh(manual("decommission"))
    writer.after("scale down")
    assert [node["node_id"] for node in metactl("node list") if node["role"] == "datanode"] == [1, 2]
    sh(manual("--replicas 4"))
    settle("datanode")
    # The decommissioned id returns cordoned. The new id needs no command.
    wait_until_even({1, 2, 4})
    sh(f"{METACTL} node uncordon 3")
    wait_until_even({1, 2, 3, 4})
    writer.after("scale up")


def troubled_etcd(writer: Writer) -> None:
    """Out of space, and then alone: etcd passes its liveness probe, and no container is restarted."""

    def lives() -> None:
        probe = f"import http.client as h; c = h.HTTPConnection('{field('etcd-0', '.status.podIP')}', 2379); c.request('GET', '/livez')"
        sh("nsenter --net=/run/netns/node-1 python3", f"{probe}; assert c.getresponse().status == 200")

    def quota(before: int, after: int) -> None:
        sh(f"kubectl -n metasrv get statefulset etcd -o yaml | sed s/bytes={before}/bytes={after}/ | kubectl replace -f -")
        sh("kubectl -n metasrv rollout status statefulset/etcd")

    quota(8 << 30, 4096)
    eventually("etcd is full", lambda: "NOSPACE" in sh(f"{ETCDCTL} alarm list"))
    eventually("status says so", lambda: "space" in sh(f"{METACTL} status 2>&1 || true"))
    lives()
    quota(4096, 8 << 30)
    sh(f"{ETCDCTL} alarm disarm")
    settle()
    writer.after("etcd out of space")
    sh("kubectl -n metasrv scale statefulset/etcd --replicas 1; kubectl -n metasrv wait --for delete pod/etcd-1 pod/etcd-2")
    time.sleep(LEASE_SECONDS)
    lives()
    sh("kubectl -n metasrv scale statefulset/etcd --replicas 3")
    settle("etcd", "metasrv")
    writer.after("etcd without a majority")
    assert set(field("", ".items[*].status.containerStatuses[*].restartCount").split()) == {"0"}


def dev() -> dict:
    """On two cores, beside what the system pods of kind ask for."""
    pod("system", {"image": "metasrv-pause:offline", "resources": {"requests": {"cpu": "950m"}}}, {})
    figures, writer = {"ready_seconds": install("deploy/kubernetes/overlays/dev")}, Writer()
    replace_pods(writer)
    scale(writer)
    assert job("client", "metactl --metasrv metasrv.metasrv:3002 --timeout 8s status", CLIENT) == 0
    assert job("stranger", "metactl --metasrv metasrv.metasrv:3002 --timeout 3s status", {}) == 3
    subprocess.Popen("kubectl -n metasrv port-forward metasrv-0 3003".split(), stdout=subprocess.DEVNULL)
    console = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    eventually("the console answers", lambda: json.load(console.open("http://127.0.0.1:3003/api/v1/overview"))["regions"] == 12)
    troubled_etcd(writer)
    for name in ("rollout", "leader pod", "scale down"):
        figures[f"{name.replace(' ', '_')}_gap_max_ms"] = max(gap for what, gap in writer.gaps.items() if what.startswith(name))
    return figures | {"lost_puts": writer.lost}


def uncached() -> dict:
    install("deploy/kubernetes/overlays/dev")
    replace_pods(writer := Writer())
    return {"uncached_gap_max_ms": max(writer.gaps.values()), "lost_puts": writer.lost}


def tls() -> dict:
    sh(manual("overlays/dev-tls"))
    install("deploy/kubernetes/overlays/dev-tls")
    replace_pods(writer := Writer(tls=True))
    return {"tls_gap_max_ms": max(writer.gaps.values()), "lost_puts": writer.lost}


def observe() -> None:
    """No operator runs: its objects are accepted, and its namespace reaches the replicas."""
    for kind in ("ServiceMonitor", "PrometheusRule"):
        group, plural = "monitoring.coreos.com", f"{kind.lower()}s"
        anything = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        versions = [{"name": "v1", "served": True, "storage": True, "schema": anything}]
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": versions}
        create("CustomResourceDefinition", "apiextensions.k8s.io/v1", {"name": f"{plural}.{group}"}, spec=spec)
    sh("kubectl create namespace monitoring")
    eventually("observe is applied", lambda: sh("kubectl apply -k deploy/kubernetes/overlays/observe-tls"))
    secret = json.loads(sh("kubectl -n metasrv get secret metasrv-scrape-tls -o json"))
    create("Secret", "v1", {"name": "scrape", "namespace": "monitoring"}, data=secret["data"])
    files = {"METASRV_TLS_CA": "/tls/ca.crt", "METASRV_TLS_CERTIFICATE": "/tls/tls.crt", "METASRV_TLS_KEY": "/tls/tls.key"}
    ask = f"metasrv health --timeout 8s --http-addr {field('metasrv-0', '.status.podIP')}:3003"
    assert job("scraper", ask, {}, "monitoring", "scrape", METASRV_ADVERTISE_ADDR="metasrv:3002", **files) == 0


def check_strangers() -> None:
    """The label alone gives a pod no control, and neither does a client's certificate."""
    ask = "metactl --metasrv metasrv.metasrv.svc:3002 --timeout 8s failover pause --for 1m --reason test"
    assert job("labelled", ask, CLIENT) == 3
    assert job("shop", f"{ask} --tls-ca /tls/ca.crt --tls-certificate /tls/tls.crt --tls-key /tls/tls.key", CLIENT, secret="shop-tls") != 0
    assert "requires the identity admin" in sh("kubectl logs shop")


def production() -> dict:
    """Three machines without labels for zones. The leader's is lost, with the volume of a member of etcd."""
    sh("metactl cert dev --directory etcd --hosts localhost,etcd-0,etcd-1,etcd-2")
    sh("cp etcd/ca.pem etcd-ca.pem; cp etcd/etcd.pem etcd-client.pem; cp etcd/etcd.key etcd-client.key")
    sh(manual("overlays/production").replace("deploy/kubernetes/overlays/production", "tests/kubernetes/production"))
    install("tests/kubernetes/production")
    writer = Writer(tls=True)
    observe()
    check_strangers()
    sh(manual("kubernetes renew"))
    settle("datanode")
    writer.after("renewal")
    replicas, members = ({field(f"{name}-{n}", ".spec.nodeName"): f"{name}-{n}" for n in range(3)} for name in ("metasrv", "etcd"))
    assert len(replicas) == len(members) == 3, (replicas, members)
    machine = min(replicas.keys() - {field(name, ".spec.nodeName") for name in ("metasrv-0", "datanode-1")})
    if metactl("leader show")["name"] != replicas[machine]:
        metactl(f"leader transfer --to {replicas[machine]}")
    power_off(RUN, machine)
    time.sleep(LEASE_SECONDS * 2)
    writer.after("machine lost")
    lost = members.pop(machine)
    sh(f"machine={machine} lost={lost} living={min(members.values())}" + manual("member remove"))
    eventually("all pods are replaced", lambda: machine not in field("", ".items[*].spec.nodeName"))
    settle("etcd")
    assert field(replicas[machine], ".spec.nodeName") == "", "the lost replica must wait for a machine of its own"
    assert sh(f"{ETCDCTL} member list").count(" started") == 3
    writer.after("member replaced")
    return {"machine_gap_max_ms": max(writer.gaps["machine lost"], writer.gaps["member replaced"]), "lost_puts": writer.lost}


def surplus_pods() -> dict:
    """With too few machines, each gets one replica and one etcd member. The scheduler leaves the others Pending."""
    nodes = int(os.environ["NODES"])

    def is_separate(namespace: str, name: str, count: int) -> bool:
        pods = json.loads(sh(f"kubectl -n {namespace} get pods -l app.kubernetes.io/name={name} -o json"))["items"]
        machines = [it["spec"]["nodeName"] for it in pods if "nodeName" in it["spec"]]
        pending = [it for it in pods if "nodeName" not in it["spec"] and "anti-affinity" in json.dumps(it["status"])]
        assert len(machines) == len(set(machines)) == nodes and len(pending) == count - nodes, (name, machines, len(pending))
        return True

    # With smaller requests, a lack of CPUs cannot be what keeps the replicas apart.
    edits = "s|registry.example/metasrv:.*|metasrv:dev|; s|cpu: .*|cpu: 10m|; s|etcd-..example|127.0.0.1|g"
    sh(f"kubectl kustomize deploy/kubernetes/overlays/production | sed '{edits}' | kubectl apply -f -")
    eventually("the overlay's replicas are separate", lambda: is_separate("metasrv", "metasrv", 3))
    sh("helm install metasrv deploy/helm/metasrv -n chart --create-namespace --set separateMachines=true,replicas=5,datanodes.enabled=false,tls.enabled=false")
    eventually("the chart's pods are separate", lambda: is_separate("chart", "metasrv", 5) and is_separate("chart", "etcd", 3))
    return {}


def embed() -> dict:
    """The chart, and datanodes that a user brings."""
    sh(manual("datanodes.enabled=false") + manual("examples/embed/kubernetes.yaml"))
    ask = "kubectl -n pairs exec pairs-1 -- embed ask pairs:7001"
    # kube-proxy rejects connections to the Service until it has learned that the pods are ready.
    eventually("the Service forwards requests", lambda: sh(f"{ask} get user-17") == "hello\n")
    for number in range(12):
        sh(f"{ask} put key-{number} {number}")
    sh("helm upgrade metasrv deploy/helm/metasrv -n metasrv --reuse-values --set settings.region-lease=6s")
    sh("kubectl -n pairs rollout restart statefulset/pairs; kubectl -n pairs rollout status statefulset/pairs")
    settle("metasrv")
    assert "6s" in sh("kubectl -n metasrv exec metasrv-0 -- metasrv config show --config /etc/metasrv/metasrv.toml | grep region-lease")
    return {"lost_puts": sum(sh(f"{ask} get key-{number}") != f"{number}\n" for number in range(12))}


CASES = {
    "dev": (dev, {}),
    "uncached": (uncached, {"DNS_CACHE": "0"}),
    "tls": (tls, {"FAMILIES": "6"}),
    "production": (production, {"NODES": "3", "FAMILIES": "4 6"}),
    "one-node": (surplus_pods, {"NODES": "1"}),
    "two-nodes": (surplus_pods, {"NODES": "2"}),
    "embed": (embed, {}),
    "sidecar": (feeds, {}),
    "switch": (switch, {}),
    "bucket": (lambda: bucket(RUN), {"NODES": "3"}),
}


def main(target: str, *names: str) -> None:
    if "CLUSTER_PART" in os.environ:
        # The manual's commands write keys into the working directory.
        workstation = RUN / "workstation"
        workstation.mkdir()
        for name in ("deploy", "docs", "examples", "tests"):
            (workstation / name).symlink_to(Path(name).resolve())
        os.chdir(workstation)
        (RUN / "figures.json").write_text(json.dumps(CASES[names[0]][0]()))
        return
    if not set(names) <= CASES.keys():
        sys.exit(f"error: the cases are {', '.join(CASES)}")
    figures = {}
    for name in names or CASES:
        print(name, *(f"{key}={value!r}" for key, value in CASES[name][1].items()), flush=True)
        if subprocess.run(["tests/kubernetes/cluster.sh", RUN.parent, sys.argv[0], target, name], env=os.environ | CASES[name][1]).returncode:
            sys.exit(f"error: {name} failed. The logs of the cluster and its pods are in {RUN}")
        for figure, value in json.loads((RUN / "figures.json").read_text()).items():
            figures[figure] = figures.get(figure, 0) + value
    for figure, value in figures.items():
        print(f"figure kubernetes_{figure} {value} {figure.rsplit('_', 1)[1]}")
        if figure in WANTED:
            print(f"  wanted: at most {WANTED[figure]}; {'met' if value <= WANTED[figure] else 'NOT MET'}")
    file = Path(target, "figures/kubernetes.json")
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps({f"kubernetes_{figure}": value for figure, value in figures.items()}, indent=2) + "\n")
    sys.exit(figures.get("lost_puts", 0) > 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
