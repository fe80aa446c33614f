"""The limits on a JSON body let legitimate requests through."""

import asyncio
import threading
from unittest.mock import Mock

import pytest

from kvnode.base import limits
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.http import json_requests
from kvnode.server.gateway.memory.pools import PoolNumber
from tests.support.waiting import async_wait_until
from tests.unit.server.gateway.http.http_site import PUT, FakeSite, Served, serve
from tests.unit.server.gateway.memory.full_pool import fill_pool

LARGE_PUT = b'{"key":"%s"}' % (b"A" * 1_000_000)


@pytest.mark.parametrize(("flags", "status"), [({"max_txn_ops": 1000}, 200), ({}, 429)])
def test_max_txn_ops_raises_the_number_of_values(
    flags: dict[str, int],
    status: int,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(limits, "HTTP_VALUES_MAX", 1000)
    puts = b",".join([b'{"requestPut":{"key":"AA==","value":"AA==","lease":1}}'] * 1000)

    async def case(site: FakeSite, served: Served) -> None:
        site.handlers["/etcdserverpb.KV/Txn"] = lambda request: rpcpb.TxnResponse()
        assert (await served.ask("POST", "/v3/kv/txn", b'{"success":[%s]}' % puts))[0] == status

    serve(case, FakeSite(**flags))
    assert ("raise --max-txn-ops" in caplog.text) == (status == 429)


def test_the_deadline_pauses_while_a_body_waits_for_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    async def case(site: FakeSite, served: Served) -> None:
        other = fill_pool(site.accounts, PoolNumber.REQUESTS)
        large = asyncio.create_task(served.ask("POST", "/v3/kv/put", LARGE_PUT))
        await async_wait_until(lambda: any(not each.is_reading for each in served.http.connections))
        now = json_requests.time.monotonic
        monkeypatch.setattr(
            json_requests, "time", Mock(monotonic=lambda: now() + limits.HTTP_BODY_SECONDS)
        )
        other.close()
        site.accounts.pools.grant_waiting()
        assert (await large)[0] == 200

    serve(case)


def test_a_body_leaves_the_parsers_queue_with_its_connection() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        queue = json_requests._PARSER._work_queue
        is_over = threading.Event()
        json_requests._PARSER.submit(is_over.wait, 30)
        await async_wait_until(queue.empty)
        _, writer = await served.open()
        head = b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n"
        writer.write(head % len(LARGE_PUT) + LARGE_PUT)
        await async_wait_until(queue.qsize)
        queued = queue.get()
        (connection,) = served.http.connections
        connection.transport.abort()
        await async_wait_until(queued.future.cancelled)
        assert site.accounts.charged_bytes == 0 and not site.calls
        is_over.set()
        writer.close()

    serve(case)


def test_a_body_has_its_memory_before_it_is_sent_and_until_it_is_parsed() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        site.handlers[PUT] = lambda request: None
        other = fill_pool(site.accounts, PoolNumber.REQUESTS)
        reader, writer = await served.open()
        writer.write(b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\n")
        writer.write(b"Content-Length: %d\r\n\r\n" % len(LARGE_PUT))
        await async_wait_until(served.http.busy)
        (connection,) = served.http.connections
        assert connection.exchange.awaits_continue
        other.close()
        site.accounts.pools.grant_waiting()
        assert b" 100 " in await reader.readline()
        writer.write(LARGE_PUT)
        await async_wait_until(lambda: site.calls)
        assert site.accounts.pools.used(PoolNumber.REQUESTS) == 0
        writer.close()

    serve(case)
