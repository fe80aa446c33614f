"""Which health pages fail while a member starts, or when a process makes no progress."""

import asyncio
from dataclasses import replace

import pytest

from kvnode.base.codes import Code
from tests.unit.server.gateway.http.http_site import FakeSite, Served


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


def pages_of(site: FakeSite, *pages: str) -> list[str]:
    async def ask_all() -> list[str]:
        async with Served(site, metrics_only=True) as served:
            responses = [await served.ask("GET", page) for page in pages]
        return [f"{status} {body.decode().strip()}" for status, _, body in responses]

    return asyncio.run(ask_all())


def test_a_starting_member_answers_without_a_read() -> None:
    site = FakeSite()
    site.not_ready = "it catches up"
    live, serializable, ready, health = pages_of(
        site, "/livez", "/health?serializable=true", "/readyz", "/health"
    )
    assert live == "200 ok" and serializable.startswith("200")
    assert ready.startswith("503") and "[-]linearizable_read failed: it catches up" in ready
    assert health.startswith("503") and "it catches up" in health
    assert not site.reads


def test_a_starting_member_with_a_hung_process_is_not_live() -> None:
    site = FakeSite()
    site.not_ready = "it catches up"
    site.state = replace(site.state, silences={"applier": 61})
    (live,) = pages_of(site, "/livez")
    assert live.startswith("503") and "the process applier" in live


def test_a_member_in_quarantine_is_live_but_not_ready() -> None:
    """A restart would only interrupt the repair."""
    site = FakeSite()
    site.state = replace(site.state, quarantine="its database is corrupt")
    site.read_code = Code.QUARANTINED
    assert [page[:3] for page in pages_of(site, "/livez", "/readyz")] == ["200", "503"]
