"""Each message of a JSON stream is one HTTP chunk, but its text is never in memory as a whole."""

import asyncio
import json
import tracemalloc
from unittest.mock import Mock

import pytest

from kvnode.base.limits import MIB
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.handlers.task_throttle import DIRECT_WAKES_MAX
from tests.oracle import json_mapping
from tests.support.waiting import async_wait_until
from tests.unit.server.gateway.http.http_site import WATCH, FakeSite, Served, serve


def response_with(count: int, value_bytes: int) -> rpcpb.WatchResponse:
    kv = {"key": b"k", "value": bytes(value_bytes), "stamp": {"message": "größer"}}
    return rpcpb.WatchResponse(events=[{"kv": kv}] * count)


async def watch(
    site: FakeSite, served: Served, raw: bytes, headers: bytes = b""
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Opens a stream whose first message is `raw`, and reads the response's headers."""
    site.handlers[WATCH] = lambda call, request: call.reply(raw)
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
    writer.write(b"POST /v3/watch HTTP/1.1\r\nHost: x\r\n%sContent-Length: 2\r\n\r\n{}" % headers)
    await reader.readuntil(b"\r\n\r\n")
    return reader, writer


async def read_chunk(reader: asyncio.StreamReader) -> bytes:
    chunk = await reader.readexactly(int(await reader.readline(), 16))
    assert await reader.readline() == b"\r\n"
    return chunk


@pytest.mark.parametrize(("count", "value_bytes"), [(100, 1000), (90, 1000), (1, MIB), (5000, 1)])
def test_a_message_is_one_chunk(count: int, value_bytes: int) -> None:
    async def case(site: FakeSite, served: Served) -> None:
        first = response_with(count, value_bytes)
        reader, writer = await watch(site, served, first.SerializeToString())
        others = response_with(1, 1), first
        for response in others:
            site.calls[0].reply(response.SerializeToString())
        site.calls[0].end(14, "stopped")
        for response in first, *others:
            assert await read_chunk(reader) == b'{"result":%s}\n' % json_mapping.encode(response)
        assert json.loads(await read_chunk(reader))["error"]["message"] == "stopped"
        assert await read_chunk(reader) == b""
        writer.close()

    serve(case)


def test_the_last_message_and_the_end_of_a_stream_share_a_write() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        raw = response_with(1, 1).SerializeToString()
        _, writer = await watch(site, served, raw)
        (connection,), (call,) = served.http.connections, site.calls
        connection.transport = transport = Mock(wraps=connection.transport)
        call.is_finished = True
        call.reply(raw)
        call.end(0, "")
        ((data,),) = (write.args for write in transport.write.mock_calls)
        assert b'{"result":' in data and data.endswith(b"\r\n0\r\n\r\n")
        writer.close()

    serve(case)


@pytest.mark.full
def test_a_huge_message_takes_little_memory() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        raw = response_with(2000, 10_000).SerializeToString()
        tracemalloc.start()
        try:
            reader, writer = await watch(site, served, raw)
            bytes_left = int(await reader.readline(), 16)
            assert bytes_left > len(raw)
            while bytes_left:
                bytes_left -= len(await reader.readexactly(min(bytes_left, 65536)))
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak_bytes < len(raw) / 4
        writer.close()

    serve(case)


@pytest.mark.full
def test_a_deadline_within_a_message_ends_the_stream_after_it() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        raw = response_with(2000, 10_000).SerializeToString()
        reader, writer = await watch(site, served, raw, b"Grpc-Timeout: 1m\r\n")
        await async_wait_until(lambda: site.calls[0].cancelled)
        assert len(json.loads(await read_chunk(reader))["result"]["events"]) == 2000
        assert json.loads(await read_chunk(reader))["error"]["code"] == 4
        writer.close()

    serve(case)


def test_a_burst_of_messages_lets_other_clients_run() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        raw = response_with(1, 1).SerializeToString()
        reader, writer = await watch(site, served, raw)
        (connection,) = served.http.connections
        connection.transport = Mock(wraps=connection.transport)
        for _ in range(2 * DIRECT_WAKES_MAX):
            site.calls[0].reply(raw)
        assert connection.transport.write.call_count <= DIRECT_WAKES_MAX
        for _ in range(1 + 2 * DIRECT_WAKES_MAX):
            assert b"events" in await read_chunk(reader)
        writer.close()

    serve(case)
