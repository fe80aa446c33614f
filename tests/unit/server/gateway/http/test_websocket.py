"""WebSockets with a fake site: the handshake, frames, pings, charges and the end."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
from unittest.mock import Mock

import pytest
import uvloop
from websockets.frames import Opcode

from kvnode._core.shared import metrics
from kvnode.base import limits
from kvnode.config.memory_plan import GatewayBudget
from kvnode.proto import rpc_pb2
from kvnode.server.gateway.http import json_call, json_gateway
from kvnode.server.gateway.http.websocket import STALL_INTERVALS
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from tests.support.clients.websocket import frame, upgrade
from tests.support.waiting import async_wait_until
from tests.unit.server.gateway.http.http_site import FakeSite, Served, parse_response

ALIVE = upgrade("/v3/lease/keepalive")


def serve(case: Callable[[Served], Awaitable[None]]) -> None:
    async def run() -> None:
        site = FakeSite()
        site.handlers["/etcdserverpb.Lease/LeaseKeepAlive"] = lambda call, request: call.reply(
            rpc_pb2.LeaseKeepAliveResponse(ID=request.ID).SerializeToString()
        )
        async with Served(site) as served:
            await asyncio.wait_for(case(served), 60)

    uvloop.run(run())


async def opened(served: Served) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await served.open()
    writer.write(ALIVE)
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101 ")
    return reader, writer


async def read_frame(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    first, size = await reader.readexactly(2)
    return first & 0x0F, await reader.readexactly(size)


@pytest.mark.parametrize(
    ("old", "new", "status", "text"),
    [
        (b"Version: 13", b"Version: 8", 400, b"Sec-WebSocket-Version"),
        (b"Sec-WebSocket-Key", b"Other", 400, b"Sec-WebSocket-Key"),
        (b"Key: A", b"Key: \x01", 400, b"Failed to open"),
        (b"Key: A", b"Key: \xff", 400, b"Failed to open"),
        (b"Host:", b"Content-Length: 5\r\nHost:", 400, b"Bad Request"),
        (b"Host:", b"Transfer-Encoding: chunked\r\nHost:", 400, b"Bad Request"),
        (b"lease/keepalive", b"nothing", 404, b'{"code":5,"message":"Not Found"}'),
    ],
)
def test_a_refused_handshake(old: bytes, new: bytes, status: int, text: bytes) -> None:
    async def case(served: Served) -> None:
        got, headers, body = parse_response(await served.raw(ALIVE.replace(old, new)))
        assert got == status and text in body
        assert int(headers.get("content-length", len(body))) == len(body)
        assert not served.site.calls

    serve(case)


def test_fragments_with_a_ping_between_them_and_a_close() -> None:
    async def case(served: Served) -> None:
        reader, writer = await opened(served)
        writer.write(
            frame(b'{"ID":7,"\xc3', last=False)
            + frame(b"hi", Opcode.PING)
            + frame(b'\xa9":1}', Opcode.CONT)
        )
        assert await read_frame(reader) == (Opcode.PONG, b"hi")
        assert await read_frame(reader) == (Opcode.TEXT, b'{"result":{"ID":"7"}}')
        writer.write(frame(b"\x03\xe8", Opcode.CLOSE))
        assert await reader.read() == b"\x88\x02\x03\xe8"
        await async_wait_until(lambda: served.site.calls[0].cancelled)

    serve(case)


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"\x81\x00", 1002),
        (frame(b"", Opcode.CONT), 1002),
        (frame(b"\xff"), 1007),
        (b"\x82\xff" + (1 << 40).to_bytes(8, "big"), 1009),
        (None, 1012),
        (frame(b"{}" * limits.HTTP_STREAM_BYTES_MAX)[:14], 1009),
    ],
    ids=["unmasked", "no first fragment", "not UTF-8", "too large", "shutdown", "above 64 KiB"],
)
def test_the_close_frame_says_why(data: bytes | None, code: int) -> None:
    async def case(served: Served) -> None:
        reader, writer = await opened(served)
        writer.write(data) if data else served.http.drain()
        opcode, body = await read_frame(reader)
        assert (opcode, int.from_bytes(body[:2], "big")) == (Opcode.CLOSE, code)
        assert await reader.read() == b""

    serve(case)


@pytest.mark.full
def test_a_silent_client_is_dropped_only_if_its_output_stalls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def case(served: Served) -> None:
        loop, timers = asyncio.get_running_loop(), []

        def call_later(seconds: float, call: Callable[..., None], *arguments: object) -> object:
            if seconds == limits.WEBSOCKET_PING_SECONDS:
                timers.append(lambda: call(*arguments))
            return real(seconds * 1000, call, *arguments)

        real = loop.call_later
        monkeypatch.setattr(loop, "call_later", call_later)
        reader, _writer = await opened(served)
        for _ in range(2 * STALL_INTERVALS):
            timers.pop()()
            assert await read_frame(reader) == (Opcode.PING, b"")
        (connection,) = served.http.connections
        connection.transport = Mock(wraps=connection.transport, get_write_buffer_size=lambda: 1)
        for _ in range(STALL_INTERVALS):
            timers.pop()()
            assert await read_frame(reader) == (Opcode.PING, b"")
        timers.pop()()
        assert await reader.read() == b""
        await async_wait_until(lambda: served.site.calls[0].cancelled)

    serve(case)


def test_only_unreceived_input_is_charged() -> None:
    async def case(served: Served) -> None:
        reader, writer = await opened(served)
        accounts = served.site.accounts

        async def charged_after(data: bytes) -> int:
            writer.write(data + frame(b"", Opcode.PING))
            await read_frame(reader)
            return accounts.in_bytes

        idle = await charged_after(b"")
        assert await charged_after(frame(bytes(100), Opcode.PONG) * 100) == idle
        assert await charged_after(frame(b" " * 30_000, last=False)) == idle + 30_000
        last = frame(b" " * 20_000, Opcode.CONT)
        writer.write(last[:10_000])
        await async_wait_until(lambda: accounts.in_bytes == idle + 40_000)
        writer.write(last[10_000:])
        await async_wait_until(lambda: accounts.in_bytes < idle + 30_000)

    serve(case)


@pytest.mark.parametrize(
    "messages",
    [
        [b"{}" * 100],
        [b'{"x":[{}', *[b",{}"] * 100, b"]}"],
    ],
    ids=["many requests in a message", "a request in many messages"],
)
def test_a_stream_lets_other_clients_run(
    messages: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock advances by a millisecond for each piece of input and each parsed request."""
    attempts, original = [0], json_gateway.parse_stream

    def parse_stream(*arguments: Any) -> Any:
        for request in original(*arguments):
            attempts[0] += 1
            yield request

    monkeypatch.setattr(json_gateway, "parse_stream", parse_stream)
    monkeypatch.setattr(time, "monotonic", lambda: attempts[0] / 1000)

    async def case(served: Served) -> None:
        served.site.handlers["/etcdserverpb.Lease/LeaseKeepAlive"] = lambda *_: None
        _, writer = await opened(served)
        writer.write(b"".join(map(frame, [*messages, b'{"ID":7}'])))
        got = served.site.calls[0].got
        while not got or got[-1].ID != 7:
            before = attempts[0]
            await asyncio.sleep(0)
            assert attempts[0] - before < 10

    serve(case)


