from collections.abc import Callable
from typing import Final

from kvnode.base.connections.source_address import SocketAddress
from kvnode.server.gateway.grpc.calls import MethodHandler
from kvnode.server.gateway.grpc.connection import Http2
from kvnode.server.gateway.memory.accounts import AccountHolder

class WebCall:
    method: Final[str]
    target: Final[bytes]
    name: Final[bytes]
    peer: Final[SocketAddress]
    connection: Final[AccountHolder]
    author: Final[bytes]
    headers: Final[list[tuple[bytes, bytes]]]
    whole: Final[bool]
    gone: Final[bool]
    on_change: Callable[[], object] | None
    def take(self, ahead_bytes: int = 0) -> bytes: ...
    def start(self, status: int, headers: list[tuple[bytes, bytes]]) -> None: ...
    def listen(self, on_change: Callable[[], object]) -> None: ...
    def send_window(self) -> int: ...
    def write(self, data: bytes) -> None: ...
    def end(self) -> None: ...
    def abort(self) -> None: ...

class WebCalls(MethodHandler):
    def __init__(self, http2: Http2, handler: Callable[[WebCall], object]) -> None: ...
