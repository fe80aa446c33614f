"""The requests whose cost is counted. A workload is a number of steps, each on the next member."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import NamedTuple

from bench.instructions.clients import GrpcConnection, NativeConnection, connect
from bench.instructions.scheduler import Scheduler
from kvnode.base.codes import Kind
from kvnode.client import messages
from kvnode.proto import rpc_pb2
from tests.support.servers.cluster import Cluster

MEMBERS = 3
KEYS = 5000
VALUE = b"v" * 256
PODS, CONFIG, POPULAR = b"/registry/pods/", b"/registry/config/", b"/popular/"
"""On each member, the first prefix has one watch, the second none, and the third WATCHES."""
LARGE, LARGE_VALUE = b"/large/", b"w" * 5000
WATCHES = 100
BATCH_PUTS = 100
INGESTED_KEYS = 500
INGEST_STEPS = 16
"""These span the longest interval between two folds of the key counts. With fewer, a build's total
would vary by 8%, depending on whether a fold happens to be among them."""
PAGE_KEYS = 500
STEP_SECONDS = 0.005


class Driver:
    """Connects to all members, makes the first the leader, fills the store and starts watches."""

    def __init__(self, scheduler: Scheduler, cluster: Cluster) -> None:
        self._scheduler = scheduler
        self._random = random.Random(1)
        tls = cluster.credentials.context()
        self._grpc = [GrpcConnection(connect(node.port, tls)) for node in cluster.nodes]
        self._native = [NativeConnection(connect(node.zmq_port)) for node in cluster.nodes]
        scheduler.connections.extend([*self._grpc, *self._native])
        self._wait_responses()
        self._move_leader()
        self._keys = self._new_keys(PODS, KEYS)
        for start in range(0, KEYS, INGESTED_KEYS):
            self._send_txns(0, self._keys[start : start + INGESTED_KEYS])
            self._wait_responses()
        self._send_txns(0, self._new_keys(LARGE, PAGE_KEYS), LARGE_VALUE)
        self._wait_responses()
        self._keys.sort()
        watches = [_watch_request(PODS), *[_watch_request(POPULAR)] * WATCHES]
        self._streams = [grpc.call("Watch/Watch", *watches, unary=False) for grpc in self._grpc]
        self._expected_events = 0  # on each stream
        self._wait_responses()

    def run(self, workload: Workload) -> None:
        """Returns when all responses and events have arrived. Errors: those of the scheduler."""
        for step in range(workload.steps):
            workload.step(self, step % MEMBERS)
            self._wait_responses()
            self._scheduler.advance(STEP_SECONDS)
        self._scheduler.wait_until(self._has_all_events, "an event")

    def put(self, member: int) -> None:
        key = self._random.choice(self._keys)
        self._grpc[member].call("KV/Put", messages.put_request(key, VALUE))
        self._expected_events += 1

    def read(self, member: int) -> None:
        self._grpc[member].call("KV/Range", messages.range_request(self._random.choice(self._keys)))

    def native_put(self, member: int) -> None:
        self._native[member].call(Kind.PUT, messages.put_request(CONFIG, VALUE))

    def native_read(self, member: int) -> None:
        request = messages.range_request(self._random.choice(self._keys), serializable=True)
        self._native[member].call(Kind.RANGE, request)

    def put_many(self, member: int) -> None:
        for _ in range(BATCH_PUTS):
            self.put(member)

    def swap(self, member: int) -> None:
        """Sends a compare-and-swap that succeeds, and would otherwise read the key."""
        key = self._random.choice(self._keys)
        txn = messages.txn_request(
            compare=[messages.compare(key, "mod", ">", 0)],
            success=[messages.op_put(messages.put_request(key, VALUE))],
            failure=[messages.op_range(messages.range_request(key))],
        )
        self._grpc[member].call("KV/Txn", txn)
        self._expected_events += 1

    def swap_many(self, member: int) -> None:
        for _ in range(BATCH_PUTS):
            self.swap(member)

    def fan_out(self, member: int) -> None:
        self._grpc[member].call("KV/Put", messages.put_request(POPULAR, VALUE))
        self._expected_events += WATCHES

    def list_page(self, member: int) -> None:
        start = self._random.choice(self._keys[:-PAGE_KEYS])
        _, end = messages.prefix_range(PODS)
        self._grpc[member].call("KV/Range", messages.range_request(start, end, limit=PAGE_KEYS))

    def list_large(self, member: int) -> None:
        self._grpc[member].call("KV/Range", messages.range_request(*messages.prefix_range(LARGE)))

    def ingest(self, member: int) -> None:
        self._send_txns(member, self._new_keys(CONFIG, INGESTED_KEYS))

    def idle(self, _member: int) -> None:
        self._scheduler.advance(1 - STEP_SECONDS)

    def _send_txns(self, member: int, keys: Sequence[bytes], value: bytes = VALUE) -> None:
        puts = [messages.op_put(messages.put_request(key, value)) for key in keys]
        for start in range(0, len(puts), BATCH_PUTS):
            txn = messages.txn_request(success=puts[start : start + BATCH_PUTS])
            self._native[member].call(Kind.TXN, txn)

    def _new_keys(self, prefix: bytes, count: int) -> list[bytes]:
        rng = self._random
        return [
            b"%sns-%03d/web-%016x" % (prefix, rng.randrange(1000), rng.getrandbits(64))
            for _ in range(count)
        ]

    def _move_leader(self) -> None:
        answers = [grpc.call("Maintenance/Status", b"") for grpc in self._grpc]
        self._wait_responses()
        statuses = [rpc_pb2.StatusResponse.FromString(answer.messages[0]) for answer in answers]
        ids = [status.header.member_id for status in statuses]
        request = rpc_pb2.MoveLeaderRequest(targetID=ids[0]).SerializeToString()
        self._grpc[ids.index(statuses[0].leader)].call("Maintenance/MoveLeader", request)
        self._scheduler.advance(0.5)

    def _wait_responses(self) -> None:
        connections = self._scheduler.connections
        self._scheduler.wait_until(
            lambda: not any(connection.in_flight for connection in connections), "a response"
        )

    def _has_all_events(self) -> bool:
        return all(stream.data.count(VALUE) == self._expected_events for stream in self._streams)


def _watch_request(prefix: bytes) -> bytes:
    key, end = messages.prefix_range(prefix)
    return rpc_pb2.WatchRequest(create_request={"key": key, "range_end": end}).SerializeToString()


class Workload(NamedTuple):
    unit: str
    """What the counts are divided by."""
    step: Callable[[Driver, int], None]
    steps: int
    units_per_step: int = 1


WORKLOADS = {
    "put": Workload("a single put", Driver.put, 30),
    "read": Workload("a single linearizable read", Driver.read, 30),
    "puts": Workload(f"one of {BATCH_PUTS} concurrent puts", Driver.put_many, 6, BATCH_PUTS),
    "swap": Workload("one of a client's first compare-and-swaps", Driver.swap, 30),
    "swaps": Workload(f"one of {BATCH_PUTS} concurrent ones", Driver.swap_many, 6, BATCH_PUTS),
    "fanout": Workload("a watch event", Driver.fan_out, 6, MEMBERS * WATCHES),
    "list": Workload(f"a page of {PAGE_KEYS} keys", Driver.list_page, 6),
    "list_large": Workload("a listed key with a value of 5 kB", Driver.list_large, 3, PAGE_KEYS),
    "ingest": Workload("a key of a batch over ZeroMQ", Driver.ingest, INGEST_STEPS, INGESTED_KEYS),
    "native_put": Workload("a single put over ZeroMQ", Driver.native_put, 30),
    "native_read": Workload("a single serializable read over ZeroMQ", Driver.native_read, 30),
    "idle": Workload("an idle second", Driver.idle, 1),
}
