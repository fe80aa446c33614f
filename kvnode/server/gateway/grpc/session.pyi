from collections.abc import Callable
from typing import Final

from kvnode.base.connections.source_address import SocketAddress
from kvnode.server.gateway.grpc.python_calls import InProcessStreams
from kvnode.server.gateway.memory.accounts import AccountHolder

class SessionOwner: ...

class Http2Session:
    peer: Final[SocketAddress]
    holder: Final[AccountHolder]
    def __init__(
        self,
        owner: SessionOwner,
        streams: InProcessStreams,
        holder: AccountHolder,
        *,
        evict: Callable[[], object],
        web: bool,
        name: bytes,
        peer: SocketAddress,
        max_streams: int,
        header_bytes_max: int,
        ping_min_us: int,
    ) -> None: ...
    def send_headers(self, stream_id: int, headers: list[tuple[bytes, bytes]]) -> None: ...
    def reset_stream(self, stream_id: int, code: int = ...) -> int: ...
    def request_write(self) -> None: ...
    def widen(self, stream_id: int, n: int) -> None: ...
