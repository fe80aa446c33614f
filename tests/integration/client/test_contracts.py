"""Locks, watches, futures and callbacks behave as their names promise."""

import asyncio
import gc
import inspect
import queue
import socket
import threading
import time
import typing
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import uvloop

from kvnode import AsyncClient, CallerError, Client, KvnodeError, RequestError, UnavailableError
from kvnode.base import limits
from tests.support.clients.styles import STYLES, run
from tests.support.servers.node import Node


@pytest.mark.parametrize("style", STYLES)
def test_a_lock_has_the_contract_of_threading_lock(url: str, style: str) -> None:
    async def case(client: Any) -> None:
        lock, other = client.lock("contract"), client.lock("contract")
        for options in ({}, {"timeout": 60}, {"timeout": -1}, {"timeout": 0}, {"blocking": False}):
            assert await lock.acquire(**options) is True
            assert lock.locked() and not other.locked()
            for contender in (lock, other):
                assert await contender.acquire(False) is False
                assert await contender.acquire(timeout=0.01) is False
            assert (await client.range("contract/", prefix=True)).count == 1
            await lock.release()
            assert not lock.locked()
        with pytest.raises(RuntimeError):
            await lock.release()

    run(case, style, url, timeout=60)


@pytest.mark.parametrize("style", STYLES)
def test_reading_continues_after_a_timeout(url: str, style: str) -> None:
    async def case(client: Any) -> None:
        async with client.watch("t", timeout=0.01) as watch, client.mirror("t") as mirror:
            for read in (anext(watch), watch.take(), watch.take(0), anext(mirror.changes(0.01))):
                with pytest.raises(TimeoutError, match="no event arrived"):
                    await read
            written = await client.put("t", "1")
            assert [event.kv.mod_revision for event in await watch.take(60)] == [written.revision]

    run(case, style, url, timeout=60)


def test_on_lost_may_call_the_client(client: Client) -> None:
    seen: queue.Queue[Any] = queue.Queue()
    with client.lease(2, on_lost=lambda lost: seen.put((lost, client.get("a")))) as lease:
        client.revoke(lease)
        assert seen.get(timeout=60) == (lease, None)


def test_a_mirror_keeps_its_client_open(url: str, client: Client) -> None:
    changes = Client(url, timeout=60).mirror().changes()
    gc.collect()
    client.put("a", "1")
    assert next(changes).kv.value == b"1"
    with pytest.warns(ResourceWarning, match="unclosed <kvnode.Client"):
        del changes


def test_threads_share_one_background_thread(url: str) -> None:
    def started() -> list[threading.Thread]:
        return [thread for thread in set(threading.enumerate()) - before if "kvnode" in thread.name]

    before = set(threading.enumerate())
    with Client(url, timeout=60) as client, ThreadPoolExecutor(8) as pool:
        assert len({result.revision for result in pool.map(client.put, "abcdefgh")}) == 8
        assert len(started()) == 1
    assert not started()


def test_a_blocking_call_on_the_clients_own_thread_is_refused(client: Client) -> None:
    """The garbage collector can run a program's finalizers there."""

    async def blocks() -> None:
        client.get("a")

    with pytest.raises(CallerError, match="would wait for ever"):
        client._background.run(blocks)


