"""Puts or gets a pair, wherever the routes say that its region is."""

import argparse
import contextlib
import itertools
import sys
import threading
import time
from collections.abc import Callable
from typing import TypeVar

import grpc
from cluster import choose_cluster, is_successor, matches
from metasrv.v1.key_value_pb2 import GetRequest, PutRequest
from metasrv.v1.key_value_pb2_grpc import KeyValueStub
from metasrv.v1.routes_pb2 import Route, WatchRoutesRequest
from metasrv.v1.routes_pb2_grpc import RoutesStub

T = TypeVar("T")
Metadata = tuple[tuple[str, str], ...]
PASSING = (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


class Routes:
    """Who leads each region, kept current from any replica."""

    def __init__(self, replicas: list[str]) -> None:
        self.known: tuple[dict[int, Route], Metadata] = {}, ()  # The routes, and the header that names their cluster.
        self.replicas, self.cluster = replicas, choose_cluster(replicas)
        self.resume = WatchRoutesRequest()
        self.confirmed_at = 0.0  # When etcd last confirmed the routes.
        threading.Thread(target=self.follow, daemon=True).start()

    def follow(self) -> None:
        for replica in itertools.cycle(self.replicas):
            with contextlib.suppress(grpc.RpcError), grpc.insecure_channel(replica) as channel:
                self.watch(RoutesStub(channel))
            time.sleep(0.1)

    def watch(self, stub: RoutesStub) -> None:
        snapshot: dict[int, Route] = {}
        began = time.monotonic()
        # The deadline gets us away from a replica that hangs. Resuming costs one message.
        for index, message in enumerate(stub.Watch(self.resume, timeout=5)):
            if not matches(self.cluster, sender := (message.installation, message.lineage)):
                if is_successor(sender, self.cluster, self.replicas):
                    self.cluster, self.resume = sender, WatchRoutesRequest()
                return
            listed_at = time.monotonic() - message.listed_ms_ago / 1000
            if index == 0 and not message.snapshot and listed_at >= self.confirmed_at:
                # etcd may have been rolled back before the replica listed it.
                self.resume = WatchRoutesRequest()
                return
            if message.complete and (message.snapshot or not (message.changed or message.dropped_region_ids)):
                self.confirmed_at = began + message.confirmed_after_ms / 1000
            routes = snapshot if message.snapshot else self.known[0]
            routes.update((route.region_id, route) for route in message.changed)
            for region_id in message.dropped_region_ids:
                routes.pop(region_id, None)
            if message.complete or not message.snapshot:
                identity = f"{message.installation:016x}-{message.lineage:016x}"
                self.known, snapshot = (routes, (("metasrv-installation", identity),)), {}
                self.resume = WatchRoutesRequest(
                    after_revision=message.revision, installation=message.installation, lineage=message.lineage
                )

    def ask(self, region_id: int, call: Callable[[KeyValueStub, Metadata], T], seconds: float = 20) -> T:
        """Repeats an idempotent call until the region's leader takes it."""
        deadline, why = time.monotonic() + seconds, "no route is known"
        while time.monotonic() < deadline:
            routes, metadata = self.known
            if route := routes.get(region_id):
                try:
                    with grpc.insecure_channel(route.node_addr) as channel:
                        return call(KeyValueStub(channel), metadata)
                except grpc.RpcError as error:
                    if error.code() not in PASSING:
                        raise
                    why = error.details()
            time.sleep(0.02)
        raise TimeoutError(f"{why}; see `metactl why region {region_id}`")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("metasrv", help="addresses of metasrv replicas, separated by commas")
    parser.add_argument("region", type=int)
    parser.add_argument("key", type=str.encode)
    parser.add_argument("value", type=str.encode, nargs="?")
    arguments = parser.parse_args()
    pair = {"region_id": arguments.region, "key": arguments.key}
    try:
        routes = Routes(arguments.metasrv.split(","))
        if arguments.value is None:
            get = GetRequest(**pair)
            found = routes.ask(arguments.region, lambda node, named: node.Get(get, timeout=2, metadata=named))
            print(found.value.decode())
        else:
            put = PutRequest(**pair, value=arguments.value)
            routes.ask(arguments.region, lambda node, named: node.Put(put, timeout=2, metadata=named))
    except (TimeoutError, ConnectionError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
