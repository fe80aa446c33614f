from collections.abc import Callable
from typing import Final

from kvnode.base.connections.source_address import SocketAddress

class MemoryAccounts:
    one_max: Final[int]
    all_max: Final[int]
    in_bytes: Final[int]
    out_bytes: Final[int]
    shared_bytes: Final[int]
    clients: Final[int]
    fixed_bytes: Final[int]
    pending_max: Final[int]
    overloaded: bool
    exhausted: bool
    measure: Callable[[], None] | None
    holders: Final[set[Holder]]
    def __init__(self, *, one_max: int = ..., all_max: int = ...) -> None: ...
    def can_connect(self) -> bool: ...
    def check(self) -> int: ...
    def tick(self) -> bool: ...

class Holder:
    accounts: Final[MemoryAccounts]
    evict: Final[Callable[[], object] | None]
    size: Final[int]
    over_limit: Final[bool]
    author: bytes
    def __init__(
        self, accounts: MemoryAccounts, evict: Callable[[], object], fixed: int = 0
    ) -> None: ...
    def add(self, n: int) -> None: ...
    def set_buffered(self, n: int) -> None: ...
    def must_wait(self, resume: Callable[[], object]) -> bool: ...
    def message_done(self) -> int: ...
    def close(self) -> int: ...
    def set_peer(self, peer: SocketAddress) -> None: ...
