"""Keep-alive streams keep the invariants of LeaseCalls, however they and their batches end."""

import random

import pytest

from kvnode.base.codes import Code
from kvnode.base.limits import MIB
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.leases.lease_calls import METHODS, LeaseCalls
from tests.ext.local_calls import LocalCalls
from tests.ext.memory_store import MemStore
from tests.oracle.requests import LeaseGrant, Put
from tests.unit.server.gateway.leases.lease_users import AL, EMPTY, FORBIDDEN, Leases

KEEP_ALIVE = next(number for path, number, _ in METHODS if path.endswith(b"KeepAlive"))
REQUEST = pb.LeaseKeepAliveRequest(ID=7).SerializeToString()
MALFORMED = b"\x08"


@pytest.mark.parametrize(("space", "is_served"), [(0, True), (-MIB, True), (-17 * MIB, False)])
def test_only_a_stream_that_is_far_behind_is_ended(space: int, is_served: bool) -> None:
    calls = LocalCalls(limit=space)
    leases = LeaseCalls(calls, lambda: None, cluster=1, member=2)
    stream = calls.open(leases, KEEP_ALIVE)
    calls.message(stream, REQUEST)
    assert (calls.status(stream) is None) == is_served


@pytest.mark.parametrize("is_in_flight", [False, True])
@pytest.mark.parametrize("is_half_closed", [False, True])
@pytest.mark.parametrize(
    ("refused", "code"),
    [
        ([FORBIDDEN], Code.PERMISSION_DENIED),
        ([FORBIDDEN, MALFORMED], Code.PERMISSION_DENIED),
        ([MALFORMED, FORBIDDEN], Code.MALFORMED),
    ],
)
def test_a_refusal_ends_its_stream_after_the_earlier_responses(
    refused: list[int | bytes], code: Code, is_half_closed: bool, is_in_flight: bool
) -> None:
    leases = Leases(MemStore())
    leases.write(LeaseGrant(FORBIDDEN, 60))
    leases.write(Put(b"secret", lease=FORBIDDEN))
    streams = leases.streams
    streams.caller = AL
    stream, other = (streams.open(leases.calls, KEEP_ALIVE) for _ in range(2))

    def send(call: int, *requests: int | bytes) -> None:
        for request in requests:
            if isinstance(request, int):
                request = pb.LeaseKeepAliveRequest(ID=request).SerializeToString()
            streams.message(call, request)

    def renewed(call: int) -> list[int]:
        return [pb.LeaseKeepAliveResponse.FromString(body).ID for body in streams.take(call)]

    send(stream, 1, 2)
    leases.reader.refresh()
    in_flight = leases.calls.take_requests(leases.reader, 1) if is_in_flight else []
    send(stream, *refused, 3)
    send(other, EMPTY)
    leases.turn()
    leases.turn()  # the first may only have gathered
    send(stream, 4)
    if is_half_closed:
        streams.half_close(stream)
    for _, payload in in_flight:
        leases.calls.on_response(payload[:8] + bytes(8) + payload[8:])
    leases.finish()
    assert (renewed(stream), streams.status(stream)[0]) == ([1, 2], code.status[0])
    assert (renewed(other), streams.status(other)) == ([EMPTY], None)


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
        match source.randrange(13):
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
            case 6:
                calls.message(streams.pop(), MALFORMED)
            case _:
                calls.message(streams[0], REQUEST)
        leases.check()
    leases.refuse_all(Code.STOPPED)
    leases.check()
    assert calls.sent > 100
    assert leases.open_count == 0


class Holders:
    """Sends keep-alives, and replies in place of consensus."""

    def __init__(self) -> None:
        self.calls = LocalCalls()
        self.leases = LeaseCalls(self.calls, lambda: None, cluster=1, member=2)
        self.stream = self.calls.open(self.leases, KEEP_ALIVE)
        self.sent: list[bytes] = []

    def renew(self, count: int) -> int:
        """Returns how many keep-alives the next turn sends."""
        for _ in range(count):
            self.calls.message(self.stream, REQUEST)
        frames = self.leases.take_requests(None, 1) if self.leases.wants_turn else []
        self.sent += [payload for _, payload in frames]
        return sum(len(payload) // 8 - 1 for _, payload in frames)

    def reply(self) -> None:
        payload = self.sent.pop(0)
        self.leases.on_response(payload[:8] + bytes(8) + payload[8:])


def test_a_client_that_is_alone_never_waits() -> None:
    holders = Holders()
    for _ in range(3):
        assert holders.renew(1) == 1
        holders.reply()


def test_keep_alives_that_were_open_together_share_the_next_frame() -> None:
    holders = Holders()
    assert holders.renew(2) == 2
    assert holders.renew(3) == 0
    holders.reply()
    assert holders.renew(1) == 0
    assert holders.renew(1) == 5


def test_fewer_keep_alives_are_expected_after_a_wait_in_vain() -> None:
    holders = Holders()
    assert holders.renew(5) == 5
    holders.reply()
    assert holders.renew(1) == 0
    holders.leases.stop_gathering()
    assert holders.renew(0) == 1
    holders.reply()
    assert holders.renew(1) == 1


def test_gathered_keep_alives_are_refused_with_all_others() -> None:
    holders = Holders()
    assert (holders.renew(1), holders.renew(1)) == (1, 0)
    holders.leases.refuse_all(Code.STOPPED)
    assert holders.leases.open_count == 0