@pytest.mark.parametrize("scheme", ["http", "tcp"])
def test_closing_ends_calls_that_wait_for_a_member(scheme: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor() as pool:
        client = Client(f"{scheme}://127.0.0.1:{silent.getsockname()[1]}", timeout=None)
        calls = [
            pool.submit(client.get, "a"),
            pool.submit(client.lock("a").acquire),
            pool.submit(client.watch, "a", start_revision=1),
            pool.submit(next, client.snapshot()),
        ]
        with silent.accept()[0]:
            client.close()
        assert all(isinstance(call.exception(), KvnodeError) for call in calls)
    with pytest.raises(CallerError, match="closed"):
        client.get("a")


def test_each_address_of_a_name_is_tried(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    found = [(0, 0, 0, "", (host, 0)) for host in ("::1", "127.0.0.2", "127.0.0.1")]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *args, **options: found)
    with Client(url.replace("127.0.0.1", "member"), timeout=60) as client:
        assert client.status().leader


def test_the_wrong_port_is_reported(url: str) -> None:
    swapped = url.replace("tcp:", "http:") if "tcp:" in url else url.replace("http:", "tcp:")
    with Client(swapped, timeout=0.2) as client, pytest.raises(UnavailableError):
        client.get("a")


def test_an_async_client_moves_between_loops(url: str) -> None:
    async def use() -> None:
        async with client, client.lock("loops") as lock:
            await client.put("a", "1", guard=lock)

    client = AsyncClient(url, timeout=60)
    asyncio.run(use())
    uvloop.run(use())


def test_a_lock_is_released_by_a_finalizer_on_the_clients_thread(client: Client) -> None:
    def work() -> Iterator[None]:
        with client.lock("collected"):
            yield

    async def collect() -> None:
        unfinished.close()  # as the garbage collector does, on whichever thread it runs

    unfinished = work()
    next(unfinished)
    client._background.run(collect)
    assert client.lock("collected").acquire(timeout=60)


def test_a_forgotten_mirror_stops(client: Client) -> None:
    changes = client.mirror("kept").changes(timeout=60)
    following = client.mirror()._inner._task
    gc.collect()
    client.put("kept", "1")
    assert next(changes).kv.value == b"1"
    assert following.cancelling()


def test_a_new_timeout_also_applies_to_locks() -> None:
    async def case() -> None:
        async with AsyncClient("tcp://127.0.0.1:1", timeout=None) as client, asyncio.timeout(20):
            lock = client.lock("a")
            client.timeout = 0.01
            await lock.acquire()

    with pytest.raises(UnavailableError):
        asyncio.run(case())


def test_a_refused_watch_gives_the_servers_reason(client: Client) -> None:
    with pytest.raises(RequestError, match=r"^mvcc: watcher range is empty"):
        next(client.watch("b", "a"))


@pytest.mark.parametrize("scheme", ["http", "tcp"])
@pytest.mark.parametrize("cancelled", [False, True])
def test_failed_calls_do_not_pile_up_during_an_outage(scheme: str, cancelled: bool) -> None:
    async def case() -> int:
        async with AsyncClient(f"{scheme}://127.0.0.1:1", timeout=None) as client:
            patient = asyncio.create_task(client.get("a"))
            await asyncio.gather(
                *(
                    asyncio.wait_for(client.put("a"), 0.001)
                    if cancelled
                    else client.put("a", timeout=0.001)
                    for _ in range(100)
                ),
                return_exceptions=True,
            )
            patient.cancel()
            return len(client._link._requests.queue if scheme == "tcp" else client._link._waiting)

    assert asyncio.run(case()) == 1


def test_a_burst_is_sent_in_parts_before_its_turn_ends(node: Node) -> None:
    async def case() -> None:
        async with AsyncClient(node.endpoint, timeout=60) as client:
            await client.put("a")
            puts = asyncio.gather(*(client.put("a") for _ in range(1000)))
            await asyncio.sleep(0)
            assert 0 < len(client._link._requests.queue) < 500
            client._link._requests.check()
            assert len({put.revision for put in await puts}) == 1000

    asyncio.run(case())


@pytest.mark.slow(seconds=6)
@pytest.mark.parametrize("pauses_in", ["pairs", "progress"])
def test_a_pause_of_the_caller_does_not_count_for_a_batch(
    node: Node, monkeypatch: pytest.MonkeyPatch, pauses_in: str
) -> None:
    monkeypatch.setattr(limits, "BATCH_PUTS_MAX", 10)
    monkeypatch.setattr(limits, "BATCH_PART_PUTS", 10)

    def pairs() -> Iterator[tuple[str, str]]:
        for number in range(100):
            if pauses_in == "pairs" and number == 25:  # the first requests await a connection
                time.sleep(2.5)
            yield f"paused/{number}", ""

    def progress(stage: str, done: int, total: int | None) -> None:
        if pauses_in == "progress" and done == 20:
            time.sleep(2.5)

    async def case() -> int:
        async with AsyncClient(node.endpoint, timeout=2) as client:
            return (await client.put_batch(pairs(), progress=progress)).applied

    assert asyncio.run(case()) == 100


def test_a_mock_of_the_client_has_blocking_methods() -> None:
    assert not isinstance(Mock(spec=Client).get, AsyncMock)
    assert isinstance(Mock(spec=AsyncClient).get, AsyncMock)
    assert inspect.signature(Client.get) == inspect.signature(AsyncClient.get)
    assert typing.get_type_hints(Client.get) == typing.get_type_hints(AsyncClient.get)
    assert typing.get_type_hints(Client.put_batch) == typing.get_type_hints(AsyncClient.put_batch)
    for name, method in vars(Client).items():  # as unittest.mock does since Python 3.13
        assert not inspect.iscoroutinefunction(inspect.unwrap(method)), name
