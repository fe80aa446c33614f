"""An import writes each record exactly once, even if it is killed and restarted.

The fake node delays batches, applies them out of order and responds late. It keeps applying a dead
client's batches until that session is closed. This simulates a kill deterministically from a seed.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

import msgspec
import pytest

from kvnode.base.codes import Kind
from kvnode.client.results import RangeResult, TxnResult
from kvnode.ingest.job import Base, Checkpoint, Job, State, merge
from kvnode.ingest.records import Chunk, IngestError
from kvnode.ingest.run import Importer
from kvnode.proto import kvnodepb_pb2, rpc_pb2
from tests.ext.codecprobe import decode as decode_request

IMMORTAL = 1 << 30


class Died(BaseException):
    """Simulates the death of the importing process."""


class ToyNode:
    """A store with sessions. `waiting` holds the batches in flight as (session, future, body)."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.revision = 1
        self.values: dict[bytes, tuple[bytes, int]] = {}
        self.versions: dict[bytes, int] = {}
        self.closed: set[int] = set()
        self.waiting: list[tuple[int, Future[bytes], bytes]] = []

    def put(self, key: bytes, value: bytes) -> None:
        self.revision += 1
        self.values[key] = (value, self.revision)
        self.versions[key] = self.versions.get(key, 0) + 1

    def apply_some(self) -> None:
        """Applies one of the waiting batches at random."""
        if self.waiting:
            session, pending, body = self.waiting.pop(self.rng.randrange(len(self.waiting)))
            if session in self.closed:
                return
            _, puts = decode_request(Kind.PUT_BATCH, body)
            for put in puts:
                self.put(put["key"], put["value"])
            answer = kvnodepb_pb2.BatchResponse(last_revision=self.revision, applied=len(puts))
            pending.set_result(answer.SerializeToString())


class ToyClient:
    """The part of Client that ingest uses. Raises Died after `calls_left` calls."""

    def __init__(self, node: ToyNode, session: int, calls_left: int) -> None:
        self.node = node
        self.session = session
        self.calls_left = calls_left

    def _step(self) -> None:
        self.calls_left -= 1
        if self.calls_left < 0:
            raise Died
        if self.node.rng.random() < 0.6:
            self.node.apply_some()

    def open_session(self) -> int:
        return self.session

    def get(self, key: bytes) -> Any:
        self._step()
        held = self.node.values.get(key)
        if held is None:
            return None
        return type("KeyValue", (), {"value": held[0], "mod_revision": held[1]})

    def call(self, kind: int, body: bytes) -> bytes:
        assert kind == Kind.SESSION_CLOSE and body[0] == 8
        self._step()
        self.node.closed.add(_varint(body[1:]))
        return b""

    def range(self, *args: Any, **options: Any) -> RangeResult:
        return RangeResult.decode(self._read(*args, **options).SerializeToString())

    def _read(
        self, key: bytes, range_end: bytes = b"", prefix: bool = False, limit: int = 0
    ) -> rpc_pb2.RangeResponse:
        self._step()
        response = rpc_pb2.RangeResponse()
        for name, (value, _) in sorted(self.node.values.items()):
            if name.startswith(key) if prefix else key <= name < (range_end or key + b"\0"):
                if limit and len(response.kvs) == limit:
                    response.more = True
                    break
                response.kvs.add(key=name, value=value)
        return response

    def txn(self, condition: bytes, then: list[bytes]) -> TxnResult:
        self._step()
        compare = rpc_pb2.Compare.FromString(condition)
        held = self.node.values.get(compare.key)
        if (held[1] if held else 0) != compare.mod_revision:
            return TxnResult.decode(b"")
        put = rpc_pb2.RequestOp.FromString(then[0]).request_put
        drop = rpc_pb2.RequestOp.FromString(then[1]).request_delete_range
        self.node.put(put.key, put.value)
        for name in [n for n in self.node.values if drop.key <= n < drop.range_end]:
            del self.node.values[name]
        if self.calls_left < IMMORTAL / 2 and self.node.rng.random() < 0.2:
            raise Died  # the transaction was executed, but its response is lost
        return TxnResult.decode(rpc_pb2.TxnResponse(
            succeeded=True, header=rpc_pb2.ResponseHeader(revision=self.node.revision)
        ).SerializeToString())

    def submit(self, kind: int, body: bytes) -> Future[bytes]:
        pending: Future[bytes] = Future()
        if kind == Kind.RANGE:
            key = rpc_pb2.RangeRequest.FromString(body).key
            pending.set_result(self._read(key).SerializeToString())
            return pending
        assert kind == Kind.PUT_BATCH and self.session not in self.node.closed
        self._step()
        self.node.waiting.append((self.session, pending, body))
        return pending

    def wait(self, pending: Future[bytes]) -> bytes:
        return pending.result()

    def poll(self, seconds: float = 0.0) -> None:
        self._step()
        if seconds:
            self.node.apply_some()


