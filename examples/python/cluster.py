"""Decides which cluster a process belongs to. An address may lead to another installation, or to a restored copy."""

import time
from concurrent.futures import ThreadPoolExecutor

import grpc
from greptime.v1.meta.heartbeat_pb2 import AskLeaderRequest
from greptime.v1.meta.heartbeat_pb2_grpc import HeartbeatStub

Cluster = tuple[int, int]  # The installation and the lineage.


def identify(replica: str) -> Cluster:
    """Returns the replica's installation and lineage, or zeros if it does not name them."""
    request = AskLeaderRequest(header={"protocol_version": 1, "role": "FRONTEND"}, wait_ms=1)
    try:
        with grpc.insecure_channel(replica) as channel:
            header = HeartbeatStub(channel).AskLeader(request, timeout=2).header
    except grpc.RpcError:
        return 0, 0
    return header.installation, header.lineage


def identify_all(replicas: list[str]) -> dict[str, Cluster]:
    with ThreadPoolExecutor(len(replicas)) as pool:
        return {replica: its for replica, its in zip(replicas, pool.map(identify, replicas), strict=True) if its[0]}


def matches(one: Cluster, other: Cluster) -> bool:
    """A lineage of 0 is unknown, and matches any."""
    return one[0] == other[0] and (one[1] == other[1] or 0 in (one[1], other[1]))


def choose_cluster(replicas: list[str], seconds: float = 20) -> Cluster:
    """Returns the cluster on which all responding replicas agree. The first response may be from another cluster."""
    deadline = time.monotonic() + seconds
    while not (answers := identify_all(replicas)):
        if time.monotonic() > deadline:
            raise ConnectionError("no replica responds")
        time.sleep(0.1)
    chosen = max(answers.values())
    if not all(matches(chosen, its) for its in answers.values()):
        each = ", ".join(f"{replica} belongs to {its[0]:016x}-{its[1]:016x}" for replica, its in answers.items())
        raise ConnectionError(f"the replicas belong to several clusters: {each}. Remove the wrong addresses")
    return chosen


def is_successor(other: Cluster, own: Cluster, replicas: list[str]) -> bool:
    """Returns whether the own cluster is gone, and most addresses lead to `other`, which is a copy of it."""
    if other[0] != own[0]:
        return False
    answers = list(identify_all(replicas).values())
    return not any(matches(own, its) for its in answers) and answers.count(other) * 2 > len(replicas)
