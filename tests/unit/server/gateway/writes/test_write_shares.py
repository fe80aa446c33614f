"""The gateways of a node share one write window and one limit on scans.

Each gateway here has a state machine of its own, so the test decides when its results arrive.
"""

import random

import pytest

from kvnode._core.shared.counters import WRITE_WINDOW, SharedCounters
from kvnode.base.limits import MIB, OPEN_SCANS_MAX
from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from tests.oracle.requests import Delete, Put, Range, Txn
from tests.support.clients.h2_client import Pair, message
from tests.unit.server.gateway.one_member import Call, OneMember, new_counters

KEY = b"once in each write"
LARGE = Put(KEY, bytes(5000)).encode()


@pytest.fixture
def counters() -> SharedCounters:
    return new_counters()


@pytest.fixture
def gateways(counters: SharedCounters) -> list[OneMember]:
    return [OneMember(counters=counters, number=number, gateways=4) for number in range(4)]


def start_scans(gateway: OneMember, size: int, times: int = 1) -> list[Call]:
    txn = Txn(success=(Put(KEY), *[Delete(b"a", b"b")] * size))
    calls = [gateway.start("KV/Txn", txn.encode()) for _ in range(times)]
    gateway.scheduler.release_waiting()
    return calls


def start_puts(gateway: OneMember, times: int) -> None:
    for _ in range(times):
        gateway.start("KV/Put", LARGE)
    gateway.scheduler.release_waiting()


def count_open(gateway: OneMember) -> int:
    gateway.propose()
    return sum(batch.count(KEY) for batch in gateway.proposed)


def open_writes(gateways: list[OneMember]) -> list[int]:
    return [count_open(gateway) for gateway in gateways]


def pass_time(gateways: list[OneMember], seconds: float) -> None:
    for gateway in gateways:
        gateway.loop.now += seconds
        gateway.scheduler.publish_share()
    for gateway in gateways:
        gateway.scheduler.release_waiting()


