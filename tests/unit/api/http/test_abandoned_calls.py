"""A JSON call that waits in a queue leaves it when its client closes the connection."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.waiting import async_wait_until
from tests.unit.api.http.http_site import FakeSite, Served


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
