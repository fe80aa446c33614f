"""A write with a large response waits for memory before it is proposed. Small ones pass it."""

from contextlib import closing

import pytest

from kvnode.base.codes import Grpc
from kvnode.base.limits import KIB, MIB
from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.http.exchange import COPIES
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from kvnode.server.gateway.memory.pools import PoolNumber
from tests.oracle.requests import Delete, Put, Range, Txn
from tests.support.clients.h2_client import Pair, message
from tests.unit.server.gateway.memory.full_pool import fill_pool
from tests.unit.server.gateway.one_member import OneMember

BUDGET = GatewayBudget(total=128 * MIB, client=16 * MIB)
POOL_BYTES = BUDGET.responses // 2
RESERVED_BYTES_MAX = POOL_BYTES + BUDGET.general // 4  # with the worst cases
VALUE = bytes(250 * KIB)
KEYS = [b"v%d" % n for n in range(4)]
MARK = Put(b"mark", b"1")
SWAP = Txn(success=(MARK,), failure=(Range(b"mark"),))
LARGE = {
    "a range": (Txn(success=(MARK, Range(b"v", b"w"))), 4),
    "single keys": (Txn(success=(MARK, *map(Range, KEYS))), 4),
    "a nested range": (Txn(success=(MARK, Txn(failure=(Range(b"v", b"w"),)))), 4),
    "the last keys": (Txn(success=(MARK, Range(b"u", b"w", limit=4, order=2))), 4),
    "the newest keys": (Txn(success=(MARK, Range(b"u", b"w", limit=4, min_mod=6))), 4),
    "one key": (Txn(success=(MARK, Range(b"v0"))), 1),
    "prev_kv of a put": (Put(b"v0", prev_kv=True), 1),
    "prev_kv of a delete": (Delete(b"v", b"w", prev_kv=True), 4),
}


@pytest.fixture
def member() -> OneMember:
    made = OneMember(accounts=MemoryAccounts(BUDGET), max_request_bytes=len(VALUE) + 100)
    for number in range(4):
        assert made.call("KV/Put", Put(b"u%d" % number).encode()).status == 0
    for key in KEYS:
        assert made.call("KV/Put", Put(key, VALUE).encode()).status == 0
    return made


def start(member: OneMember, write):
    method = "DeleteRange" if isinstance(write, Delete) else type(write).__name__
    return member.start(f"KV/{method}", write.encode())


def count_proposed(member: OneMember) -> int:
    """Proposes and executes all writes that may start now, and returns their number."""
    while member.scheduler.release_waiting():
        pass
    before = member.machine.revision
    member.write()
    member.sinks.flush()
    return member.machine.revision - before


@pytest.mark.parametrize("name", LARGE)
def test_the_open_writes_return_at_most_their_part_of_the_sum(member: OneMember, name: str) -> None:
    write, values = LARGE[name]
    calls = [start(member, write) for _ in range(60)]
    count_proposed(member)
    answered = sum(call.status is not None for call in calls)
    assert POOL_BYTES // 2 < COPIES * answered * values * len(VALUE) <= RESERVED_BYTES_MAX
    member.run()
    assert {call.status for call in calls} == {0}


def test_small_responses_of_new_clients_pass_large_ones(member: OneMember) -> None:
    large = [start(member, LARGE["a range"][0]) for _ in range(40)]
    swaps = [start(member, SWAP) for _ in range(500)]
    count_proposed(member)
    assert {call.status for call in swaps} == {0} and large[-1].status is None


def test_small_responses_of_a_client_say_nothing_about_its_next_ones(member: OneMember) -> None:
    client = Pair(member.http2)
    for write in [SWAP] * 40, [LARGE["one key"][0]] * 40:
        for request in write:
            client.send(client.open("/etcdserverpb.KV/Txn"), message(request.encode()), end=True)
        client.run()
        proposed = count_proposed(member)
        member.run()
    assert 0 < proposed * len(VALUE) <= POOL_BYTES


def test_clients_that_never_read_delay_only_large_responses(member: OneMember) -> None:
    write, _ = LARGE["a range"]
    clients = [Pair(member.http2, ack_data=False) for _ in range(40)]
    for client in clients:
        client.send(client.open("/etcdserverpb.KV/Txn"), message(write.encode()), end=True)
        client.run()
    member.run()
    call = start(member, write)
    member.run()
    assert POOL_BYTES // 2 < member.sinks.accounts.charged_bytes <= POOL_BYTES + 100 * KIB
    assert member.call("KV/Txn", SWAP.encode()).status == 0
    assert member.call("KV/Put", Put(b"large", VALUE).encode()).status == 0
    assert call.status is None
    for client in clients:
        client.connection.connection_lost(None)
    member.run()
    assert call.status == 0


def test_a_smaller_response_never_passes_a_larger_one(member: OneMember) -> None:
    with closing(fill_pool(member.sinks.accounts, PoolNumber.RESPONSES, free=7 * len(VALUE))):
        larger = start(member, LARGE["a range"][0])
        member.run()
        smaller = start(member, Txn(success=(MARK, Range(b"v0", b"v3"))))
        member.run()
        assert larger.status is smaller.status is None
    member.run()
    assert larger.status == smaller.status == 0


def test_a_small_write_passes_a_large_one_of_its_own_connection(member: OneMember) -> None:
    client = Pair(member.http2)
    with closing(fill_pool(member.sinks.accounts, PoolNumber.RESPONSES)):
        streams = [client.open("/etcdserverpb.KV/Txn") for _ in range(2)]
        for stream, write in zip(streams, [LARGE["one key"][0], SWAP], strict=True):
            client.send(stream, message(write.encode()), end=True)
        client.run()
        member.run()
        client.run()
        assert [client.answers[stream].status for stream in streams] == [None, 0]


@pytest.mark.parametrize(
    ("is_visible", "seconds", "status"),
    [(False, 11, Grpc.OK), (False, 12, Grpc.UNAVAILABLE), (True, 100, Grpc.OK)],
)
def test_only_a_write_whose_caller_waits_may_be_overtaken_for_long(
    member: OneMember, is_visible: bool, seconds: int, status: Grpc
) -> None:
    with closing(fill_pool(member.sinks.accounts, PoolNumber.RESPONSES)):
        call = start(member, LARGE["prev_kv of a put"][0])
        call.made.describe_caller(is_visible=is_visible, delay_seconds=0)
        for _ in range(seconds):
            member.loop.now += 1
            assert member.call("KV/Put", MARK.encode()).status == 0
        revision = member.machine.revision
    member.run()
    assert call.status == status
    assert member.machine.revision == revision + (status == Grpc.OK)
