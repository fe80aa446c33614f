"""Large reads of many clients wait for memory, and small requests pass them."""

from contextlib import closing

import pytest

from kvnode.base.limits import MIB
from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from kvnode.server.gateway.memory.pools import PoolNumber
from tests.oracle.requests import Put, Range, Txn
from tests.support.clients.h2_client import Pair, message
from tests.unit.server.gateway.memory.full_pool import fill_pool
from tests.unit.server.gateway.one_member import Call, OneMember

ALL_BYTES = 24 * MIB
READS = {
    "one key": ("KV/Range", Range(b"k0")),
    "one slice": ("KV/Range", Range(b"k0", b"k1")),
    "sorted": ("KV/Range", Range(b"k", b"l", limit=1, order=2)),
    "an old revision": ("KV/Range", Range(b"k0", revision=2)),
    "several slices": ("KV/Range", Range(b"k", b"l")),
    "a stream": ("KV/RangeStream", Range(b"k", b"l")),
    "a transaction": ("KV/Txn", Txn((), (Range(b"k", b"l"),))),
}


@pytest.fixture
def member() -> OneMember:
    member = OneMember(accounts=MemoryAccounts(GatewayBudget(ALL_BYTES)))
    for number in range(4):
        member.call("KV/Put", Put(b"k%d" % number, bytes(150_000)).encode())
    return member


def start_unread(member: OneMember, read: str, count: int) -> list[Call]:
    method, request = READS[read]
    calls = [member.start(method, request.encode()) for _ in range(count)]
    for call in calls:
        call.made.pause()
    member.run()
    return calls


def tick_until_done(member: OneMember, calls: list[Call]) -> None:
    for _ in range(1000):
        member.run()
        if all(call.status == 0 for call in calls):
            return
        assert member.sinks.accounts.has_waiting_requests
    pytest.fail("the reads never finished")


@pytest.mark.parametrize("read", READS)
def test_a_burst_of_reads_waits(member: OneMember, read: str) -> None:
    calls = start_unread(member, read, 30)
    assert member.sinks.accounts.charged_bytes < ALL_BYTES // 4
    assert member.call("KV/Range", Range(b"small").encode()).status == 0
    for call in calls:
        call.made.resume()
    tick_until_done(member, calls)
    assert len({b"".join(call.messages) for call in calls}) == 1


@pytest.mark.parametrize("read", READS)
def test_small_requests_overtake_their_clients_waiting_read(member: OneMember, read: str) -> None:
    fill_pool(member.sinks.accounts, PoolNumber.CHUNKS)
    pair = Pair(member.http2)
    answers = []
    for method, request in (READS[read], ("KV/Put", Put(b"a", b"b")), ("KV/Range", Range(b"a"))):
        stream = pair.open(f"/etcdserverpb.{method}")
        pair.send(stream, message(request.encode()), end=True)
        pair.run()
        member.run()
        pair.run()
        answers.append(pair.answers[stream])
    assert [answer.over for answer in answers] == [False, True, True]


def test_unread_json_streams_delay_no_grpc_list(member: OneMember) -> None:
    with closing(fill_pool(member.sinks.accounts, PoolNumber.JSON_CHUNKS)):
        json_stream = member.start("KV/RangeStream", Range(b"k0").encode())
        pair = Pair(member.http2)
        stream = pair.open("/etcdserverpb.KV/Range")
        pair.send(stream, message(Range(b"k0").encode()), end=True)
        for _ in range(10):
            pair.run()
            member.run()
        assert pair.answers[stream].status == 0 and json_stream.status is None
    member.run()
    assert json_stream.status == 0


def test_a_read_after_many_cancelled_ones_needs_no_other_event(member: OneMember) -> None:
    pair = Pair(member.http2, window=0)
    streams = [pair.open("/etcdserverpb.KV/Range") for _ in range(250)]
    for stream in streams:
        pair.send(stream, message(Range(b"k0").encode()), end=True)
    pair.run()
    member.run()
    for stream in streams[:-1]:
        pair.client.reset_stream(stream)
    pair.run()
    member.run()
    pair.run()
    assert pair.answers[streams[-1]].headers
