"""Records client operations against a cluster and checks that they are linearizable.

`Load` runs gRPC and native clients in threads, each with all endpoints. They put, get, delete and
compare-and-swap a few keys, and record requests, responses and times in a `History`. `Load.verdict`
counts the anomalies below. It also runs tests/peers/linearizer (porcupine with a model of etcd's
revisions) to find an order that explains every response. Callers: tests/cluster.

No other client may write during a recording, because the model accounts for every revision.

Invariants:
  1. A line is recorded when the response arrives. Its timestamps enclose the whole call.
  2. An unanswered write is retried only within its session (native), or if it was certainly never
     sent. Otherwise it is recorded as `open` and the client continues.
  3. Values are unique.

Anomalies:

    lost      an acknowledged write that is not in the store at its revision
    doubled   revisions that no write, acknowledged or open, accounts for
    events    watch events, on any member, that were missing, repeated or wrong
    stale     a linearizable read older than a response that arrived before the read started
"""

import itertools
import json
import random
import subprocess
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import AppliedError, RequestError, UnavailableError, UncertainError
from kvnode.client.client import Client
from kvnode.client.credentials import Credentials
from kvnode.client.messages import (
    compare,
    delete_range_request,
    op_put,
    op_range,
    put_request,
    range_request,
    txn_request,
)
from kvnode.client.results import decode
from kvnode.proto import rpc_pb2 as rpcpb
from tests.support.checkers.events import EventReader, wrong_events
from tests.support.clients.channel_pool import open_pool
from tests.support.clients.outcomes import start_all, wait_all
from tests.support.servers.etcd import find
from tests.support.waiting import wait_until

KEYS = 8
PAUSE = 0.004
GAPS_MAX = 1000
OUTAGE_NS = 3_000_000_000
CHECK_SECONDS = 120
NEVER_SENT = "failed to connect to all addresses"
OK, APPLIED, OPEN, NOT = "ok", "applied", "open", "not"
OPTIONS = (
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 300),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
)
METHODS = {
    Kind.PUT: ("Put", rpcpb.PutResponse),
    Kind.RANGE: ("Range", rpcpb.RangeResponse),
    Kind.DELETE_RANGE: ("DeleteRange", rpcpb.DeleteRangeResponse),
    Kind.TXN: ("Txn", rpcpb.TxnResponse),
}


def blank(op: str, client: int, key: str) -> dict[str, Any]:
    """Returns a history line with defaults in all other fields."""
    return {
        "op": op,
        "client": client,
        "key": key,
        "value": "",
        "expect": 0,
        "serializable": False,
        "revision": 0,
        "deleted": 0,
        "succeeded": False,
        "shown": False,
        "found": None,
    }


def shown(kvs: Any) -> dict[str, Any] | None:
    """Converts the single key-value of a response to its form in a history line."""
    return (
        {
            "value": kvs[0].value.decode(),
            "version": kvs[0].version,
            "created": kvs[0].create_revision,
            "modified": kvs[0].mod_revision,
        }
        if kvs
        else None
    )


class GrpcCaller:
    """Calls the etcd API and moves on to the next member after a failure."""

    shows_range = True

    def __init__(
        self,
        hosts: Sequence[str],
        first: int,
        timeout: float,
        tls: Credentials | None = None,
    ) -> None:
        self.channels = [open_pool(host, tls, OPTIONS) for host in hosts]
        self.at = first
        self.timeout = timeout

    def ask(self, kind: Kind, body: bytes, writes: bool) -> tuple[str, Any]:
        """Returns (outcome, response). Retries reads and unsent writes on the next member."""
        until = time.monotonic() + self.timeout
        name, answer = METHODS[kind]
        while True:
            channel = self.channels[self.at % len(self.channels)]
            left = until - time.monotonic()
            if left <= 0:
                return NOT, None
            try:
                call = channel.unary_unary(f"/etcdserverpb.KV/{name}")
                return OK, answer.FromString(call(body, timeout=min(left, self.timeout / 3)))
            except grpc.RpcError as error:
                self.at += 1
                if writes and NEVER_SENT not in (error.details() or ""):
                    return OPEN, None
                time.sleep(0.02)

    def close(self) -> None:
        for channel in self.channels:
            channel.close()