@pytest.mark.parametrize("busy", [4, 2, 1])
def test_the_busy_gateways_divide_the_scans(gateways: list[OneMember], busy: int) -> None:
    for gateway in gateways[:busy]:
        start_scans(gateway, 1, times=3 * OPEN_SCANS_MAX)
    for gateway in gateways * 2:
        gateway.turn()
    assert open_writes(gateways[:busy]) == [OPEN_SCANS_MAX // busy] * busy


@pytest.mark.parametrize(
    ("puts", "expected"),
    [
        ([40, 40, 40, 40], [3, 3, 3, 3]),
        ([40, 0, 0, 0], [12, 0, 0, 0]),
        ([40, 1, 1, 1], [9, 1, 1, 1]),
    ],
)
def test_the_busy_gateways_divide_the_window(
    counters: SharedCounters, gateways: list[OneMember], puts: list[int], expected: list[int]
) -> None:
    counters.set(WRITE_WINDOW, 12 * len(LARGE))
    for _ in range(2):
        for gateway, count in zip(gateways, puts, strict=True):
            gateway.turn()
            start_puts(gateway, count)
    assert open_writes(gateways) == expected


def test_writes_that_need_all_scans_take_turns(gateways: list[OneMember]) -> None:
    order = [2, 3, 0, 1]
    for number in order:
        start_scans(gateways[number], OPEN_SCANS_MAX, times=2)
    for number in order * 2:
        assert open_writes(gateways) == [int(other == number) for other in range(4)]
        gateways[number].turn()
        pass_time(gateways, 0)


@pytest.mark.parametrize("seed", range(5))
def test_the_limit_holds_and_no_gateway_sleeps_with_waiting_writes(
    gateways: list[OneMember], seed: int
) -> None:
    rng = random.Random(seed)
    sizes = {gateway: rng.choice([1, 7, 20, 40, OPEN_SCANS_MAX]) for gateway in gateways}
    calls = []
    for step in range(1000):
        gateway = rng.choice(gateways)
        if step < 100 and rng.random() < 0.3:
            calls += start_scans(gateway, sizes[gateway], times=rng.randint(1, 5))
        elif count_open(gateway) or gateway.scheduler.waits_for_other_gateways:
            gateway.turn()
        total = sum(size * count_open(each) for each, size in sizes.items())
        assert total <= OPEN_SCANS_MAX
    assert {call.status for call in calls} == {0}


def test_a_client_that_does_not_read_costs_its_gateway_no_ticket(counters: SharedCounters) -> None:
    accounts = MemoryAccounts(GatewayBudget(client=MIB))
    queued = OneMember(counters=counters, accounts=accounts, number=0, gateways=2)
    busy = OneMember(counters=counters, number=1, gateways=2)
    queued.call("KV/Put", Put(b"x", bytes(100_000)).encode())
    stuck = Pair(queued.http2, ack_data=False, window=0)
    txn = Txn(success=(Put(b"k"), Range(b"x", b"y")))
    for _ in range(20):
        stuck.send(stuck.open("/etcdserverpb.KV/Txn"), message(txn.encode()), end=True)
    stuck.run()
    queued.run()
    start_scans(busy, OPEN_SCANS_MAX, times=30)
    # After its first write, this client comes after the stuck one in each turn.
    client = Pair(queued.http2)
    txn = Txn(success=(Put(KEY), *[Delete(b"a", b"b")] * OPEN_SCANS_MAX))
    for _ in range(3):
        client.send(client.open("/etcdserverpb.KV/Txn"), message(txn.encode()), end=True)
    client.run()
    started = 0
    for _ in range(20):
        busy.turn()
        queued.turn()
        started += count_open(queued)
    assert started == 3


def test_a_full_write_window_costs_a_gateway_no_ticket(
    counters: SharedCounters, gateways: list[OneMember]
) -> None:
    counters.set(WRITE_WINDOW, 4 * len(LARGE))
    busy, queued = gateways[:2]
    start_scans(busy, OPEN_SCANS_MAX, times=30)
    call = queued.start("KV/Txn", Txn(success=(Put(KEY, LARGE), Delete(b"a", b"b"))).encode())
    start_puts(queued, 100)
    for _ in range(10):
        busy.turn()
        queued.turn()
        queued.scheduler.release_waiting()
    assert call.status == 0


def test_frozen_gateways_lose_their_scans_and_their_tickets(gateways: list[OneMember]) -> None:
    for gateway in gateways:
        start_scans(gateway, OPEN_SCANS_MAX)
    for _ in range(5):
        pass_time(gateways, 1)
    running = gateways[2:]
    pass_time(running, 1.9)
    assert open_writes(running) == [0, 0]
    pass_time(running, 0.2)
    assert open_writes(running) == [1, 0]


def test_a_restarted_gateway_returns_its_scans(
    counters: SharedCounters, gateways: list[OneMember]
) -> None:
    start_scans(gateways[0], OPEN_SCANS_MAX)
    (call,) = start_scans(gateways[1], 1)
    counters.reset_gateway(0)
    gateways[1].run()
    assert call.status == 0


def test_a_canceled_write_reserves_nothing(gateways: list[OneMember]) -> None:
    start_scans(gateways[0], 1)
    (call,) = start_scans(gateways[1], OPEN_SCANS_MAX)
    start_scans(gateways[2], 1)
    assert open_writes(gateways) == [1, 0, 0, 0]
    call.made.cancel()
    pass_time(gateways, 0)
    assert open_writes(gateways) == [1, 0, 1, 0]
    assert not gateways[1].scheduler.waits_for_other_gateways


@pytest.mark.parametrize("has_results", [True, False])
def test_the_results_of_other_gateways_extend_a_deadline(
    gateways: list[OneMember], has_results: bool
) -> None:
    first, second = gateways[:2]
    second.front.deadlines.set_timeout(7)
    start_scans(first, OPEN_SCANS_MAX)
    start_scans(second, 1)
    for _ in range(10):
        if has_results:
            first.front.deadlines.on_result(first.loop.now)
        pass_time(gateways, 1)
    first.turn()
    second.scheduler.release_waiting()
    ((_, _, deadline),) = second.front.take_proposals()
    assert (deadline > second.loop.now) == has_results
