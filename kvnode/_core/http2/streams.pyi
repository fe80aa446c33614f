from collections.abc import Callable, Iterable
from typing import Final

from kvnode._core.admission.admission import Admission
from kvnode._core.admission.memory_accounts import MemoryAccounts
from kvnode._core.http2.calls import Calls, Methods

class Streams(Calls):
    accounts: Final[MemoryAccounts]
    admission: Final[Admission]
    max_message_bytes: Final[int]
    leader: Final[bool]
    on_work: Callable[[], object] | None
    on_parked: Callable[[int, int], object] | None
    def __init__(
        self,
        *,
        accounts: MemoryAccounts | None = None,
        admission: Admission | None = None,
        max_message_bytes: int = ...,
    ) -> None: ...
    @property
    def open_streams(self) -> int: ...
    def route(
        self,
        path: bytes,
        methods: Methods,
        number: int,
        client_streams: bool = False,
        server_streams: bool = False,
        metadata: bool = False,
    ) -> None: ...
    def set_leader(self, has: bool, end_streams: bool = True) -> None: ...
    def end_streams(self, status: int, text: str) -> None: ...
    def keep_open(self, paths: Iterable[str]) -> None: ...
    def unpark(self, number: int, generation: int, code: int) -> None: ...
    def allow_large(self, path: str, message_bytes: int) -> None: ...
    def close_calls(self, status: int, text: str = "") -> None: ...
    def set_clock(self, us: int) -> None: ...
    def set_slow(self, us: int) -> None: ...
    def take_slow(self) -> tuple[list[tuple[str, int, int, tuple[int, bytes, bytes]]], int]: ...
