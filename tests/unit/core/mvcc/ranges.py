"""Executes a Range in each of its ways: at once, in steps, and in a Txn."""

import random

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode.base.codes import Code
from kvnode.proto import rpc_pb2
from tests.ext import range_probe
from tests.oracle.ranges import KV, Answer, Request
from tests.support.in_memory.mvcc_writer import Writer

LONG = b"p" * 511


def body_of(r: Request) -> bytes:
    return rpc_pb2.RangeRequest(**vars(r)).SerializeToString()


def answer_of(code: int, response: bytes) -> Answer:
    if code:
        assert response == b""
        return Answer(Code(code))
    m = rpc_pb2.RangeResponse.FromString(response)
    kvs = [
        KV(kv.key, kv.create_revision, kv.mod_revision, kv.version, kv.value, kv.lease)
        for kv in m.kvs
    ]
    return Answer(Code.OK, kvs, m.more, m.count)


def in_txn(w: Writer, r: Request) -> Answer:
    """Runs the range in the open write transaction, as the state machine does."""
    h = w.history
    w.counting.flush(w.txn)
    return answer_of(*range_probe.execute(w.txn, body_of(r), h.revision, h.compacted, h.compacted))


def in_steps(w: Writer, reader: RangeReader, r: Request, work: int) -> Answer:
    """Runs the range on the reader, with a write and a new snapshot after each step."""
    long = range_probe.SteppedRange(reader, body_of(r))
    parts = []
    while not long.step(work, 64):
        parts.append(long.take())
        disturb(w)
        w.commit(freed=w.history.compacted)
        reader.refresh()
    parts.append(long.take())
    return answer_of(long.code, b"".join(parts))


def disturb(w: Writer) -> None:
    rng = random.Random(w.history.revision)
    live = [k for k in w.history.keys if w.history.at(k, w.history.revision)]
    w.write((b"new%d" % w.history.revision, b"n"))
    if live:
        w.write((rng.choice(live), rng.choice((b"changed", None))))
