"""Large messages get their memory in the order of their arrival, and never more than the pool."""

import random
from functools import partial

import pytest

from kvnode.base.limits import MIB
from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.memory.accounts import AccountHolder, MemoryAccounts, PoolMemory
from kvnode.server.gateway.memory.connection_loan import ConnectionLoan
from kvnode.server.gateway.memory.pools import PoolNumber

BUDGET = GatewayBudget()
POOL = PoolNumber.REQUESTS
HALF = BUDGET.requests // 4  # of the pool for the larger requests
LEAST = BUDGET.requests // 32  # that is not medium


class Messages:
    def __init__(self) -> None:
        self.accounts = MemoryAccounts(BUDGET)
        self.holder = AccountHolder(self.accounts, None)
        self.resumed: list[int] = []
        self.asked: list[PoolMemory] = []

    def reserve(self, *sizes: int) -> None:
        for size in sizes:
            resume = partial(self.resumed.append, len(self.asked))
            self.asked.append(self.holder.reserve(POOL, size, resume))

    def release(self, number: int) -> None:
        self.asked[number].release()
        self.accounts.pools.grant_waiting()
        self.accounts.check()

    def granted(self) -> list[int]:
        return [number for number, memory in enumerate(self.asked) if memory.is_granted]


@pytest.mark.parametrize("total", [16 * MIB, 207 * MIB, BUDGET.total, 12345678901])
def test_the_sum_fits_the_limit(total: int) -> None:
    budget = GatewayBudget(total)
    terms = budget.general, budget.requests, budget.sorts, budget.responses, budget.chunks
    assert total - len(terms) < sum(terms) <= total


def test_a_smaller_message_waits_behind_a_larger_one() -> None:
    messages = Messages()
    messages.reserve(HALF, HALF - LEAST, HALF, LEAST)
    assert messages.granted() == [0, 1]
    messages.release(0)
    assert messages.resumed == [2, 3]


def test_medium_messages_wait_only_for_each_other() -> None:
    messages = Messages()
    messages.reserve(HALF, HALF, LEAST, *[LEAST - 1] * 17)
    assert messages.granted() == [0, 1, *range(3, 19)]


def test_a_message_that_leaves_the_queue_makes_way() -> None:
    messages = Messages()
    messages.reserve(HALF, HALF - LEAST, HALF, LEAST)
    messages.release(2)
    assert messages.resumed == [3]


def test_oversized_messages_exclude_only_each_other() -> None:
    messages = Messages()
    messages.reserve(HALF + 1, 10 * HALF, HALF, HALF)
    assert messages.granted() == [0, 2, 3]
    messages.release(0)
    assert messages.resumed == [1]


def test_freed_memory_asks_for_a_turn_only_if_the_next_message_fits() -> None:
    messages = Messages()
    turns = []
    messages.accounts.pools.request_turn = partial(turns.append, None)
    messages.reserve(HALF, HALF - LEAST, LEAST, HALF)
    messages.release(2)
    assert not turns
    messages.release(1)
    assert len(turns) == 1


@pytest.mark.parametrize("seed", range(5))
def test_random_messages_are_all_served_in_order(seed: int) -> None:
    rng = random.Random(seed)
    messages = Messages()
    for _ in range(300):
        messages.reserve(rng.randint(LEAST, rng.choice([2 * LEAST, HALF])))
        if rng.random() < 0.6:
            messages.release(rng.choice(messages.granted()))
        assert messages.accounts.pools.used(POOL) <= 2 * HALF
    while granted := messages.granted():
        messages.release(rng.choice(granted))
    assert messages.resumed and messages.resumed == sorted(messages.resumed)
    assert messages.accounts.pools.waiting(POOL) == messages.accounts.charged_bytes == 0


def test_many_connections_borrow_half_of_each_pool() -> None:
    messages = Messages()
    loan = ConnectionLoan(messages.accounts)
    messages.reserve(HALF, LEAST)
    connections = AccountHolder(messages.accounts, None, BUDGET.general_connections)
    assert not loan.update()
    messages.release(0)
    assert loan.update()
    assert BUDGET.general_connections + messages.accounts.pools.used_bytes > BUDGET.connections
    messages.reserve(HALF)
    assert messages.granted() == [1]
    connections.close()
    assert loan.update() and messages.accounts.pools.grant_waiting()
