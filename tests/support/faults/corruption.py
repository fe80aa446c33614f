"""Corrupts one member of a cluster and observes the effects as a client would.

tests/cluster uses it to flip bytes in a running member's database. It then checks that the alarm is
raised, that the corrupt member refuses requests while the others keep serving, and that the member
is repaired.
"""

import contextlib
import os
import random
import re
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import grpc

from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as rpcpb
from tests.support.faults.flipped_bits import database_path
from tests.support.files.live_database import wait_flushed
from tests.support.servers.cluster import Cluster
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

NEEDLE = b"needle-in-the-map-"
KEYS = 200
ALARM_SECONDS_MAX = 60.0
REPAIR_SECONDS_MAX = 60.0
POLL_SECONDS = 0.01
REFUSAL = "etcdserver: corrupt cluster"


def load(node: Node, keys: int = KEYS) -> None:
    """Writes values that are easy to find in the database file."""
    with Client(node.endpoint, timeout=60) as client:
        for at in range(0, keys, 50):
            items = [(b"key/%d" % n, NEEDLE + b"%06d" % n + b"x" * 500) for n in range(at, at + 50)]
            client.put_batch(items)


def database_file(node: Node) -> Path:
    """Returns the path of the current generation's database."""
    return database_path(node.data_dir / "member" / "state")


@contextlib.contextmanager
def held(node: Node) -> Iterator[None]:
    """Delays a member's repair by preventing it from writing its quarantine file.

    If the member finds corruption during the block, it only refuses requests.
    """
    obstacle = database_file(node).parents[1] / "QUARANTINE.part"
    obstacle.mkdir()
    try:
        yield
    finally:
        obstacle.rmdir()


def flip(node: Node, seed: int, keys: int = KEYS) -> int:
    """Changes a byte of one value, once it has been flushed. Returns the key's number."""
    wait_flushed(node)
    number = random.Random(seed).randrange(keys)
    flip_value(database_file(node), number)
    return number


def flip_value(path: Path, number: int) -> None:
    """Changes a byte in every copy of a key's value.

    LMDB leaves old copies in free pages, and a change to one of those is no corruption.
    """
    needle = NEEDLE + b"%06d" % number
    with path.open("r+b") as file:
        data = file.read()
        offsets = [found.end() + 50 for found in re.finditer(needle, data)]
        assert offsets
        for offset in offsets:
            file.seek(offset)
            file.write(bytes((data[offset] ^ 0x20,)))
        file.flush()
        os.fsync(file.fileno())


def call(node: Node, path: str, request: rpcpb.PutRequest | rpcpb.RangeRequest) -> bytes:
    with grpc.insecure_channel(f"127.0.0.1:{node.port}") as channel:
        raw = channel.unary_unary(path)(request.SerializeToString(), timeout=5)
    assert isinstance(raw, bytes)
    return raw


def refusal(node: Node, write: bool) -> str:
    """Sends a put or a read. Returns the error text, or an empty string on success."""
    try:
        if write:
            call(node, "/etcdserverpb.KV/Put", rpcpb.PutRequest(key=b"probe", value=b"1"))
        else:
            call(node, "/etcdserverpb.KV/Range", rpcpb.RangeRequest(key=b"probe"))
    except grpc.RpcError as error:
        return str(error.details())
    return ""


def disarm(node: Node) -> None:
    """Clears all active alarms, as `etcdctl alarm disarm` does."""
    with grpc.insecure_channel(f"127.0.0.1:{node.port}") as channel:
        alarm = channel.unary_unary("/etcdserverpb.Maintenance/Alarm")
        raw = alarm(rpcpb.AlarmRequest().SerializeToString(), timeout=20)
        for active in rpcpb.AlarmResponse.FromString(raw).alarms:
            body = rpcpb.AlarmRequest(
                action=rpcpb.AlarmRequest.DEACTIVATE,
                memberID=active.memberID,
                alarm=active.alarm,
            )
            alarm(body.SerializeToString(), timeout=20)


class Watcher(threading.Thread):
    """A thread that polls one member for the duration of a `with` block."""

    def __init__(self, node: Node) -> None:
        super().__init__(daemon=True)
        self.node = node
        self.stopping = threading.Event()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopping.set()
        self.join()


