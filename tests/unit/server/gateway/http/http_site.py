"""Fakes for testing the HTTP/1.1 server without a node.

`FakeSite` maps RPC paths to handlers. A unary handler takes the request and returns the response or
raises Refused. A streaming handler also receives the `FakeCall`. `Served` runs an HttpServer on a
loopback port in the current event loop.
"""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar

from kvnode.config.memory_plan import GatewayBudget
from kvnode.config.node_config import Config
from kvnode.proto import rpc_pb2
from kvnode.server.gateway.handlers.errors import Refused
from kvnode.server.gateway.handlers.rpc_table import RPCS
from kvnode.server.gateway.http.server import HttpServer
from kvnode.server.gateway.member.status import MemberStatus
from kvnode.server.gateway.memory.accounts import MemoryAccounts

PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"
WATCH, ALIVE = "/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"
STATUS = MemberStatus(4096, 2048, 1 << 31, 7, 20, 20, 2)


class FakeCall:
    """One local call as the site's handlers see it."""

    def __init__(self, site: FakeSite, path: str, on_message: Any, on_end: Any) -> None:
        self.site = site
        self.rpc = RPCS[path]
        self.reply = on_message
        self.end = on_end
        self.got: list[Any] = []
        self.half_closed = self.is_finished = self.cancelled = self.paused = False
        self.timeout: float | None = None
        self.on_got: Callable[[FakeCall, Any], None] | None = None

    def send(self, raw: bytes) -> None:
        request = self.rpc.request.FromString(raw)
        self.got.append(request)
        handler = self.site.handlers[self.rpc.path]
        if self.rpc.client_streams or self.rpc.server_streams:
            handler(self, request)
            return
        try:
            answer = handler(request)
        except Refused as refused:
            self.end(int(refused.status), refused.text)
            return
        if answer is not None:
            self.reply(answer.SerializeToString())
            self.end(0, "")

    def half_close(self) -> None:
        self.half_closed = True

    def set_timeout(self, seconds: float) -> None:
        self.timeout = seconds

    def describe_caller(self, is_visible: bool, delay_seconds: float) -> None:
        self.is_caller_visible = is_visible

    def cancel(self) -> None:
        self.cancelled = True

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        self.paused = False


class FakeSite:
    """Serves `handlers` and records every call in `calls`."""

    member_id = 7
    cluster_id = 11
    command: ClassVar[list[str]] = ["kvnode", "serve"]

    def __init__(self, **flags: Any) -> None:
        self.config = Config(**flags)
        self.accounts = MemoryAccounts(GatewayBudget())
        self.handlers: dict[str, Any] = {}
        self.calls: list[FakeCall] = []
        self.metadata: list[dict[str, str] | None] = []
        self.state = STATUS
        self.auth = False
        self.not_ready = ""
        self.reads: list[rpc_pb2.RangeRequest] = []
        self.read_code: int | None = 0
        self.probes: list[tuple[str, str, bool]] = []

    def auth_enabled(self) -> bool:
        return self.auth

    def status(self, is_brief: bool = False) -> MemberStatus:
        return self.state

    def downgrade(self) -> str:
        return self.state.downgrade

    def why_not_ready(self) -> str:
        return self.not_ready

    def alarm(self, *alarms: int) -> None:
        self.state = dataclasses.replace(self.state, alarms=tuple((a, 7) for a in alarms))

    def open_local(
        self,
        path: str,
        on_message: Any,
        on_end: Any,
        metadata: dict[str, str] | None = None,
        user: int = 0,
        peer: object = None,
        author: bytes = b"",
        connection: object = None,
    ) -> FakeCall:
        call = FakeCall(self, path, on_message, on_end)
        self.calls.append(call)
        self.metadata.append(metadata)
        return call

    def read(self, body: bytes, done: Any) -> None:
        self.reads.append(rpc_pb2.RangeRequest.FromString(body))
        if self.read_code is not None:
            done(self.read_code, b"")

    def request_turn(self) -> None:
        """Does nothing, because these calls complete without a turn."""

    async def metrics(self) -> bytes:
        return b"# HELP up x\n"

    def count_probe(self, kind: str, name: str, good: bool) -> None:
        self.probes.append((kind, name, good))


class _First(asyncio.Protocol):
    """Hands a connection over when its first bytes arrive, like the gateway's listener."""

    def __init__(self, http: HttpServer) -> None:
        self.http = http

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.http.on_connection(self.transport, data)  # type: ignore[arg-type]


class Served:
    """An async context manager that runs an HttpServer on a free port."""

    def __init__(self, site: Any, metrics_only: bool = False) -> None:
        self.site = site
        self.metrics_only = metrics_only

    async def __aenter__(self) -> Served:
        loop = asyncio.get_running_loop()
        self.http = HttpServer(self.site, self.metrics_only)
        self.server = await loop.create_server(lambda: _First(self.http), "127.0.0.1", 0)
        self.port = self.server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: Any) -> None:
        self.server.close()
        self.http.drain()

    async def open(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.port, limit=1 << 24)

    async def raw(self, request: bytes) -> bytes:
        """Sends raw bytes and reads until the server closes the connection."""
        reader, writer = await self.open()
        writer.write(request)
        try:
            return await asyncio.wait_for(reader.read(-1), 20)
        finally:
            writer.close()

    async def ask(
        self, method: str, target: str, body: bytes | None = None, **headers: str
    ) -> tuple[int, dict[str, str], bytes]:
        """Sends one request on a new connection and returns the parsed response."""
        given = {"host": "x", "connection": "close"}
        given |= {k.replace("_", "-"): v for k, v in headers.items()}
        if body is not None:
            given["content-length"] = str(len(body))
        lines = [f"{method} {target} HTTP/1.1", *(f"{k}: {v}" for k, v in given.items())]
        raw = await self.raw("\r\n".join([*lines, "", ""]).encode() + (body or b""))
        return parse_response(raw)


Case = Callable[[FakeSite, Served], Awaitable[None]]


def serve(case: Case, site: FakeSite | None = None, metrics_only: bool = False) -> None:
    """Runs a test case against a new server."""

    async def run() -> None:
        made = site or FakeSite()
        made.handlers.setdefault(PUT, lambda request: rpc_pb2.PutResponse())
        async with Served(made, metrics_only) as served:
            await asyncio.wait_for(case(made, served), 30)

    asyncio.run(run())


def parse_response(raw: bytes) -> tuple[int, dict[str, str], bytes]:
    """Returns the status, the headers with lowercase names, and the reassembled body."""
    head, _, body = raw.partition(b"\r\n\r\n")
    status, *lines = head.decode().split("\r\n")
    headers = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.lower()] = value.strip()
    if headers.get("transfer-encoding") == "chunked":
        parts = []
        while body:
            size, _, body = body.partition(b"\r\n")
            length = int(size, 16)
            parts.append(body[:length])
            body = body[length + 2 :]
        body = b"".join(parts)
    return int(status.split()[1]), headers, body
