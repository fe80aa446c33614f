"""Which health pages fail when a process makes no progress."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from tests.unit.api.http.http_site import FakeSite, Served


@pytest.mark.parametrize(
    ("title", "seconds", "readyz", "others"),
    [
        ("gateway-2", 10.1, 503, 200),
        ("gateway-2", 9.9, 200, 200),
        ("gateway-2", 61, 503, 503),
        ("applier", 59, 200, 200),
    ],
)
def test_a_stalled_gateway_fails_readiness_first(
    title: str, seconds: float, readyz: int, others: int
) -> None:
    async def statuses(*pages: str) -> list[int]:
        site = FakeSite()
        site.state = replace(site.state, silences={"gateway-0": 1, title: seconds})
        async with Served(site, metrics_only=False) as served:
            return [(await served.ask("GET", page))[0] for page in pages]

    assert asyncio.run(statuses("/readyz", "/livez", "/health")) == [readyz, others, others]
