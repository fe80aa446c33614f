"""A JSON call that waits in a queue leaves it when its client closes the connection."""

import asyncio

import pytest

from tests.support.waiting import async_wait_until
from tests.unit.server.gateway.http.http_site import WATCH, FakeSite, Served, serve


@pytest.mark.parametrize("name", ["Hash", "HashKV"])
def test_a_waiting_hash_leaves_with_its_client(name: str) -> None:
    async def case() -> None:
        site = FakeSite()
        site.handlers[f"/etcdserverpb.Maintenance/{name}"] = lambda _: None
        async with Served(site) as served:
            _, writer = await served.open()
            writer.write(f"POST /v3/maintenance/{name.lower()} HTTP/1.1\r\n".encode())
            writer.write(b"Host: x\r\nContent-Length: 2\r\n\r\n{}")
            await async_wait_until(lambda: bool(site.calls))
            writer.close()
            await async_wait_until(lambda: site.calls[0].cancelled)

    asyncio.run(case())


def test_a_stream_notices_a_disconnect_behind_input_that_it_cannot_parse() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        site.handlers[WATCH] = lambda *_: None
        _, writer = await served.open()
        writer.write(b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n")
        writer.write(b"{}".ljust(1_000_000, b"x"))
        writer.close()
        await async_wait_until(lambda: site.calls and site.calls[0].cancelled)

    serve(case)
