from collections.abc import Callable
from typing import Any, Final

from kvnode._core.admission.admission import Login
from kvnode._core.admission.request_reports import RequestReports
from kvnode._core.gateway.accepted_sockets import AcceptedSockets
from kvnode._core.gateway.responses import ResponseWriter
from kvnode.base.connections.authors import ClientIdentity
from kvnode.base.connections.source_address import SocketAddress

class NativeConnections(ResponseWriter):
    reports: Final[RequestReports]
    sends: Final[int]
    needs_flush: Final[bool]
    def __init__(
        self, functions: Callable[[str], int | None], socket: int, sockets: AcceptedSockets
    ) -> None: ...
    def respond_to_request(
        self,
        number: int,
        generation: int,
        request_id: int,
        size: int,
        kind: int,
        code: int,
        body: bytes = b"",
    ) -> None: ...
    def on_hello(
        self, number: int, generation: int, peer: SocketAddress, name: bytes
    ) -> ClientIdentity: ...
    def accept_hello(
        self,
        number: int,
        generation: int,
        session: int,
        user: int,
        login: Login | None,
        credit: int,
        body: bytes,
    ) -> None: ...
    def reject(self, number: int, generation: int, code: int, text: bytes) -> None: ...
    def is_open(self, number: int, generation: int) -> bool: ...
    def add_charge(self, number: int, generation: int, n: int) -> bool: ...
    def remote(self, number: int) -> str: ...
    def descriptor(self, number: int, generation: int) -> int: ...
    def evict(self, number: int) -> None: ...
    def expire(self, now_us: int) -> int: ...
    def leave(self) -> None: ...
    def check(self) -> None: ...
    @property
    def connections(self) -> int: ...
    @property
    def wants_turn(self) -> bool: ...
    def take_events(self) -> list[tuple[Any, ...]]: ...
