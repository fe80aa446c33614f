"""Generates load over the native protocol and reports throughput and latency.

This module opens the connections and computes the results. The request loop is in
`_core/loadgen/loadcore`. Caller: bench/.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import accumulate
from typing import NamedTuple

from kvnode._core.loadgen.loadcore import Load, LoadError
from kvnode.base.codes import STATUS, Code, Kind
from kvnode.loadgen.zmtp import Connection
from kvnode.proto import rpc_pb2 as rpcpb

REQUEST_BYTES = 24 + 32 + 256 + 8


class Result(NamedTuple):
    """The measurements of one run. `cpu_seconds` is the CPU time of this process."""

    requests: int
    seconds: float
    cpu_seconds: float
    messages: int
    p50_us: float
    p99_us: float
    p999_us: float
    max_us: float
    events: int     # received by all watchers together

    @property
    def per_second(self) -> float:
        """Responses per second."""
        return self.requests / self.seconds


class Shape(NamedTuple):
    """How to send. `in_flight` is per connection. If `packed`, `pack_max` limits each message."""

    connections: int
    in_flight: int
    packed: bool
    pack_max: int = 0


PACKED = Shape(1, 1000, True)
UNPACKED = Shape(100, 10, False)
SINGLE = Shape(1, 1, False)
PACED = Shape(4, 8192, False)

WATCH_CONNECTIONS = 10
"""The number of connections that the watchers share. Each has one stream."""


def _bucket_us(number: int) -> float:
    """Returns the midpoint of a latency bucket."""
    if number < 128:
        return number
    power, step = divmod(number, 64)
    width = 1 << (power - 1)
    return (64 + step) * width + width / 2


def quantile(buckets: list[int], share: float) -> float:
    """Returns the latency that this share of the responses did not exceed."""
    totals = list(accumulate(buckets))
    return _bucket_us(bisect_left(totals, share * totals[-1]))


def watching(endpoint: str, watchers: int) -> Connection:
    """Opens a connection with this many watches of all keys, in one stream."""
    connection = Connection(endpoint)
    create = rpcpb.WatchCreateRequest(key=b"\0", range_end=b"\0")
    body = rpcpb.WatchRequest(create_request=create).SerializeToString()
    connection.request(1, Kind.WATCH, body, times=watchers)
    while watchers > 0:
        watchers -= len(connection.responses())
    return connection


class Driver(NamedTuple):
    """Runs load on the connections that `driver` has opened."""

    load: Load
    watchers: int

    def run(self, seconds: float, rate: float = 0.0, requests_max: int = 0) -> Result:
        """Sends for `seconds`. Errors: LoadError for a refusal or a read that finds no value."""
        load, before = self.load, time.process_time()
        load.run(seconds, requests_max, rate, requests_max * self.watchers)
        cpu = time.process_time() - before
        refused = {STATUS[Code(code)][1]: n for code, n in enumerate(load.codes) if code and n}
        if refused or load.short:
            raise LoadError(f"refusals: {refused}; reads without a value: {load.short}")
        p50, p99, p999, most = (quantile(load.buckets, share) for share in (0.5, 0.99, 0.999, 1))
        return Result(
            load.answered, load.seconds, cpu, load.messages_sent, p50, p99, p999, most, load.events)


@contextmanager
def driver(endpoint: str, shape: Shape, *, reads: bool, key_space: int, seed: int, draw_seed: int,
           value_bytes: int = 256, watchers: int = 0) -> Iterator[Driver]:
    """Opens the connections for a Driver. A run of puts waits until `watchers` have all events."""
    watch = [watching(endpoint, len(range(n, watchers, WATCH_CONNECTIONS)))
             for n in range(min(watchers, WATCH_CONNECTIONS))]
    senders = [Connection(endpoint) for _ in range(shape.connections)]
    credit = senders[0].limits.credit_bytes
    # A paced run uses few of its slots. If it does exceed the credit, the node reports that.
    if shape is not PACED and credit and shape.in_flight * REQUEST_BYTES > credit:
        raise LoadError(f"{shape.in_flight} open requests exceed the credit of {credit} bytes")
    with ExitStack() as stack:
        load = Load(
            [stack.enter_context(one.sock).fileno() for one in senders], shape.in_flight,
            reads=reads, packed=shape.packed, pack_max=shape.pack_max, key_space=key_space,
            seed=seed, draw_seed=draw_seed, value_bytes=value_bytes,
            watching=[stack.enter_context(one.sock).fileno() for one in watch],
        )
        yield Driver(load, watchers)
