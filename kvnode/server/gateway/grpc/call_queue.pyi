from collections.abc import Callable

from kvnode.server.gateway.memory.accounts import MemoryAccounts

class CallQueue:
    def __init__(self, accounts: MemoryAccounts, evict: Callable[[], object]) -> None: ...
