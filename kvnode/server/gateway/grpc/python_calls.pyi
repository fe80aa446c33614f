from collections.abc import Callable
from typing import Final

from kvnode.base.connections.authors import ClientIdentity
from kvnode.base.connections.source_address import SocketAddress
from kvnode.server.gateway.grpc.call_input import CallInput
from kvnode.server.gateway.grpc.calls import MethodHandler
from kvnode.server.gateway.grpc.streams import Streams
from kvnode.server.gateway.memory.accounts import AccountHolder, MemoryAccounts

class PythonCall:
    path: Final[str]
    done: Final[bool]
    on_message: Callable[[bytes], object] | None
    on_half_close: Callable[[], object] | None
    on_gone: Callable[[], object] | None
    on_writable: Callable[[], object] | None
    metadata: Final[dict[str, str | bytes]]
    @property
    def client(self) -> ClientIdentity: ...
    @property
    def peer(self) -> SocketAddress: ...
    def listen(
        self,
        *,
        on_message: Callable[[bytes], object],
        on_half_close: Callable[[], object] | None,
        on_gone: Callable[[], object],
    ) -> None: ...
    def when_writable(self, callback: Callable[[], object]) -> None: ...
    def send_window(self) -> int: ...
    def send(self, message: bytes) -> None: ...
    def finish(self, status: int = 0, text: str = "") -> None: ...

class PythonMethod(MethodHandler):
    def __init__(
        self, streams: Streams, path: str, handler: Callable[[PythonCall], object]
    ) -> None: ...

class LocalClient:
    is_native: bool

class LocalCall(LocalClient):
    done: Final[bool]
    is_finished: Final[bool]
    peer: Final[SocketAddress]
    def __init__(
        self,
        accounts: MemoryAccounts,
        on_message: Callable[[bytes], object],
        on_end: Callable[[int, str], object],
        peer: SocketAddress,
    ) -> None: ...
    def send(self, message: bytes) -> None: ...
    def half_close(self) -> None: ...
    def set_timeout(self, seconds: float) -> None: ...
    def describe_caller(self, *, is_visible: bool, delay_seconds: float) -> None: ...
    def cancel(self) -> None: ...
    def evict(self) -> None: ...
    def pause(self) -> None: ...
    def resume(self) -> None: ...
    def run(self, callback: Callable[..., object], *arguments: object) -> None: ...

class InProcessStreams(Streams):
    call_input: Final[CallInput]
    def is_native(self, call: dict[str, int]) -> bool: ...
    def route_python(
        self,
        path: str,
        handler: Callable[[PythonCall], object],
        client_streams: bool = False,
        server_streams: bool = False,
    ) -> None: ...
    def open_local(
        self,
        path: str,
        on_message: Callable[[bytes], object],
        on_end: Callable[[int, str], object],
        metadata: dict[str, str] | dict[str, str | bytes] | None = None,
        user: int = 0,
        peer: SocketAddress = None,
        author: bytes = b"",
        connection: AccountHolder | None = None,
    ) -> LocalCall: ...