class NativeCaller:
    """Calls through kvnode's client, which handles failover. `options` are those of `Client`."""

    # A retried Txn that contains a range returns APPLIED, because range results are not kept.
    shows_range = False

    def __init__(
        self, endpoints: Sequence[str], first: int, timeout: float, **options: Any
    ) -> None:
        ordered = [*endpoints[first:], *endpoints[:first]]
        self.client = Client(ordered, timeout=timeout, name="recorder", **options)

    def ask(self, kind: Kind, body: bytes, writes: bool) -> tuple[str, Any]:
        """Returns (outcome, response)."""
        try:
            return OK, decode(kind, self.client.call(kind, body))
        except RequestError as error:
            assert error.code is Code.NO_SPACE, error
            return NOT, None
        except AppliedError, UncertainError:
            return OPEN, None
        except UnavailableError:
            return NOT, None

    def close(self) -> None:
        self.client.close()


@dataclass
class Verdict:
    """The result of checking a history.

    The first four counts must be 0. `order` is the linearizer's verdict.
    """

    lost: int = 0
    doubled: int = 0
    stale: int = 0
    events: int = 0
    operations: int = 0
    seen: int = 0
    acknowledged: int = 0
    open: int = 0
    order: str = "not checked: no Go"
    notes: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        return not (self.lost or self.doubled or self.stale or self.events) and (
            self.order == "linearizable" or self.order.startswith("not checked")
        )

    def __str__(self) -> str:
        return (
            f"{self.operations} operations, {self.acknowledged} writes acknowledged, "
            f"{self.open} open, {self.seen} events seen; lost {self.lost}, doubled {self.doubled}, "
            f"stale {self.stale}, wrong events {self.events}; order: {self.order}"
        )


class History:
    """The linearizer's input lines, in response order. Shared between threads."""

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.lines: list[dict[str, Any]] = []

    def stale(self) -> list[dict[str, Any]]:
        """Returns the linearizable reads that missed a revision reported before they started."""
        ended = sorted((o["return"], o["revision"]) for o in self.lines if o["result"] == OK)
        begun = sorted(
            (o for o in self.lines if o["op"] == "get" and not o["serializable"]),
            key=lambda o: o["call"],
        )
        found, newest, at = [], 0, 0
        for read in begun:
            while at < len(ended) and ended[at][0] < read["call"]:
                newest = max(newest, ended[at][1])
                at += 1
            if read["revision"] < newest:
                found.append(read)
        return found

    def writes(self, result: str) -> list[dict[str, Any]]:
        """Returns the operations that changed the store (OK) or may have changed it (OPEN)."""
        return [
            o
            for o in self.lines
            if o["result"] == result
            and o["op"] != "get"
            and (result == OPEN or o["op"] == "put" or o["deleted"] or o["succeeded"])
        ]

    def text(self) -> str:
        first = json.dumps({"op": "begin", "revision": self.revision})
        return "\n".join([first, *map(json.dumps, self.lines)]) + "\n"

    def judge(self, seconds: int = CHECK_SECONDS) -> dict[str, Any] | None:
        """Runs the linearizer and returns its result, or None if Go is not installed."""
        program = find("linearizer")
        if program is None:
            return None
        done = subprocess.run(
            [str(program), "-timeout", f"{seconds}s"],
            input=self.text(),
            text=True,
            capture_output=True,
            timeout=seconds + 60,
        )
        assert done.returncode == 0, done.stderr
        result: dict[str, Any] = json.loads(done.stdout)
        return result

    def outage(self, since: int, protocol: int | None = None) -> float:
        """Returns the longest gap between acknowledged writes, in seconds, just after `since` (ns).

        `protocol` 0 considers only gRPC clients, and 1 only native clients.
        """
        ends = sorted(o["return"] for o in self.writes(OK) if protocol in (None, o["client"] % 2))
        until = since + OUTAGE_NS
        gaps = [b - a for a, b in itertools.pairwise(ends) if b > since and a < until]
        return max(gaps) / 1e9 if gaps else float("inf")


