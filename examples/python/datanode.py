"""A datanode without the SDK: regions of pairs in a directory that all datanodes share."""

import argparse
import contextlib
import itertools
import logging
import queue
import re
import secrets
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import grpc
from cluster import choose_cluster, is_successor, matches
from greptime.v1.meta import heartbeat_pb2 as meta
from greptime.v1.meta.heartbeat_pb2_grpc import HeartbeatStub
from metasrv.v1 import instruction_pb2, key_value_pb2, key_value_pb2_grpc
from storage import FencedError, Log, Owner, storage_id

STALE_INCARNATION, SUPERSEDED = 100, 101


def now_ms() -> int:
    """Unlike time.monotonic(), this clock goes on while the machine sleeps."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


@dataclass
class Region:
    epoch: int
    candidate: bool
    log: Log
    lease_ends_ms: float = 0


class Regions(key_value_pb2_grpc.KeyValueServicer):
    """The open regions. One lock covers writes and instructions, so no write is under way when a region stops."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.storage_id = storage_id(directory)
        self.nonce = secrets.randbits(62) + 1
        self.lock = threading.Lock()
        self.open: dict[int, Region] = {}
        self.stopped: dict[int, int] = {}  # Up to this epoch a region is never written to again.
        self.joined = (0, 0)  # The installation and lineage of the leader that has accepted this datanode.

    def check_request(self, context: grpc.ServicerContext) -> None:
        """Another installation may have had this address before, and the same region ids."""
        installation, lineage = self.joined
        for value in (value for name, value in context.invocation_metadata() if name == "metasrv-installation"):
            if not (named := re.fullmatch("([0-9a-fA-F]{16})(?:-([0-9a-fA-F]{16}))?", str(value))):
                context.abort(grpc.StatusCode.INVALID_ARGUMENT, "metasrv-installation: must be INSTALLATION[-LINEAGE]")
                return
            lineages = {lineage, int(named[2] or "0", 16)} - {0}  # 0 means unknown.
            if not installation or int(named[1], 16) != installation or len(lineages) > 1:
                context.set_trailing_metadata((("metasrv-misdirected", "1"),))
                context.abort(grpc.StatusCode.FAILED_PRECONDITION, "this datanode belongs to another cluster")

    @contextlib.contextmanager
    def leading(self, region_id: int, context: grpc.ServicerContext) -> Iterator[tuple[Log, Owner]]:
        """Checks the lease. The log then checks the owner, because a lease cannot stop a paused thread."""
        self.check_request(context)
        with self.lock:
            region = self.open.get(region_id)
            if region and now_ms() < region.lease_ends_ms and region.epoch > self.stopped.get(region_id, 0):
                with contextlib.suppress(FencedError):
                    yield region.log, Owner(region.epoch, self.nonce)
                    return
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"region {region_id} is not writable on this datanode")

    def Put(self, request: key_value_pb2.PutRequest, context: grpc.ServicerContext) -> key_value_pb2.PutResponse:
        with self.leading(request.region_id, context) as (log, owner):
            log.put(owner, request.key, request.value)
        return key_value_pb2.PutResponse()

    def Get(self, request: key_value_pb2.GetRequest, context: grpc.ServicerContext) -> key_value_pb2.GetResponse:
        with self.leading(request.region_id, context) as (log, owner):
            return key_value_pb2.GetResponse(value=log.get(owner, request.key))

    def report(self) -> list[meta.RegionStat]:
        def stat(region_id: int, region: Region) -> meta.RegionStat:
            stopped = region.epoch <= self.stopped.get(region_id, 0)
            role = meta.Follower if region.candidate else meta.DowngradingLeader if stopped else meta.Leader
            return meta.RegionStat(region_id=region_id, epoch=region.epoch, candidate=region.candidate, role=role)

        with self.lock:
            return [stat(*item) for item in self.open.items()]

    def renew(self, lease: meta.RegionLease) -> None:
        """A lease counts from the sending of its heartbeat, less 1 % for the drift of clocks."""
        with self.lock:
            for granted in lease.regions:
                region = self.open.get(granted.region_id)
                if region and region.epoch == granted.epoch and not region.candidate:
                    region.lease_ends_ms = lease.duration_since_epoch + lease.lease_ms * 0.99
            for region_id in lease.closeable_region_ids:
                self.open.pop(region_id, None)

    def execute(self, action: str, target: instruction_pb2.RegionTarget) -> instruction_pb2.RegionOutcome:
        """One instruction for one region. It may come twice, or late."""
        region_id, epoch = target.region_id, target.epoch
        outcome = instruction_pb2.RegionOutcome(region_id=region_id, epoch=epoch)
        with self.lock:
            held = self.open.get(region_id)
            if held and held.epoch > epoch:
                outcome.epoch, outcome.error = held.epoch, "it is open under a newer epoch"
            elif action in ("open_regions", "upgrade_regions"):
                log = held.log if held else Log(self.directory, region_id)
                try:
                    if target.candidate:
                        log.catch_up()
                    else:
                        log.lead(Owner(epoch, self.nonce))
                    self.open[region_id] = Region(epoch, target.candidate, log)
                except FencedError as error:
                    outcome.storage_epoch, outcome.error = error.epoch, str(error)
                except OSError as error:
                    outcome.error = str(error)
            elif action == "downgrade_regions":
                self.stopped[region_id] = max(epoch, self.stopped.get(region_id, 0))
            elif action == "close_regions":
                self.open.pop(region_id, None)
            elif action not in ("flush_regions", "catch_up_regions"):  # Puts are durable, and an upgrade reads the rest.
                outcome.error = f"{action} is not supported"
        return outcome


