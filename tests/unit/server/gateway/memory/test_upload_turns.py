"""Which large request may go on while a gateway's memory is tight."""

from functools import partial

from kvnode.base.limits import MIB
from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.memory.accounts import AccountHolder, MemoryAccounts


class Queue:
    """Uploads that each hold `held` bytes, and wait for `size` more. 480 MiB can be reserved."""

    def __init__(self, count: int, held: int, size: int) -> None:
        self.accounts = MemoryAccounts(GatewayBudget())
        self.holders = [AccountHolder(self.accounts, lambda: None) for _ in range(count)]
        self.resumed: list[AccountHolder] = []
        for holder in self.holders:
            holder.add(held)
        for holder in self.holders:
            assert holder.wait_if_congested(partial(self.resumed.append, holder), size)

    def tick(self, count: int) -> int:
        """Returns how many have been resumed so far."""
        for _ in range(count):
            self.accounts.tick()
        self.accounts.check()
        return len(self.resumed)


def test_slow_uploads_get_turns_as_far_as_they_fit() -> None:
    queue = Queue(300, held=MIB, size=60 * MIB)
    assert queue.tick(100) == 3
    queue.resumed[0].message_done()
    assert queue.resumed == queue.holders[:4]


def test_uploads_that_fill_the_memory_finish_one_by_one() -> None:
    queue = Queue(600, held=MIB, size=MIB)
    assert queue.tick(1) == 1
    for holder in queue.holders[:100]:
        assert queue.resumed[-1] is holder
        holder.message_done()


def test_no_upload_follows_while_finished_ones_pile_up() -> None:
    queue = Queue(300, held=MIB, size=200 * MIB)
    assert queue.tick(1) == 1
    queue.resumed[0].add(250 * MIB)
    queue.resumed[0].message_done()
    assert queue.tick(10) == 1
    queue.resumed[0].close()
    assert queue.tick(1) == 2


def test_stalled_uploads_only_delay_others() -> None:
    """The gateway overdraws 10 MiB per second, which is 100 ticks."""
    queue = Queue(500, held=MIB, size=10 * MIB)
    assert queue.tick(100) == 1
    assert queue.tick(1) == 2
