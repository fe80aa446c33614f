"""Measures the watch hub with an in-memory store and streams that discard their output."""

from __future__ import annotations

import struct
from typing import Any

import pytest

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode.proto import rpc_pb2
from kvnode.server.gateway.watches.watch_calls import WatchCalls
from kvnode.server.gateway.watches.watch_hub import WatchHub
from tests.ext import key_index_probe
from tests.ext.local_calls import LocalCalls
from tests.ext.memory_store import MemStore

SEED = 30
META = 0


class Bench:
    """A watch hub with its own store."""

    def __init__(self) -> None:
        self.store = MemStore()
        self.revision = 1
        self.calls = LocalCalls(1 << 40, discard=True)
        self.hub = WatchHub(self.calls, seed=SEED)
        self.watches = WatchCalls(self.hub)
        self.reader = RangeReader(self.store)

    def put(self, keys: list[bytes], size: int = 64) -> None:
        """Puts the keys in one transaction, each at its own revision."""
        with self.store.begin_write() as txn:
            key_index_probe.write_all(txn, self.revision + 1, keys, b"v" * size)
            self.revision += len(keys)
            txn.put(META, b"rev", struct.pack("<Q", self.revision))
            txn.commit()

    def settle(self) -> None:
        while self.watches.turn(self.reader, 0):
            self.reader.close()
        self.reader.close()

    def watch(self, handle: int, key: bytes, end: bytes = b"", start: int = 0) -> None:
        create = rpc_pb2.WatchCreateRequest(key=key, range_end=end, start_revision=start)
        request = rpc_pb2.WatchRequest(create_request=create)
        self.calls.message(handle, request.SerializeToString())

    def many(self, streams: int, each: int) -> None:
        """Opens `streams` streams with `each` watchers of the same prefix."""
        for _ in range(streams):
            handle = self.calls.open(self.watches)
            for _ in range(each):
                self.watch(handle, b"p/", b"p0")
        self.settle()


@pytest.mark.parametrize("puts", [1, 50])
@pytest.mark.parametrize(("streams", "each"), [(1, 1000), (1000, 1)])
def test_1000_watchers_of_a_prefix(benchmark: Any, streams: int, each: int, puts: int) -> None:
    bench = Bench()
    bench.many(streams, each)
    keys = [b"p/%06d" % i for i in range(puts)]
    benchmark.pedantic(bench.settle, setup=lambda: bench.put(keys), rounds=50)
    assert bench.hub.events_sent == 1000 * (bench.revision - 1)


@pytest.mark.parametrize("prefix", [b"watched", b"other"])
def test_1000_puts_beside_100000_watchers_of_one_key(benchmark: Any, prefix: bytes) -> None:
    bench = Bench()
    handle = bench.calls.open(bench.watches)
    for i in range(100_000):
        bench.watch(handle, b"watched/%08d" % i)
    bench.settle()
    keys = [prefix + b"/%08d" % i for i in range(0, 100_000, 100)]
    benchmark.pedantic(bench.settle, setup=lambda: bench.put(keys), rounds=20)


def test_10000_watchers_resume_at_distinct_revisions(benchmark: Any) -> None:
    bench = Bench()
    bench.put([b"p/%06d" % i for i in range(10_000)])
    handle = bench.calls.open(bench.watches)
    for i in range(10_000):
        bench.watch(handle, b"q", start=2 + i)
    benchmark.pedantic(bench.settle)
    assert 10_000 <= bench.hub.events_read < 40_000 and bench.hub.slow == 0
