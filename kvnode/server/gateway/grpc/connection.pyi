import asyncio
from collections.abc import Callable
from typing import Final

from kvnode.base.connections.source_address import SocketAddress
from kvnode.server.gateway.admission.admission import Admission
from kvnode.server.gateway.grpc.python_calls import InProcessStreams
from kvnode.server.gateway.grpc.session import SessionOwner
from kvnode.server.gateway.memory.accounts import MemoryAccounts

class Http2(InProcessStreams):
    buffer: Final[bytearray]
    short_buffer: Final[memoryview]
    connections: Final[int]
    goaways: Final[int]
    reading: Final[bool]
    needs_flush: Final[bool]
    def __init__(
        self,
        *,
        accounts: MemoryAccounts,
        admission: Admission | None = None,
        max_streams: int = 0xFFFFFFFF,
        max_message_bytes: int = 2 << 20,
        header_bytes_max: int = 65536,
        ping_min_us: int = 500_000,
        ping_interval_us: int = 7_200_000_000,
        ping_timeout_us: int = 20_000_000,
    ) -> None: ...
    def hold(self, on: bool) -> None: ...
    def attach(
        self,
        *,
        on_work: Callable[[], object],
        on_parked: Callable[[int, int], object],
    ) -> None: ...
    def drain(self) -> None: ...
    def finish_drain(self) -> None: ...
    @property
    def idle(self) -> bool: ...
    def flush(self) -> bool: ...
    def tick(self) -> None: ...

class Connection(SessionOwner, asyncio.BufferedProtocol):
    def __init__(
        self,
        http2: Http2,
        transport: asyncio.Transport,
        web: bool = False,
        name: bytes = b"",
        peer: SocketAddress = None,
        author: bytes = b"",
    ) -> None: ...
    def received(self, data: bytes) -> None: ...
    def throttle(self) -> int: ...
    def end_if_idle(self) -> bool: ...
    def has_output(self) -> bool: ...