class Recorder(threading.Thread):
    """A client thread that runs one operation at a time and records each."""

    def __init__(
        self, number: int, caller: GrpcCaller | NativeCaller, history: History, seed: int
    ) -> None:
        super().__init__(name=f"recorder-{number}", daemon=True)
        self.number = number
        self.caller = caller
        self.history = history
        self.rng = random.Random(f"{seed}-{number}")
        self.known: dict[str, int] = {}
        self.count = self.answered = 0
        self.ending = threading.Event()
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            while not self.ending.wait(PAUSE):
                self.step()
        except BaseException as error:
            self.error = error
        finally:
            self.caller.close()

    def step(self) -> None:
        rng = self.rng
        self.count += 1
        op = rng.choices(("put", "get", "cas", "delete"), (35, 40, 20, 5))[0]
        key = f"r/{rng.randrange(KEYS)}"
        note = blank(op, self.number, key)
        note["serializable"] = op == "get" and rng.random() < 0.2
        if op in ("put", "cas"):
            note["value"] = f"{self.number}.{self.count}"
        note["expect"] = self.known.get(key, 0)
        note["call"] = time.monotonic_ns()
        outcome, answer = self.caller.ask(*self.request(note), op != "get")
        note["return"] = time.monotonic_ns() if outcome == OK else 0
        if outcome == NOT or (outcome == OPEN and op == "get"):
            return
        note["result"] = outcome
        if outcome == OK:
            self.answered += 1
            self.understand(note, answer)
        self.history.lines.append(note)

    def request(self, note: dict[str, Any]) -> tuple[Kind, bytes]:
        op, key, value = note["op"], note["key"], note["value"]
        if op == "put":
            return Kind.PUT, put_request(key, value)
        if op == "delete":
            return Kind.DELETE_RANGE, delete_range_request(key)
        if op == "get":
            return Kind.RANGE, range_request(key, serializable=note["serializable"])
        otherwise = [op_range(range_request(key))] if self.caller.shows_range else []
        return Kind.TXN, txn_request(
            [compare(key, "mod", "=", note["expect"])], [op_put(put_request(key, value))], otherwise
        )

    def understand(self, note: dict[str, Any], answer: Any) -> None:
        op, key = note["op"], note["key"]
        note["revision"] = answer.header.revision
        if op == "delete":
            note["deleted"] = answer.deleted
            self.known[key] = 0
        elif op == "put":
            self.known[key] = answer.header.revision
        elif op == "get":
            self.show(note, answer.kvs)
        else:
            note["succeeded"] = answer.succeeded
            if answer.succeeded:
                self.known[key] = answer.header.revision
            elif answer.responses:
                self.show(note, answer.responses[0].response_range.kvs)
            else:
                self.known.pop(key, None)

    def show(self, note: dict[str, Any], kvs: Any) -> None:
        note["shown"], note["found"] = True, shown(kvs)
        self.known[note["key"]] = kvs[0].mod_revision if kvs else 0


