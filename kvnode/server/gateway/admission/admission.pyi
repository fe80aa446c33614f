from collections.abc import Callable
from typing import Final

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.counters import SharedCounters

class Login:
    user: Final[int]
    used: bool
    def __init__(self, user: int, expires: float = ...) -> None: ...
    def clear_used(self) -> None: ...
    def has_expired(self) -> bool: ...

class Admission:
    auth_enabled: Final[bool]
    epoch: Final[int]
    logins: dict[bytes, Login]
    user_of: Callable[[bytes, bytes], int] | None
    newest: Callable[[], RangeReader | int] | None
    def __init__(self, counters: SharedCounters | None = None) -> None: ...
    def use_snapshot(self, reader: RangeReader | None) -> int: ...
    def attach(
        self, *, user_of: Callable[[bytes, bytes], int], newest: Callable[[], RangeReader | int]
    ) -> None: ...
    def admit(self, user: int, need: int) -> int: ...
