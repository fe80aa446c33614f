"""Keep-alive streams keep the invariants of LeaseCalls, however they and their batches end."""

from __future__ import annotations

import random

import pytest

from kvnode._core.gateway.lease_calls import METHODS, LeaseCalls
from kvnode.base.codes import Code
from kvnode.base.limits import MIB
from kvnode.proto import rpc_pb2 as pb
from tests.ext.local_calls import LocalCalls

KEEP_ALIVE = next(number for path, number, _ in METHODS if path.endswith(b"KeepAlive"))
REQUEST = pb.LeaseKeepAliveRequest(ID=7).SerializeToString()


@pytest.mark.parametrize(("space", "is_served"), [(0, True), (-MIB, True), (-17 * MIB, False)])
def test_only_a_stream_that_is_far_behind_is_ended(space: int, is_served: bool) -> None:
    calls = LocalCalls(limit=space)
    leases = LeaseCalls(calls, lambda: None, cluster=1, member=2)
    stream = calls.open(leases, KEEP_ALIVE)
    calls.message(stream, REQUEST)
    assert (calls.status(stream) is None) == is_served


def test_random_events_keep_the_invariants() -> None:
    source = random.Random(1)
    calls = LocalCalls()
    leases = LeaseCalls(calls, lambda: None, cluster=1, member=2, open_max=20)
    streams: list[int] = []
    sent: list[bytes] = []
    for now in range(2000):
        if len(streams) < 3:
            streams.append(calls.open(leases, KEEP_ALIVE))
        source.shuffle(streams)
        match source.randrange(12):
            case 0:
                calls.half_close(streams.pop())
            case 1:
                calls.reset(streams.pop())
            case 2:
                leases.give_up(now, Code.TIMEOUT)
            case 3:
                sent += [payload for _, payload in leases.take_requests(None, 1, now + 10)]
            case 4 | 5 if sent:
                payload = sent.pop(0)
                leases.on_response(payload[:8] + bytes(8) + payload[8:])  # the id is the TTL
            case _:
                calls.message(streams[0], REQUEST)
        leases.check()
    leases.refuse_all(Code.STOPPED)
    leases.check()
    assert calls.sent > 100
    assert leases.open_count == 0
