#!/usr/bin/env python3
"""Enforces NetworkPolicies on one machine of cluster.sh, as a network plugin would: they become iptables rules for forwarded packets.

It knows selectors and ports, but not ipBlock or endPort. Like real plugins, it learns of a new pod a moment after its start.
"""
import json
import os
import subprocess
import threading
import time

KINDS = {"pods": "/api/v1", "namespaces": "/api/v1", "networkpolicies": "/apis/networking.k8s.io/v1"}
known: dict[str, dict[str, dict]] = {kind: {} for kind in KINDS}
lock, changed = threading.Lock(), threading.Event()


def watch(kind: str) -> None:
    command = ["kubectl", "get", "--raw", f"{KINDS[kind]}/{kind}?watch=1&resourceVersion=0&timeoutSeconds=86400"]
    for line in subprocess.Popen(command, stdout=subprocess.PIPE).stdout:
        event = json.loads(line)
        uid = event["object"]["metadata"]["uid"]
        with lock:
            known[kind][uid] = event["object"]
            if event["type"] == "DELETED":
                del known[kind][uid]
        changed.set()


def selects(selector: dict, thing: dict) -> bool:
    labels = thing["metadata"].get("labels", {})

    def holds(term: dict) -> bool:
        exists, within = term["key"] in labels, labels.get(term["key"]) in term.get("values", [])
        return {"In": within, "NotIn": not within, "Exists": exists, "DoesNotExist": not exists}[term["operator"]]

    return selector.get("matchLabels", {}).items() <= labels.items() and all(map(holds, selector.get("matchExpressions", [])))


def selected(peer: dict, policy: dict, family: str) -> dict[str, dict]:
    """The pods that a part of a policy means, by their addresses."""
    namespaces = [policy["metadata"]["namespace"]]
    if "namespaceSelector" in peer:
        namespaces = [it["metadata"]["name"] for it in known["namespaces"].values() if selects(peer["namespaceSelector"], it)]
    return {
        at["ip"]: pod
        for pod in known["pods"].values()
        if pod["metadata"]["namespace"] in namespaces and selects(peer.get("podSelector", {}), pod)
        for at in pod["status"].get("podIPs", [])
        if (":" in at["ip"]) == (family == "6")
    }


def ports(rule: dict, pod: dict) -> list[str]:
    named = {port.get("name"): port["containerPort"] for it in pod["spec"]["containers"] for port in it.get("ports", [])}
    return [f"-p {it['protocol']} --dport {named.get(it['port'], it['port'])}" for it in rule.get("ports", [])] or [""]


def rules(family: str) -> str:
    allowed, refused = [], []
    for chain, side, own, other in (("Ingress", "from", "-d", "-s"), ("Egress", "to", "-s", "-d")):
        allowed.append(f"-A FORWARD -m conntrack --ctstate NEW -j {chain}")
        for policy in (it for it in known["networkpolicies"].values() if chain in it["spec"]["policyTypes"]):
            for ip, pod in selected(policy["spec"], policy, family).items():
                refused.append(f"-A {chain} {own} {ip} -j DROP")
                for rule in policy["spec"].get(chain.lower(), []):
                    peers = [f"{other} {at}" for peer in rule[side] for at in selected(peer, policy, family)] if side in rule else [""]
                    allowed += [f"-A {chain} {own} {ip} {peer} {port} -j RETURN" for peer in peers for port in ports(rule, pod)]
    # Not in the table `filter`, where kube-proxy accepts packets first.
    return "\n".join(["*mangle", ":Ingress -", ":Egress -", *allowed, *refused, "COMMIT", ""])


def main() -> None:
    for kind in KINDS:
        threading.Thread(target=watch, args=[kind], daemon=True).start()
    applied = {}
    while changed.wait():
        time.sleep(0.05)
        changed.clear()
        for family in os.environ["FAMILIES"].split():
            with lock:
                text = rules(family)
            if text != applied.get(family):
                subprocess.run(["ip6tables-restore" if family == "6" else "iptables-restore", "--wait"], input=text, text=True, check=True)
                applied[family] = text


if __name__ == "__main__":
    main()
