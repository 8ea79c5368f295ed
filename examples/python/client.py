"""Puts or gets a pair, wherever the routes say that its region is."""

import argparse
import itertools
import sys
import threading
import time
from collections.abc import Callable
from typing import TypeVar

import grpc
from metasrv.v1.key_value_pb2 import GetRequest, PutRequest
from metasrv.v1.key_value_pb2_grpc import KeyValueStub
from metasrv.v1.routes_pb2 import Route, WatchRoutesRequest
from metasrv.v1.routes_pb2_grpc import RoutesStub

T = TypeVar("T")
PASSING = (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


class Routes:
    """Who leads each region, kept current from any replica."""

    def __init__(self, replicas: list[str]) -> None:
        self.routes: dict[int, Route] = {}
        self.resume = WatchRoutesRequest()
        threading.Thread(target=self.follow, args=[replicas], daemon=True).start()

    def follow(self, replicas: list[str]) -> None:
        for replica in itertools.cycle(replicas):
            try:
                with grpc.insecure_channel(replica) as channel:
                    self.watch(RoutesStub(channel))
            except grpc.RpcError:
                time.sleep(0.1)

    def watch(self, stub: RoutesStub) -> None:
        snapshot: dict[int, Route] = {}
        # The deadline gets us away from a replica that hangs. Resuming costs one message.
        for message in stub.Watch(self.resume, timeout=5):
            routes = snapshot if message.snapshot else self.routes
            routes.update((route.region_id, route) for route in message.changed)
            for region_id in message.dropped_region_ids:
                routes.pop(region_id, None)
            if message.complete or not message.snapshot:
                self.routes, snapshot = routes, {}
                self.resume = WatchRoutesRequest(after_revision=message.revision, installation=message.installation)

    def ask(self, region_id: int, call: Callable[[KeyValueStub], T], seconds: float = 20) -> T:
        """Repeats an idempotent call until the region's leader takes it."""
        deadline, why = time.monotonic() + seconds, "no route is known"
        while time.monotonic() < deadline:
            if route := self.routes.get(region_id):
                try:
                    with grpc.insecure_channel(route.node_addr) as channel:
                        return call(KeyValueStub(channel))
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
    routes, pair = Routes(arguments.metasrv.split(",")), {"region_id": arguments.region, "key": arguments.key}
    try:
        if arguments.value is None:
            print(routes.ask(arguments.region, lambda node: node.Get(GetRequest(**pair), timeout=2)).value.decode())
        else:
            routes.ask(arguments.region, lambda node: node.Put(PutRequest(**pair, value=arguments.value), timeout=2))
    except TimeoutError as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
