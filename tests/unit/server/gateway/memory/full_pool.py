"""Takes the memory of a pool away from the clients of a test."""

from kvnode.server.gateway.memory.accounts import AccountHolder, MemoryAccounts
from kvnode.server.gateway.memory.pools import PoolNumber


def fill_pool(accounts: MemoryAccounts, pool: PoolNumber, free: int = 0) -> AccountHolder:
    """Returns a client that holds all but `free` bytes of the pool, until it is closed."""
    holder = AccountHolder(accounts, None)
    for number, capacity in accounts.pools.capacities().items():
        if number in (pool, pool + PoolNumber.MEDIUM):
            for _ in range(2):  # more than half would be an oversized message
                holder.take(number, (capacity - free) // 2)
    if pool == PoolNumber.REQUESTS:  # native uploads use the general memory first
        holder.add(accounts.budget.general // 4)
    return holder
