"""ASGI types, and the request and response helpers that all HTTP endpoints share.

Each scope has a "holder": the `AccountHolder` that is charged for the memory of the request. Its
"client" is the address of the connection.

In a chunked HTTP/1.1 response, the body of each event is one chunk. To send a chunk in several
events, give each a "chunk_bytes_left": the number of the chunk's bytes that follow its body.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, MutableMapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any
from urllib.parse import unquote

Scope = MutableMapping[str, Any]
AsgiEvent = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[AsgiEvent]]
Send = Callable[[AsgiEvent], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]
Headers = Sequence[tuple[bytes, bytes]]

TEXT = (b"content-type", b"text/plain; charset=utf-8")
JSON = (b"content-type", b"application/json")


class DisconnectedError(Exception):
    """The client has disconnected, so there is nobody to respond to."""


class ResponseState(Enum):
    """How much of a response has been sent."""

    UNSENT = auto()
    STARTED = auto()
    COMPLETE = auto()


@dataclass
class HttpResponse:
    """A complete response. It is also an ASGI application that sends itself."""

    status: int
    body: bytes = b""
    headers: Headers = ()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        kind = "websocket.http" if scope["type"] == "websocket" else "http"
        headers = [*self.headers, (b"content-length", b"%d" % len(self.body))]
        await send({"type": f"{kind}.response.start", "status": self.status, "headers": headers})
        await send({"type": f"{kind}.response.body", "body": self.body})


PageHandler = Callable[[Scope], Awaitable[HttpResponse]]


def text_response(status: int, text: str, *headers: tuple[bytes, bytes]) -> HttpResponse:
    """Return plain text with a final newline, the way Go's net/http formats errors."""
    nosniff = (b"x-content-type-options", b"nosniff")
    return HttpResponse(status, f"{text}\n".encode(), [TEXT, nosniff, *headers])


def http_scope(scheme: str, method: str, target: bytes, headers: Headers, user: str) -> Scope:
    """Return the parts of an ASGI scope that kvnode uses. `user` is from the client certificate."""
    path, _, query = target.partition(b"?")
    return {
        "type": "http",
        "scheme": scheme,
        "method": method,
        "headers": headers,
        "common_name": user,
        "path": unquote(path.decode("latin-1")) or "/",
        "query_string": query,
    }


def request_cost(target: bytes, headers: Headers) -> int:
    """Estimate the memory that a request's task and parsed headers take, in bytes."""
    return 8192 + 3 * len(target) + sum(256 + 3 * len(name + value) for name, value in headers)


def header(scope: Scope, name: bytes) -> str:
    """Return the first header with this lower-case name, or an empty string."""
    return next((value.decode("latin-1") for key, value in scope["headers"] if key == name), "")


async def body_chunks(receive: Receive) -> AsyncIterator[bytes]:
    """Yield a request's body, or a WebSocket's messages as lines. Raises DisconnectedError."""
    while True:
        message = await receive()
        if message["type"] == "http.request":
            yield message["body"]
            if not message["more_body"]:
                return
        elif message["type"] == "websocket.receive":
            yield message["bytes"] + b"\n"
        else:
            raise DisconnectedError
