"""Lets connections take more than their part of the general memory.

Few gateways have so many. So that memory is not set aside: they reserve it from the pools, like a
large message. Each pool keeps a half, which fits any message that is not oversized.
"""

from kvnode.server.gateway.memory.accounts import AccountHolder, MemoryAccounts, PoolMemory


class ConnectionLoan:
    def __init__(self, accounts: MemoryAccounts) -> None:
        self.accounts = accounts
        self.holder: AccountHolder | None = None
        self.halves: list[PoolMemory] = []

    def update(self) -> bool:
        """Take or return the loan as needed. Return whether another connection is covered."""
        if self.accounts.fixed_bytes < self.accounts.budget.general_connections:
            if self.holder is not None:
                self.holder.close()
                self.holder = None
            return True
        if self.holder is None:
            self.holder = AccountHolder(self.accounts, None)
            self.halves = [
                self.holder.reserve(pool, capacity // 2, None)
                for pool, capacity in self.accounts.pools.capacities().items()
            ]
        return all(half.is_granted for half in self.halves)
