"""Who is disconnected for holding memory that others wait for."""

from unittest.mock import Mock

import pytest

from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.memory.accounts import AccountHolder, MemoryAccounts
from kvnode.server.gateway.memory.pools import PoolNumber
from kvnode.server.gateway.memory.stalls import StalledClients
from tests.unit.server.gateway.memory.full_pool import fill_pool

BUDGET = GatewayBudget()
POOL = PoolNumber.RESPONSES
SIZE = 10_000_000


class Gateway:
    def __init__(self) -> None:
        self.accounts = MemoryAccounts(BUDGET)
        self.stalls = StalledClients(self.accounts)
        self.is_gateway_slow = False

    def reader(self, size: int = SIZE, pool: PoolNumber = POOL) -> AccountHolder:
        """Returns a connection with an unread response."""
        holder = AccountHolder(self.accounts, Mock())
        transport = Mock(get_write_buffer_size=lambda: 0, get_extra_info=lambda _: None)
        holder.watch_for_stalls(transport, lambda: not self.is_gateway_slow)
        holder.take(pool, size).set_awaited(True)
        return holder

    def add_waiter(self) -> None:
        assert not fill_pool(self.accounts, POOL).reserve(POOL, SIZE, None).is_granted

    def run(self, seconds: int, reader: AccountHolder | None = None, rate: int = 0) -> None:
        for _ in range(seconds):
            if reader is not None:
                reader.traffic_bytes += rate
            self.stalls.sweep()


@pytest.fixture
def gateway() -> Gateway:
    made = Gateway()
    made.add_waiter()
    return made


@pytest.mark.parametrize(("seconds", "is_dropped"), [(9, False), (10, True)])
def test_a_stall_may_last_ten_seconds(gateway: Gateway, seconds: int, is_dropped: bool) -> None:
    reader = gateway.reader()
    gateway.run(1 + seconds)
    assert reader.evict.called == is_dropped


@pytest.mark.parametrize(("rate", "is_dropped"), [(3900, True), (4000, False), (8000, False)])
def test_a_slow_link_is_no_stall(gateway: Gateway, rate: int, is_dropped: bool) -> None:
    reader = gateway.reader()
    gateway.run(100, reader, rate)
    assert reader.evict.called == is_dropped


def test_a_stall_ends_only_when_somebody_waits_for_its_pool() -> None:
    gateway = Gateway()
    reader, watcher = gateway.reader(), gateway.reader(pool=PoolNumber.CHUNKS)
    gateway.run(100)
    assert not reader.evict.called
    gateway.add_waiter()
    gateway.run(1)
    assert reader.evict.called and not watcher.evict.called


def test_the_gateways_own_delay_does_not_count(gateway: Gateway) -> None:
    reader = gateway.reader()
    for _ in range(5):
        gateway.is_gateway_slow = not gateway.is_gateway_slow
        gateway.run(8)
    assert not reader.evict.called


def test_the_largest_go_first(gateway: Gateway) -> None:
    readers = [gateway.reader(size) for size in (3 * SIZE, 2 * SIZE, SIZE)]
    gateway.run(11)
    assert [reader.evict.called for reader in readers] == [True, True, False]


@pytest.mark.parametrize(("streams", "are_dropped"), [(60, False), (70, True)])
def test_paused_streams_may_hold_a_quarter_of_the_chunks(streams: int, are_dropped: bool) -> None:
    gateway = Gateway()
    size = BUDGET.chunks * 2 // 3 // 256
    readers = [gateway.reader(size, PoolNumber.CHUNKS) for _ in range(streams)]
    others = fill_pool(gateway.accounts, PoolNumber.CHUNKS, free=streams * size)
    assert not others.reserve(PoolNumber.CHUNKS, size, None).is_granted
    gateway.run(100)
    assert {reader.evict.called for reader in readers} == {are_dropped}
