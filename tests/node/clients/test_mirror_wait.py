"""`wait_for_revision` of the sync and async mirrors, against etcd and kvnode."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode import CallerError, Client
from tests.support.clients.styles import STYLES, Target, run, targets
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until


@pytest.fixture(scope="module", params=targets("etcd", "native"))
def server(request, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    made = Target(request.param, tmp_path_factory.mktemp("mirror"))
    yield made
    made.server.stop()


@pytest.mark.parametrize("style", STYLES)
def test_a_mirror_shows_the_own_write(server: Target, style: str) -> None:
    async def case(client) -> None:
        async with client.mirror("/own/") as mirror:
            for number in range(20):
                revision = (await client.put("/own/a", str(number))).revision
                await mirror.wait_for_revision(revision)
                assert int(mirror["/own/a"]) == number and mirror.revision >= revision
            await mirror.wait_for_revision((await client.delete("/own/a")).revision)
            assert len(mirror) == 0

    run(case, style, server.url)


@pytest.mark.parametrize("style", STYLES)
def test_a_revision_of_another_prefix(server: Target, style: str) -> None:
    async def case(client) -> None:
        async with client.mirror("/quiet/") as mirror:
            for _ in range(2):
                revision = (await client.put("/elsewhere")).revision
                async with client.watch("/other"):  # it starts in the future
                    await asyncio.gather(*(mirror.wait_for_revision(revision) for _ in range(3)))
                assert mirror.revision == revision
            await mirror.wait_for_revision((await client.put("/quiet/a", style)).revision)
            assert mirror["/quiet/a"] == style.encode()

    run(case, style, server.url)


@pytest.mark.parametrize("style", STYLES)
def test_a_future_revision_and_a_closed_mirror(server: Target, style: str) -> None:
    async def case(client) -> None:
        async with client.mirror("/future/") as mirror:
            future = mirror.revision + 1
            with pytest.raises(TimeoutError, match=f"revision {future} within 0.05 s"):
                await mirror.wait_for_revision(future, timeout=0.05)
            await asyncio.gather(mirror.wait_for_revision(future), client.put("/elsewhere"))
            with pytest.raises(ValueError, match="revision"):
                await mirror.wait_for_revision(-1)
            waiting = asyncio.ensure_future(mirror.wait_for_revision(future + 1))
            await client.get("a")
        with pytest.raises(CallerError, match="closed"):
            await waiting
        await mirror.wait_for_revision(future, timeout=0)

    run(case, style, server.url)


@pytest.mark.parametrize("compacts", [False, True])
def test_a_wait_outlasts_an_outage(server: Target, compacts: bool) -> None:
    (port,) = free_ports(1)
    with Client(server.url, 60) as writer, Client(f"{server.scheme}://127.0.0.1:{port}", 60) as own:
        with TcpProxy(server.port, port=port):
            mirror = own.mirror("/outage/")
        wait_until(lambda: not mirror.connected)
        writer.put("/outage/a", str(compacts))
        revision = writer.put("/elsewhere").revision
        if compacts:
            writer.compact(revision)
        with pytest.raises(TimeoutError):
            mirror.wait_for_revision(revision, timeout=0.02)
        with pytest.raises(TimeoutError):  # a restored store may have used that revision again
            mirror.wait_for_revision(mirror.revision, timeout=0.02)
        with TcpProxy(server.port, port=port):
            mirror.wait_for_revision(revision)
            assert mirror["/outage/a"] == str(compacts).encode()


def test_the_revision_of_a_cache_does_not_count(server: Target, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    url, cache = f"{server.scheme}://127.0.0.1:{port}", tmp_path / "cache"
    with TcpProxy(server.port, port=port), Client(url, 60) as client:
        client.mirror("/cached/", cache=cache).close()
    with Client(url, 0.02) as client, client.mirror("/cached/", cache=cache) as mirror:
        with pytest.raises(TimeoutError):
            mirror.wait_for_revision(mirror.revision)
        with TcpProxy(server.port, port=port):
            client.timeout = 60
            mirror.wait_for_revision(mirror.revision)
            assert not mirror.stale
