"""Calls the Python handlers that `routes` registers, by path and without HTTP/2."""

from collections.abc import Callable
from typing import Any

from kvnode.server.gateway.handlers.rpc_table import RPCS


class Call:
    """One call as a handler sees it. Records the responses and the status."""

    def __init__(self) -> None:
        self.on_message: Callable[[bytes], None] = lambda data: None
        self.on_half_close: Callable[[], None] = lambda: None
        self.on_gone: Callable[[], None] = lambda: None
        self.on_writable: Callable[[], None] = lambda: None
        self.client = 0, b"", b"", b""
        self.peer = None
        self.metadata: dict[str, str] = {}
        self.sent: list[bytes] = []
        self.status: int | None = None
        self.text = ""

    def listen(self, *, on_message: Any, on_half_close: Any, on_gone: Any) -> None:
        self.on_message = on_message
        self.on_half_close = on_half_close or self.on_half_close
        self.on_gone = on_gone

    def when_writable(self, callback: Callable[[], None]) -> None:
        self.on_writable = callback

    def send_window(self) -> int:
        return 1

    def send(self, message: bytes) -> None:
        assert self.status is None, "a message was sent after the call finished"
        self.sent.append(message)

    def finish(self, status: int = 0, text: str = "") -> None:
        assert self.status is None, "finished twice"
        self.status, self.text = status, text


class Router:
    """Holds the registered handlers. `open` and `call` play the part of a client."""

    def __init__(self) -> None:
        self.handlers: dict[str, Callable[[Any], None]] = {}
        self.client_streams: set[str] = set()

    def route_python(
        self,
        path: str,
        handler: Callable[[Any], None],
        client_streams: bool = False,
        server_streams: bool = False,
    ) -> None:
        assert path not in self.handlers, f"{path} was registered twice"
        assert server_streams == RPCS[path].server_streams
        self.handlers[path] = handler
        if client_streams:
            self.client_streams.add(path)

    def open(self, path: str) -> Call:
        """Starts a call as if only its headers had arrived."""
        call = Call()
        self.handlers[path](call)
        return call

    def call(self, path: str, request: Any) -> Any:
        """Sends one request. Returns the decoded response, or (status, text) on error."""
        call = self.open(path)
        if call.status is None:
            data = request if isinstance(request, bytes) else request.SerializeToString()
            call.on_message(data)
        assert call.status is not None, "the handler did not respond"
        if call.status:
            return call.status, call.text
        (body,) = call.sent
        return RPCS[path].response.FromString(body)