@pytest.mark.parametrize("over_websocket", [True, False])
def test_a_client_above_its_limit_is_dropped_and_counted(
    over_websocket: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended = Mock()
    monkeypatch.setattr(metrics, "CLIENTS_ENDED", ended)

    async def case(served: Served) -> None:
        served.site.accounts = MemoryAccounts(GatewayBudget(client=30_000))
        if over_websocket:
            reader, writer = await opened(served)
            writer.write(frame(b" " * 40_000, last=False))
        else:
            reader, writer = await served.open()
            writer.write(b"GET / HTTP/1.1\r\nX: " + b"x" * 40_000)
        with suppress(ConnectionError):
            await reader.read()
        ended.add.assert_called_once_with()

    serve(case)


def test_reading_pauses_while_messages_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """The stream takes one message in each turn of the loop, which is slower than they arrive."""
    monkeypatch.setattr(json_call, "STEP_SECONDS", -1)

    async def case(served: Served) -> None:
        served.site.handlers["/etcdserverpb.Lease/LeaseKeepAlive"] = lambda *_: None
        _, writer = await opened(served)
        (connection,), got = served.http.connections, served.site.calls[0].got
        writer.write(frame(b"{}") * 3000)
        paused = False
        while len(got) < 3000:
            await asyncio.sleep(0)
            if connection.queued_bytes > limits.HTTP_AHEAD_BYTES_MAX:
                paused = True
                assert not connection.transport.is_reading()
        assert paused and connection.transport.is_reading()

    serve(case)
