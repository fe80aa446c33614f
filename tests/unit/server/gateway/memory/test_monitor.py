"""Which clients the gateway disconnects when its measured memory is at the limit."""

import asyncio
from contextlib import closing

import pytest

from kvnode._core.shared.connection_errors import rate_limit
from kvnode.base.limits import KIB, MIB
from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.context.turns import QUIET_SECONDS
from kvnode.server.gateway.memory.accounts import AccountHolder, MemoryAccounts
from kvnode.server.gateway.memory.monitor import (
    TICK_SECONDS,
    MemoryMonitor,
    ProcessMemory,
)
from kvnode.server.gateway.memory.pools import PoolNumber

LIMIT = 100 * MIB


class Process(ProcessMemory):
    """A process whose clients cost more than their accounts say."""

    def __init__(self) -> None:
        self.costs: dict[str, int] = {}
        self.seconds = 1.0
        self.accounts = MemoryAccounts(GatewayBudget(LIMIT))
        self.monitor = MemoryMonitor(self.accounts, lambda: None, self, lambda: self.seconds)
        self.run(1)

    def size(self) -> int:
        return sum(self.costs.values())

    def collect(self) -> None:
        self.costs.pop("garbage", None)

    def connect(self, name: str, charged: int, cost: int) -> None:
        holder: AccountHolder = AccountHolder(
            self.accounts, lambda: (self.costs.pop(name), holder.close())
        )
        holder.add(charged)
        self.costs[name] = cost

    def run(self, ticks: int) -> None:
        for _ in range(ticks):
            self.seconds += 0.01
            self.monitor.tick()


def test_only_the_largest_clients_are_evicted() -> None:
    process = Process()
    for name, charged in (("small", 10 * KIB), ("middle", MIB), ("large", 3 * MIB)):
        process.connect(name, charged, 30 * charged)
    process.run(100)
    assert list(process.costs) == ["small", "middle"]
    assert not process.accounts.exhausted


def test_garbage_costs_no_small_client_its_connection() -> None:
    process = Process()
    process.connect("small", KIB, KIB)
    process.costs["garbage"] = LIMIT
    process.run(100)
    assert list(process.costs) == ["small"]


def test_many_small_clients_are_evicted_too() -> None:
    process = Process()
    for number in range(100):
        process.connect(str(number), KIB, MIB)
    process.run(100)
    assert 75 <= len(process.costs) <= 80


def test_a_leak_does_not_lock_clients_out_for_ever() -> None:
    process = Process()
    process.costs["leak"] = 2 * LIMIT
    process.run(2000)
    assert not process.accounts.exhausted


def test_idle_connections_make_nobody_wait() -> None:
    accounts = MemoryAccounts(GatewayBudget(LIMIT))
    while accounts.can_connect():
        last = AccountHolder(accounts, lambda: None, 64 * KIB)
    assert last.reserve(PoolNumber.REQUESTS, MIB, lambda: None).is_granted


def test_a_full_gateway_names_the_address_with_the_most_connections(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Leaked watches are not idle, so `kvnode top` can't connect to find them."""
    rate_limit.counts.clear()
    accounts = MemoryAccounts(GatewayBudget(LIMIT))
    for host in ("10.0.0.1", "10.0.0.2", "10.0.0.2", "10.0.0.3"):
        AccountHolder(accounts, lambda: None, LIMIT // 4).set_peer((host, 1))
    assert not accounts.make_room() and not accounts.can_connect()
    assert "10.0.0.2" in caplog.text


def test_memory_that_clients_have_left_is_returned() -> None:
    process = Process()
    process.connect("attack", 40 * MIB, 94 * MIB)
    process.run(10)
    process.costs["garbage"] = process.costs.pop("attack")
    next(iter(process.accounts.holders)).close()
    process.run(300)
    process.connect("honest", 2 * MIB, 2 * MIB)
    process.run(10)
    assert list(process.costs) == ["honest"]


def test_memory_of_a_client_that_came_and_went_between_two_ticks_is_returned() -> None:
    process = Process()
    process.costs["garbage"] = LIMIT // 10
    process.run(300)
    assert not process.costs


def test_memory_that_is_in_use_causes_only_one_collection() -> None:
    process = Process()
    process.connect("costly", KIB, LIMIT // 4)
    process.run(300)
    process.costs["garbage"] = KIB
    process.run(300)
    assert "garbage" in process.costs


def test_memory_is_checked_often_only_while_clients_hold_much() -> None:
    process = Process()
    monitor = process.monitor
    with closing(asyncio.new_event_loop()) as loop:
        monitor.run(loop)
        loop.run_until_complete(asyncio.sleep(0))
        assert monitor.planned_seconds == QUIET_SECONDS
        process.connect("large", LIMIT // 4, LIMIT // 4)
        monitor.measure()
        assert monitor.planned_seconds == TICK_SECONDS