class Heartbeats:
    """One stream after another to whoever leads."""

    def __init__(self, node_id: int, addr: str, regions: Regions) -> None:
        self.regions = regions
        self.interval = 0.1  # Until the leader names its own. A longer one than that would make this datanode suspect.
        self.identity = meta.HeartbeatRequest(
            header={"protocol_version": 1, "member_id": node_id},
            peer={"id": node_id, "addr": addr},
            node_epoch=time.time_ns() // 1_000_000,
            incarnation_nonce=regions.nonce,
            storage={"id": regions.storage_id},
        )

    def run(self, replicas: list[str]) -> None:
        ours = self.identity.header
        for replica in itertools.cycle(replicas):
            try:
                if not ours.installation:
                    ours.installation, ours.lineage = choose_cluster(replicas)
                with grpc.insecure_channel(replica) as channel:
                    question = meta.AskLeaderRequest(header=ours, wait_ms=800)
                    answer = HeartbeatStub(channel).AskLeader(question, timeout=1)
                own, theirs = (ours.installation, ours.lineage), (answer.header.installation, answer.header.lineage)
                if not matches(own, theirs) and is_successor(theirs, own, replicas):
                    ours.lineage = theirs[1]
                if answer.leader.addr:
                    self.stream(answer.leader.addr)
            except (grpc.RpcError, ConnectionError, queue.Full) as error:
                logging.warning("no heartbeat stream: %s", error.details() if isinstance(error, grpc.Call) else error)
            time.sleep(0.2)

    def stream(self, leader: str) -> None:
        replies: queue.Queue[meta.MailboxMessage] = queue.Queue(1024)
        # Without pings, a leader that hangs would be waited for for ever.
        pings = [("grpc.keepalive_time_ms", 1000), ("grpc.keepalive_timeout_ms", 1500), ("grpc.http2.ping_timeout_ms", 1500)]
        with grpc.insecure_channel(leader, pings) as channel:
            for response in HeartbeatStub(channel).Heartbeat(self.requests(replies)):
                self.check(response)
                self.interval = response.heartbeat_config.heartbeat_interval_ms / 1000 or self.interval
                self.regions.renew(response.region_lease)
                instruction = response.mailbox_message.instruction
                action = instruction.WhichOneof("action")
                if action and instruction.incarnation_nonce in (0, self.regions.nonce):
                    outcomes = [self.regions.execute(action, target) for target in getattr(instruction, action).regions]
                    reply = meta.MailboxMessage(id=response.mailbox_message.id, instruction_reply={"outcomes": outcomes})
                    replies.put_nowait(reply)

    def requests(self, replies: "queue.Queue[meta.MailboxMessage]") -> Iterator[meta.HeartbeatRequest]:
        def signed(request: meta.HeartbeatRequest) -> meta.HeartbeatRequest:
            request.MergeFrom(self.identity)
            return request

        while True:
            yield signed(meta.HeartbeatRequest(duration_since_epoch=now_ms(), region_stats=self.regions.report()))
            with contextlib.suppress(queue.Empty):
                yield signed(meta.HeartbeatRequest(mailbox_message=replies.get(timeout=self.interval)))

    def check(self, response: meta.HeartbeatResponse) -> None:
        """Listens only to the newest leader of its own cluster."""
        theirs, ours = response.header, self.identity.header
        if theirs.error.code in (STALE_INCARNATION, SUPERSEDED):
            sys.exit(f"error: {theirs.error.err_msg}")
        is_own = matches((ours.installation, ours.lineage), (theirs.installation, theirs.lineage))
        if theirs.error.code or theirs.term < ours.term or not is_own:
            raise ConnectionError(theirs.error.err_msg or "the response came from a deposed leader or another cluster")
        # Only the first response of a stream has the lineage.
        ours.term, ours.lineage = theirs.term, theirs.lineage or ours.lineage
        self.regions.joined = ours.installation, ours.lineage


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("id", type=int)
    parser.add_argument("addr", help="HOST:PORT to listen on")
    parser.add_argument("metasrv", help="addresses of metasrv replicas, separated by commas")
    parser.add_argument("directory", type=Path, help="directory that all datanodes share")
    arguments = parser.parse_args()
    try:
        regions = Regions(arguments.directory)
    except OSError as error:
        sys.exit(f"error: {error}")
    server = grpc.server(ThreadPoolExecutor(4), maximum_concurrent_rpcs=256)
    key_value_pb2_grpc.add_KeyValueServicer_to_server(regions, server)
    server.add_insecure_port(arguments.addr)
    server.start()
    Heartbeats(arguments.id, arguments.addr, regions).run(arguments.metasrv.split(","))


if __name__ == "__main__":
    main()
