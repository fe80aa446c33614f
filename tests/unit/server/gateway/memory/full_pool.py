"""Takes the memory of a pool away from the clients of a test."""

from kvnode.server.gateway.memory.accounts import AccountHolder, MemoryAccounts
from kvnode.server.gateway.memory.pools import PoolNumber


def fill_pool(accounts: MemoryAccounts, pool: PoolNumber, free: int = 0) -> AccountHolder:
    """Returns a client that holds all but `free` bytes of the pool, until it is closed."""
    holder = AccountHolder(accounts, None)
    size = getattr(accounts.budget, pool.name.lower()) - free
    for _ in range(2):  # more than half would be an oversized message
        holder.take(pool, size // 2)
    return holder
