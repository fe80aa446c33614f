"""A bulk load waits in the gateway, where other clients pass it (invariant 2 of the scheduler)."""

from pathlib import Path

import pytest

from kvnode._core.shared.counters import WRITE_WINDOW, SharedCounters
from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from tests.oracle.requests import Put, Range
from tests.support.clients.h2_client import Pair, message
from tests.unit.server.gateway.one_member import OneMember

VALUE = bytes(5000)
WINDOW_PUTS = 4


@pytest.fixture
def counters(tmp_path: Path) -> SharedCounters:
    counters = SharedCounters(str(tmp_path / "counters"), create=True)
    counters.set(WRITE_WINDOW, WINDOW_PUTS * len(VALUE))
    return counters


@pytest.fixture
def member(counters: SharedCounters) -> OneMember:
    return OneMember(counters=counters)


def send(client: Pair, request: Put | Range, times: int = 1) -> list[int]:
    streams = []
    for _ in range(times):
        streams.append(client.open(f"/etcdserverpb.KV/{type(request).__name__}"))
        client.send(streams[-1], message(request.encode()), end=True)
    client.run()
    return streams


def succeeded(client: Pair, streams: list[int]) -> int:
    client.run()
    return sum(client.answers[stream].status == 0 for stream in streams)


def test_a_load_enters_the_log_one_window_at_a_time(member: OneMember) -> None:
    loader = Pair(member.http2)
    puts = send(loader, Put(b"k", VALUE), 5 * WINDOW_PUTS)
    for turn in range(1, 6):
        member.turn()
        assert succeeded(loader, puts) == turn * WINDOW_PUTS
    assert not member.turn() and not member.scheduler.held_clients


def test_a_small_write_passes_a_full_window(member: OneMember) -> None:
    send(Pair(member.http2), Put(b"k", VALUE), 20)
    other = Pair(member.http2)
    puts = send(other, Put(b"small"), 2)
    member.turn()
    assert succeeded(other, puts) == 1, "the second could be the start of another load"


def test_a_write_may_exceed_the_window(member: OneMember) -> None:
    assert member.call("KV/Put", Put(b"k", 100 * VALUE).encode()).status == 0


def test_clients_share_the_window_even_if_one_keeps_reading(member: OneMember) -> None:
    clients = [Pair(member.http2) for _ in range(2 * WINDOW_PUTS)]
    puts = [send(client, Put(b"k", VALUE), 12) for client in clients]
    for _ in range(7):
        send(clients[-1], Range(b"absent"))
        member.turn()
    assert min(map(succeeded, clients, puts, strict=True)) >= 2


def test_a_load_does_not_starve_its_clients_other_queue(member: OneMember) -> None:
    client = Pair(member.http2)
    send(client, Put(b"k", VALUE), 2 * WINDOW_PUTS)
    swap = send(client, Put(b"other", prev_kv=True))
    for _ in range(4):
        member.turn()
        send(client, Put(b"k", VALUE), 2 * WINDOW_PUTS)
    assert succeeded(client, swap)


@pytest.mark.parametrize(("seconds", "is_held"), [(3.9, True), (4.1, False)])
def test_no_write_is_held_until_its_deadline(
    member: OneMember, seconds: float, is_held: bool
) -> None:
    member.front.deadlines.set_timeout(7)
    send(Pair(member.http2), Put(b"k", VALUE), 20)
    member.loop.now += seconds
    member.front.deadlines.tick()
    member.scheduler.release_waiting()
    assert (member.scheduler.held_clients > 0) == is_held


@pytest.mark.parametrize(("seconds", "is_held"), [(10, True), (11, False)])
def test_newer_writes_pass_a_load_for_at_most_11_seconds(
    member: OneMember, seconds: int, is_held: bool
) -> None:
    """A native caller may have given up at once, and written the same keys again."""
    deadlines = member.front.deadlines
    deadlines.set_timeout(7)
    send(Pair(member.http2), Put(b"k", VALUE), 20)
    for _ in range(seconds):
        member.loop.now += 1
        deadlines.tick()
        deadlines.on_result(member.loop.now)
        member.scheduler.release_waiting()
    assert (member.scheduler.held_clients > 0) == is_held


def test_held_writes_do_not_fill_the_gateway(counters: SharedCounters) -> None:
    budget = GatewayBudget(total=4 << 20)
    accounts = MemoryAccounts(budget)
    member = OneMember(counters=counters, accounts=accounts)
    for _ in range(100):
        member.start("KV/Put", Put(b"k", 8 * VALUE).encode())
    assert member.scheduler.held_clients and accounts.in_bytes < budget.general
