"""Bulk loading of batches that are already encoded, with several in flight on one connection.

The time is measured from the first byte sent to the last response. Caller: bench/.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import NamedTuple

from kvnode.base.codes import Kind
from kvnode.base.errors import PeerError
from kvnode.loadgen.zmtp import Connection
from kvnode.net.native import ITEM_BYTES
from kvnode.proto import kvnodepb_pb2 as pb

PUTS_PER_BATCH = 1000
BATCHES_IN_FLIGHT = 20      # as many puts as the etcd benchmark's 200 clients with 100 each


class BulkResult(NamedTuple):
    """The number of puts, the time they took, and the CPU time that this process used."""

    puts: int
    seconds: float
    cpu_seconds: float
    last_revision: int


def feed(endpoint: str, bodies: Iterable[bytes], in_flight: int = BATCHES_IN_FLIGHT) -> BulkResult:
    """Sends kvnodepb.PutBatch bodies and waits for them. Errors: PeerError at the first refusal."""
    connection = Connection(endpoint)
    credit = connection.limits.credit_bytes or 1 << 62
    cpu, started = time.process_time(), time.monotonic()
    puts = last = 0
    sizes: dict[int, int] = {}      # of the batches in flight

    def receive() -> None:
        nonlocal puts, last
        for number, body in connection.responses():
            response = pb.BatchResponse.FromString(body)
            if response.refused:
                raise PeerError(f"batch {number}: {len(response.refused)} puts were refused")
            puts += response.applied
            last = max(last, response.last_revision)
            del sizes[number]

    with connection.sock:
        for number, body in enumerate(bodies):
            size = len(body) + ITEM_BYTES
            while sizes and (len(sizes) >= in_flight or sum(sizes.values()) + size > credit):
                receive()
            sizes[number] = size
            connection.request(number, Kind.PUT_BATCH, body)
        while sizes:
            receive()
    return BulkResult(puts, time.monotonic() - started, time.process_time() - cpu, last)


def call(endpoint: str, kind: Kind, request: object) -> bytes:
    """Sends a protobuf request on a new connection and returns its response. Errors: PeerError."""
    connection = Connection(endpoint)
    with connection.sock:
        connection.sock.settimeout(None)
        connection.request(0, kind, request.SerializeToString())  # type: ignore[attr-defined]
        return connection.responses()[0][1]