class Load:
    """Runs `count` recorders per protocol and one event reader per member.

    `pinned` adds one gRPC client per member that never fails over. The gRPC clients use `tls`, and
    the native ones the `user` and `password` in `login`.
    """

    def __init__(
        self,
        hosts: Sequence[str],
        endpoints: Sequence[str],
        count: int = 2,
        seed: int = 1,
        timeout: float = 12,
        pinned: bool = False,
        tls: Credentials | None = None,
        **login: Any,
    ) -> None:
        self.endpoints = list(endpoints)
        self.login = login
        with Client(self.endpoints, timeout=30, **login) as client:
            found = client.range(b"r/", prefix=True)
        assert not found.kvs, "the history's keys must not exist yet"
        self.history = History(found.header.revision)
        self.timeout = timeout
        callers: list[GrpcCaller | NativeCaller] = []
        for number in range(count):
            callers.append(GrpcCaller(hosts, number % len(hosts), timeout, tls))
            callers.append(
                NativeCaller(self.endpoints, (number + 1) % len(hosts), timeout, **login)
            )
        self.pinned_from = len(callers)
        if pinned:
            callers += [GrpcCaller([host], 0, timeout, tls) for host in hosts]
        first = found.header.revision + 1
        self.event_readers = [EventReader(hosts, at, b"r/", first, tls) for at in range(len(hosts))]
        self.threads = [
            # gRPC clients have even numbers. See `outage`.
            Recorder(at if at < self.pinned_from else 2 * at, caller, self.history, seed)
            for at, caller in enumerate(callers)
        ]

    def start(self) -> Load:
        for thread in (*self.threads, *self.event_readers):
            thread.start()
        return self

    @property
    def answered(self) -> int:
        """The number of completed operations, not counting those of pinned clients."""
        return sum(thread.answered for thread in self.threads[: self.pinned_from])

    def wait(self, more: int = 150, seconds: float = 60) -> None:
        """Waits until `more` additional operations have completed."""
        goal = self.answered + more
        wait_until(
            lambda: self.raise_error() or self.answered >= goal, f"{more} responses", seconds
        )

    def raise_error(self) -> None:
        for thread in self.threads:
            if thread.error is not None:
                raise thread.error

    def finish(self) -> None:
        """Stops the clients after their current operation."""
        for thread in self.threads:
            thread.ending.set()
        for thread in self.threads:
            thread.join(self.timeout + 20)
            assert not thread.is_alive(), f"{thread.name} did not stop"
        self.raise_error()

    def verdict(self) -> Verdict:
        """Checks the history. The clients must have finished and all members must be up."""
        history = self.history
        sure, perhaps = history.writes(OK), history.writes(OPEN)
        stale = history.stale()
        out = Verdict(
            operations=len(history.lines),
            acknowledged=len(sure),
            open=len(perhaps),
            stale=len(stale),
            notes=[f"stale: {o}" for o in stale[:3]],
        )
        with Client(self.endpoints, timeout=60, **self.login) as client:
            now = client.range(b"r/").header.revision
            asked = start_all(
                client,
                [(Kind.RANGE, range_request(o["key"], revision=o["revision"])) for o in sure],
            )
            wait_all(asked)
            revisions = {o["revision"] for o in sure}
            self.look_back(client, sorted({*range(history.revision + 1, now + 1)} - revisions))
        for event_reader in self.event_readers:
            event_reader.wait(now)
            wrong = wrong_events(event_reader.events, history.revision + 1, now, sure)
            out.seen += len(event_reader.events)
            out.events += len(wrong)
            out.notes += [f"{event_reader.name}: {text}" for text in wrong[:3]]
        for note, pending in zip(sure, asked, strict=True):
            kvs = decode(Kind.RANGE, pending.result()).kvs
            there = [(kv.value.decode(), kv.mod_revision) for kv in kvs]
            if there != ([] if note["op"] == "delete" else [(note["value"], note["revision"])]):
                out.lost += 1
                out.notes.append(f"lost: {note} {there}")
        out.doubled += len(sure) - len(revisions)
        out.doubled += max(0, now - history.revision - len(revisions) - len(perhaps))
        result = history.judge()
        if result is not None:
            out.order = result["verdict"]
            if out.order == "illegal":
                out.notes.append(f"after {result['ordered']} operations: {result['first']}")
        del out.notes[12:]
        return out

    def look_back(self, client: Client, revisions: Sequence[int]) -> None:
        """Records the effects of open writes. Otherwise there are too many orders to search."""
        for revision in revisions[:GAPS_MAX]:
            call = time.monotonic_ns()
            found = client.range(b"r/", prefix=True, revision=revision).kvs
            end = time.monotonic_ns()
            there = {kv.key.decode(): [kv] for kv in found}
            for key in (f"r/{number}" for number in range(KEYS)):
                note = blank("get", -1, key) | {
                    "serializable": True,
                    "call": call,
                    "return": end,
                    "result": OK,
                    "revision": revision,
                    "shown": True,
                    "found": shown(there.get(key, ())),
                }
                self.history.lines.append(note)