def _varint(data: bytes) -> int:
    return sum((byte & 127) << 7 * i for i, byte in enumerate(data))


class ToyReader:
    """Yields `count` positions in chunks of random size. Some positions are blank."""

    def __init__(self, count: int, rng: random.Random) -> None:
        self.count = count
        self.rng = rng

    def chunks(self, skip_to: int) -> Iterator[Chunk]:
        at = 0
        while at < self.count:
            end = min(self.count, at + self.rng.randrange(1, 12))
            here = [i for i in range(at, end) if i % 7]
            keys = [b"k%d" % i for i in here]
            yield Chunk("toy", at, end, keys, keys, here, at)
            at = end


def run_to_the_end(node: ToyNode, content: str, count: int, first_session: int) -> None:
    """Restarts the job each time its client dies, until it completes."""
    rng = node.rng
    for deaths in itertools.count():
        calls_left = rng.randrange(2, 90) if deaths < 12 else IMMORTAL
        client: Any = ToyClient(node, first_session + deaths, calls_left)
        job = Job(client, "j", content, slots=rng.randrange(1, 7))
        try:
            state = job.begin(restart=False)
            Importer(client, job, ToyReader(count, rng), state, None,  # type: ignore[arg-type]
                     batch_records=rng.randrange(1, 10)).run()  # fmt: skip
        except Died:
            continue
        return


def records(node: ToyNode) -> dict[bytes, int]:
    """Returns the version of each imported key."""
    return {key: n for key, n in node.versions.items() if key.startswith(b"k")}


@pytest.mark.parametrize("seed", range(50))
def test_every_record_once(seed: int) -> None:
    node = ToyNode(random.Random(seed))
    count = 300
    run_to_the_end(node, "c", count, 1)
    wanted = {b"k%d" % i: 1 for i in range(count) if i % 7}
    assert records(node) == wanted
    done = msgspec.json.decode(node.values[b"/kvnode/import/j"][0], type=Base)
    assert done.done and done.below == len(wanted) and done.low == count


@pytest.mark.parametrize("seed", range(25))
def test_a_finished_job_rewrites_only_changed_keys(seed: int) -> None:
    node = ToyNode(random.Random(seed))
    count = 300
    run_to_the_end(node, "c", count, 1)
    wanted = records(node)
    changed = node.rng.sample(sorted(wanted), node.rng.choice([0, 1, 30]))
    for key in changed:
        if node.rng.random() < 0.5:
            node.put(key, b"of somebody else")
            wanted[key] += 1
        else:
            del node.values[key]
        wanted[key] += 1
    run_to_the_end(node, node.rng.choice(["c", "changed"]), count, 100)
    assert records(node) == wanted
    assert all(node.values[key][0] == key for key in wanted)


def test_merge() -> None:
    base = Base(1, "c", 5, low=10, below=9, holes=[(20, 25, 5)])
    slots = [Checkpoint(30, 40, 10, 10, 9), Checkpoint(10, 20, 8, 10, 9),
             Checkpoint(50, 60, 10, 30, 27)]
    assert merge(base, slots) == State(40, 37, [(50, 60, 10)])
    assert merge(base, []) == State(10, 9, [(20, 25, 5)])
    assert merge(base, [Checkpoint(40, 41, 1, 40, 12)]) == State(41, 13)


def test_when_a_job_resumes_restarts_or_compares() -> None:
    node = ToyNode(random.Random(1))

    def begin(name: str, content: str, restart: bool = False) -> tuple[int, bool]:
        client: Any = ToyClient(node, len(node.versions) + 1, IMMORTAL)
        job = Job(client, name, content, 4)
        state = job.begin(restart)
        job.finish(5, 5, done=content.startswith("done"))
        return state.low, job.compares

    assert begin("a.b-1", "one") == (0, False)
    assert begin("a.b-1", "one") == (5, False), "the job resumes in the same mode"
    assert begin("a.b-1", "two") == (0, True), "its sources have changed"
    assert begin("a.b-1", "two") == (5, True)
    assert begin("a.b-1", "two", restart=True) == (0, False)
    assert begin("a.b-1", "done") == (0, True)
    assert begin("a.b-1", "done") == (0, True)
    assert begin("another", "done") == (0, False)


@pytest.mark.parametrize("name", ["", "a/b", "-x", "a b", "x" * 101, "\u00e9"])
def test_job_names(name: str) -> None:
    with pytest.raises(IngestError):
        Job(None, name, "", 1)  # type: ignore[arg-type]
