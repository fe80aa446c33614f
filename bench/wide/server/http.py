"""The interfaces over HTTP/1.1: the JSON API, and its WebSockets.

Responses are parsed here, because h11 would cost the client more than a request costs the server.
"""

import asyncio
import json
import re
from base64 import b64encode
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from google.protobuf import json_format
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosedOK
from websockets.typing import Subprotocol

from bench.wide.server.connection import Connection, RefusedError, Stream, over_stream
from kvnode.server.gateway.handlers.rpc_table import Rpc
from kvnode.server.gateway.http.json_gateway import PATHS

HTTP_PATHS = {rpc: path for path, rpc in reversed(PATHS.items())}
BUFFER_BYTES = 1 << 20
_CONTENT_LENGTH = re.compile(rb"(?i)\r\ncontent-length: *(\d+)")


class _Socket:
    """A persistent HTTP/1.1 connection. As a `Stream`, it yields the lines of a response."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def send(self, body: bytes) -> None:
        self._writer.write(body)

    async def fetch(self, request: bytes) -> bytes:
        """Returns the body of the response. Errors: RefusedError unless its status is 200."""
        self.send(request)
        head = await self.read_head()
        if length := _CONTENT_LENGTH.search(head):
            body = await self._reader.readexactly(int(length[1]))
        else:
            chunks = []
            while chunk := await self._read_chunk():
                chunks.append(chunk)
            body = b"".join(chunks)
        if not head.startswith(b"HTTP/1.1 200") or body.startswith(b'{"error"'):
            raise RefusedError(f"{head.splitlines()[0].decode()}: {body.decode()}")
        return body

    async def read_head(self) -> bytes:
        return await self._reader.readuntil(b"\r\n\r\n")

    async def receive(self) -> bytes | None:
        """Both servers end a chunk at the end of each line."""
        chunks = []
        while chunk := await self._read_chunk():
            chunks.append(chunk)
            if chunk.endswith(b"\n"):
                break
        return b"".join(chunks) or None

    def close(self) -> None:
        self._writer.close()

    async def _read_chunk(self) -> bytes:
        size = int(await self._reader.readline(), 16)
        if not size:
            while await self._reader.readline() != b"\r\n":  # trailers
                pass
            return b""
        return (await self._reader.readexactly(size + 2))[:-2]


class Json(Connection):
    """A stream has a connection of its own. A keep-alive is one POST, as Patroni sends it."""

    @staticmethod
    def offers(rpc: Rpc) -> bool:
        return rpc.path in HTTP_PATHS

    async def open(self) -> None:
        self._url = urlsplit(self.store.urls[self.member])
        self._headers = {"Authorization": self.store.token} if self.store.token else {}
        self._socket = await self._connect()
        self.cleanup.callback(self._socket.close)

    def getter(self, path: str) -> Callable[[], Awaitable[bytes]]:
        """Returns a function that returns a page."""
        return partial(self._socket.fetch, self._http_request("GET", path))

    async def sender(self, rpc: Rpc, body: bytes) -> Callable[[], Awaitable[bytes]]:
        return partial(self._socket.fetch, self._http_request("POST", HTTP_PATHS[rpc.path], body))

    async def open_stream(self, rpc: Rpc, body: bytes) -> Stream:
        socket = await self._connect()
        socket.send(self._http_request("POST", HTTP_PATHS[rpc.path], body))
        await socket.read_head()
        return socket

    def encode(self, request: Any) -> bytes:
        fields = json_format.MessageToDict(request, preserving_proto_field_name=True)
        return json.dumps(fields).encode()

    def decode(self, rpc: Rpc, body: bytes) -> Any:
        fields = json.loads(body)
        fields = fields["result"] if rpc.server_streams else fields
        return json_format.ParseDict(fields, rpc.response())

    def spell(self, value: bytes) -> bytes:
        return b64encode(value)

    async def _connect(self) -> _Socket:
        host, port, tls = self._url.hostname, self._url.port, self.store.tls_context("http/1.1")
        return _Socket(*await asyncio.open_connection(host, port, ssl=tls, limit=BUFFER_BYTES))

    def _http_request(self, method: str, path: str, body: bytes = b"") -> bytes:
        headers = {"Host": self._url.netloc, **self._headers}
        if body:
            headers |= {"Content-Type": "application/json", "Content-Length": str(len(body))}
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return f"{method} {path} HTTP/1.1\r\n{lines}\r\n".encode() + body


class _WebSocketStream:
    def __init__(self, socket: ClientConnection) -> None:
        self._socket = socket
        self._unsent: list[bytes] = []

    def send(self, body: bytes) -> None:
        self._unsent.append(body)

    async def receive(self) -> bytes | None:
        while self._unsent:
            await self._socket.send(self._unsent.pop(0), text=True)
        try:
            return await self._socket.recv(decode=False)
        except ConnectionClosedOK:
            return None

    def close(self) -> None:
        self._socket.transport.abort()


class WebSocket(Json):
    """Each stream is a WebSocket. The other requests of an operation are POSTs."""

    async def sender(self, rpc: Rpc, body: bytes) -> Callable[[], Awaitable[bytes]]:
        if not rpc.client_streams:
            return await super().sender(rpc, body)
        stream = await self._upgrade(rpc)
        self.cleanup.callback(stream.close)
        return over_stream(stream, body)

    async def open_stream(self, rpc: Rpc, body: bytes) -> Stream:
        stream = await self._upgrade(rpc)
        stream.send(body)
        return stream

    async def _upgrade(self, rpc: Rpc) -> Stream:
        scheme = self._url.scheme.replace("http", "ws")
        token = self.store.token
        socket = await connect(
            f"{scheme}://{self._url.netloc}{HTTP_PATHS[rpc.path]}",
            ssl=self.store.tls_context("http/1.1"),
            # etcd ignores the header Authorization here.
            subprotocols=list(map(Subprotocol, ["Bearer", token])) if token else None,
            compression=None,
            max_size=None,
            proxy=None,
        )
        return _WebSocketStream(socket)