class Reader(Watcher):
    """Polls a key with serializable reads and records each change in the result."""

    def __init__(self, node: Node, key: bytes) -> None:
        super().__init__(node)
        self.request = rpcpb.RangeRequest(key=key, serializable=True)
        self.seen: list[bytes | str] = []

    def run(self) -> None:
        while not self.stopping.is_set():
            result: bytes | str
            try:
                raw = call(self.node, "/etcdserverpb.KV/Range", self.request)
                kvs = rpcpb.RangeResponse.FromString(raw).kvs
                result = kvs[0].value if kvs else b""
            except grpc.RpcError as error:
                result = str(error.details())
            if not self.seen or self.seen[-1] != result:
                self.seen.append(result)


def page(node: Node, path: str) -> str:
    """Returns the status and body of an HTTP page, or an empty string without a response."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{node.port}{path}", timeout=5) as answer:
            return f"{answer.status} {answer.read().decode()}"
    except urllib.error.HTTPError as error:
        return f"{error.code} {error.read().decode()}"
    except OSError:
        return ""


class Pages(Watcher):
    """Polls the health pages of one member and collects the distinct responses."""

    def __init__(self, node: Node) -> None:
        super().__init__(node)
        self.seen: set[str] = set()

    def run(self) -> None:
        while not self.stopping.wait(0.05):
            self.seen |= {page(self.node, path) for path in ("/health", "/readyz")}


class Probe(Watcher):
    """Repeatedly sends a put and a linearizable read through one member."""

    def __init__(self, node: Node) -> None:
        super().__init__(node)
        self.served = 0
        self.refused: list[str] = []
        self.longest = 0.0

    def run(self) -> None:
        last = time.monotonic()
        while not self.stopping.is_set():
            result = refusal(self.node, write=True) or refusal(self.node, write=False)
            now = time.monotonic()
            if result:
                self.refused.append(result)
                continue
            self.served += 1
            self.longest = max(self.longest, now - last)
            last = now
            self.stopping.wait(0.005)
        self.longest = max(self.longest, time.monotonic() - last)


@dataclass
class RepairTimes:
    """Seconds from the corruption to the alarm and to the repair, as seen by another member."""

    alarm: float
    repaired: float
    refused: list[str]
    """The distinct errors that the corrupt member returned in the meantime."""

    def __str__(self) -> str:
        return (
            f"alarm after {self.alarm:.2f} s, repaired after {self.repaired:.2f} s, "
            f"errors from the corrupt member: {self.refused}"
        )


def member_id(cluster: Cluster, node: Node) -> int:
    return cluster.status(node).header.member_id


def alarmed(status: rpcpb.StatusResponse) -> set[int]:
    """Returns the ids of the members that have a CORRUPT alarm in this status."""
    text = " ".join(status.errors)
    return {int(number) for number in re.findall(r"memberID:(\d+)\s+alarm:CORRUPT", text)}


def follow(cluster: Cluster, corrupt: Node, ident: int, began: float) -> RepairTimes:
    """Waits for the alarm and the repair of the corrupt member, whose id is `ident`."""
    witness = next(node for node in cluster.nodes if node is not corrupt)
    refused: set[str] = set()
    stop = threading.Event()

    def probe() -> None:
        while not stop.is_set():
            for write in (True, False):
                result = refusal(corrupt, write)
                if result:
                    refused.add(result)
            stop.wait(POLL_SECONDS)

    prober = threading.Thread(target=probe, daemon=True)
    prober.start()
    try:
        while ident not in alarmed(cluster.status(witness)):
            assert time.monotonic() - began < ALARM_SECONDS_MAX, "no alarm was raised"
            time.sleep(POLL_SECONDS)
        alarm = time.monotonic() - began
        while True:
            with contextlib.suppress(grpc.RpcError):
                result = [cluster.status(node) for node in (witness, corrupt)]
                if not any(status.errors for status in result) and not refusal(corrupt, write=True):
                    break
            assert time.monotonic() - began < alarm + REPAIR_SECONDS_MAX, "not repaired"
            time.sleep(POLL_SECONDS)
    finally:
        stop.set()
        prober.join()
    return RepairTimes(alarm, time.monotonic() - began, sorted(refused))


def crash_applier(node: Node, *signals: int) -> None:
    """Ends the applier with each signal in turn, and waits for its successor."""
    for number in signals:
        pid = node.process_ids()["applier"]
        os.kill(pid, number)
        wait_until(lambda pid=pid: node.process_ids().get("applier", pid) != pid)
