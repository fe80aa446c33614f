"""A watch runs from the moment it is opened, and buffers a bounded amount for its reader."""

import tracemalloc
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from kvnode import Client, RequestError
from kvnode.client.reads import watch as watch_module
from tests.support.clients.styles import STYLES, run
from tests.support.servers.node import Node
from tests.support.waiting import wait_until


@pytest.mark.parametrize("numbered", [False, True], ids=["from now", "from a revision"])
@pytest.mark.parametrize("style", STYLES)
def test_a_compaction_before_the_first_read_loses_nothing(
    client: Client, url: str, style: str, numbered: bool
) -> None:
    async def case(own: Any) -> None:
        start = client.put("other").revision + 1 if numbered else 0
        async with own.watch("k", start_revision=start) as watch:
            assert watch.connected
            async with own.watch("k") as witness:
                first = (await own.put("k", "1")).revision
                await anext(witness)
            await own.compact((await own.put("other")).revision)
            assert (await anext(watch)).kv.mod_revision == first

    run(case, style, url, timeout=60)


def test_opening_reports_a_refusal(client: Client) -> None:
    with pytest.raises(RequestError, match="range is empty"):
        client.watch("b", "a")


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("prev_kv", [False, True])
def test_small_events_stay_within_the_bound(
    client: Client, node: Node, monkeypatch: pytest.MonkeyPatch, prev_kv: bool
) -> None:
    """A small event takes ten times more memory than bytes on the wire."""
    bound = 1 << 20
    monkeypatch.setattr(watch_module, "WAITING_BYTES_MAX", bound)
    pairs = [(b"k%d" % number, b"value") for number in range(200)]
    with (
        Client(node.endpoint, timeout=60) as writer,
        client.watch("k", prefix=True, prev_kv=prev_kv) as stalled,
        client.watch("end") as witness,
    ):
        tracemalloc.start()
        try:
            for _ in range(50):
                writer.put_batch(pairs)
                writer.put("end")
                next(witness)
            held = tracemalloc.take_snapshot().filter_traces(
                [tracemalloc.Filter(True, watch_module.__file__)]
            )
        finally:
            tracemalloc.stop()
        assert bound / 2 < sum(trace.size for trace in held.traces) < bound * 1.2
        versions = [next(stalled).kv.version for _ in range(50 * len(pairs))]
        assert versions == [version for version in range(1, 51) for _ in pairs]


def test_a_reader_that_keeps_up_is_never_paused(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_module, "WAITING_BYTES_MAX", 2000)
    with client.watch("k") as watch:
        for _ in range(10):
            client.put("k", "v" * 500)
            wait_until(lambda: bool(watch._inner._events))
            assert watch.connected
            next(watch)


@pytest.mark.parametrize("style", STYLES)
def test_streams_log_in_when_authentication_is_turned_on(
    client: Client, url: str, style: str
) -> None:
    async def watch(own: Any) -> None:
        async with own.watch("k", start_revision=revision) as events:
            assert (await anext(events)).kv.value == b"v"

    async def snapshot(own: Any) -> None:
        assert [part async for part in own.snapshot()]

    async def use_after_enabling(use: Callable[[Any], Awaitable[None]], own: Any) -> None:
        await own.get("k")
        for _ in range(3):  # other refusals must not count as failed logins
            with pytest.raises(RequestError):
                await anext(own.watch("b", "a"))
        root.auth_enable()
        try:
            await use(own)
        finally:
            root.auth_disable()

    revision = client.put("k", "v").revision
    client.user_add("root", "secret")
    client.user_grant_role("root", "root")
    login = {"user": "root", "password": "secret", "timeout": 60}
    try:
        with Client(url, **login) as root:
            for use in watch, snapshot:
                run(partial(use_after_enabling, use), style, url, **login)
    finally:
        client.user_delete("root")


def test_a_stalled_reader_of_a_mirror_forgets_keys_that_came_and_went(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.client.recipes.mirror.MISSED_KEYS_MAX", 2)
    client.delete("job/", prefix=True)
    client.put("job/old")
    with client.mirror("job/") as mirror:
        changes = mirror.changes()
        client.delete("job/old")
        for name in "abacde":
            client.put(f"job/{name}")
            client.delete(f"job/{name}")
            if name == "c":
                client.put("job/a")
        last = client.put("job/new").revision
        wait_until(lambda: mirror.revision == last)
    assert [(event.type, event.kv.key[4:]) for event in changes] == [
        ("DELETE", b"old"),
        ("PUT", b"a"),
        ("DELETE", b"d"),
        ("DELETE", b"e"),
        ("PUT", b"new"),
    ]
