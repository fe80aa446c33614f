"""The Python client's watches, mirrors, leases and locks when something goes wrong.

The tests cover the sync and async clients, against etcd and kvnode. They speed up the client's
clock to simulate long waits.
"""

import asyncio
import contextlib
import logging
import os
import signal
import struct
import threading
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvnode.base.codes import Code
from kvnode.base.errors import LockLostError, RequestError, UnavailableError, UncertainError
from kvnode.client.client import AsyncClient, Client
from kvnode.client.recipes.lease import AsyncLease
from tests.support.clients.clock import Clock
from tests.support.clients.styles import STYLES, Target, run, targets
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers.etcd import etcd_cluster, find, why_missing
from tests.support.waiting import async_wait_until

GOAWAY = struct.pack(">BHBBIII", 0, 8, 7, 0, 0, 0x7FFFFFFF, 0)
"""An HTTP/2 GOAWAY frame with no error code, which lets open streams finish."""

SECRET = "--auth-token=jwt,sign-method=HS256,ttl=1s,priv-key="


@pytest.fixture(scope="module", params=targets("etcd"))
def server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Target]:
    """A shared server. Each test uses its own keys."""
    made = Target(request.param, tmp_path_factory.mktemp("faults"))
    yield made
    made.server.stop()


@pytest.fixture
def writer(server: Target) -> Iterator[Client]:
    """A client that connects directly, so no fault affects it."""
    with Client(server.url) as client:
        yield client


@pytest.mark.parametrize("style", STYLES)
def test_events_arrive_exactly_once_across_connection_faults(
    style: str, server: Target, writer: Client
) -> None:
    clock = Clock()

    async def case(client: Any) -> None:
        written = 0
        async with client.watch("once/", prefix=True, deletes=False) as watch:
            for fault in ("cut", *goodbye, "freeze", "thaw", "cut"):
                for _ in range(3):
                    writer.put(f"once/{written % 2}", str(written))
                    assert (await anext(watch)).kv.value == b"%d" % written
                    written += 1
                clock.run(30 if fault == "freeze" else 1)  # speed up the heartbeat timeout
                for member in members:
                    # A cut affects both members. Freezing and thawing affect only one.
                    if fault == "goaway":
                        member.send_to_clients(GOAWAY)
                    elif member is members[written % 2] or fault not in ("freeze", "thaw"):
                        getattr(member, fault)()
                writer.put(f"once/{written % 2}", str(written))
                assert (await anext(watch)).kv.value == b"%d" % written
                written += 1
                for member in members:
                    member.thaw()

    goodbye = ["goaway"] if server.scheme == "http" else []
    with TcpProxy(server.port) as first, TcpProxy(server.port) as other:
        members = first, other
        run(case, style, [f"{server.scheme}://{member.address}" for member in members], clock)


@pytest.mark.parametrize("style", STYLES)
def test_all_members_are_unreachable_for_ten_minutes(
    style: str, server: Target, writer: Client, caplog: pytest.LogCaptureFixture
) -> None:
    clock = Clock()
    losses: list[bool] = []

    async def case(client: Any) -> None:
        async with (
            client.watch("away/", prefix=True) as watch,
            client.mirror("away/") as mirror,
            client.lease(60, on_lost=lambda lease: losses.append(lease.lost)) as lease,
        ):
            writer.put("away/a", "before")
            assert (await anext(watch)).kv.value == b"before"
            await async_wait_until(lambda: mirror.get("away/a") == b"before")
            members.refuses = True
            clock.run(400)
            members.cut()
            began, connections = clock(), members.connections
            await async_wait_until(lambda: clock() >= began + 600 and caplog.records)
            clock.run(1)
            assert members.connections - connections < (clock() - began) * 1.1  # one per second
            # A busy machine can stall the client, which then restarts its count.
            assert len(caplog.records) <= 20
            assert not lease.alive and losses == [False]  # the lease may have expired
            assert not mirror.connected and mirror["away/a"] == b"before"

            members.refuses = False
            writer.put("away/a", "after")
            assert (await anext(watch)).kv.value == b"after"
            await async_wait_until(
                lambda: lease.alive and mirror.connected and mirror["away/a"] == b"after"
            )
            assert losses == [False]

    with TcpProxy(server.port) as members, caplog.at_level(logging.INFO, "kvnode"):
        run(case, style, f"{server.scheme}://{members.address}", clock)


@pytest.mark.parametrize("style", STYLES)
def test_a_holder_that_was_told_to_stop_never_gets_the_lock_back(
    style: str, server: Target, writer: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the client's clock runs fast, so the leases outlive the outage, as in a real one."""
    clock = Clock()
    losses: list[bytes] = []
    renewed: list[int] = []
    renew = AsyncLease._renew

    async def record_renewal(lease: AsyncLease, timeout: float | None) -> None:
        renewed.append(lease.id)
        await renew(lease, timeout)

    def on_lost(lock: Any) -> None:
        losses.append(lock.name)

    async def case(client: Any) -> None:
        async with (
            client.lock("told", ttl=120, on_lost=on_lost) as lock,
            client.election("leader", ttl=120).lead("me", on_lost) as lead,
            client.lock("untold", ttl=120) as survivor,
        ):
            members.refuses = True
            clock.run(400)
            members.cut()
            await async_wait_until(lambda: len(losses) == 2 and not survivor.held)
            renewed.clear()
            await async_wait_until(lambda: len(renewed) >= 3)
            clock.run(1)
            members.refuses = False
            await async_wait_until(lambda: survivor.held)
            assert set(renewed) == {writer.get(survivor.key).lease}
            for holder in lock, lead:
                assert not holder.held and writer.get(holder.key) is not None
                with pytest.raises(LockLostError):
                    await client.put("work", "", guard=holder)
                await holder.release()
                assert writer.get(holder.key) is None
                assert await holder.acquire() and holder.held
                await client.put("work", "", guard=holder)
        assert sorted(losses) == [b"leader", b"told"]

    monkeypatch.setattr(AsyncLease, "_renew", record_renewal)
    with TcpProxy(server.port) as members:
        run(case, style, f"{server.scheme}://{members.address}", clock)


@pytest.mark.parametrize("style", STYLES)
def test_mirror_resyncs_after_a_compaction(style: str, server: Target, writer: Client) -> None:
    async def case(client: Any) -> None:
        async with client.mirror("heal/") as mirror:
            changes = mirror.changes()
            members.refuses = True
            members.cut()
            writer.put("heal/c", "new")
            writer.put("heal/b", "other")
            writer.compact(writer.delete("heal/a").revision)
            members.refuses = False
            events = [await anext(changes) for _ in range(3)]
            assert {(event.type, event.kv.key, event.prev_kv is None) for event in events} == {
                ("PUT", b"heal/c", True),
                ("PUT", b"heal/b", False),
                ("DELETE", b"heal/a", False),
            }
            assert mirror.copy() == {b"heal/b": b"other", b"heal/c": b"new", b"heal/d": b"1"}
            writer.put("heal/d", "2")
            assert (await anext(changes)).prev_kv.value == b"1"

    writer.delete("heal/", prefix=True)
    for key in "abd":
        writer.put(f"heal/{key}", "1")
    with TcpProxy(server.port) as members:
        run(case, style, f"{server.scheme}://{members.address}")


@pytest.mark.parametrize("style", STYLES)
def test_idle_watch_survives_a_compaction(
    style: str, server: Target, writer: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The watch tracks the store's revision even though its own key does not change."""
    monkeypatch.setattr("kvnode.client.reads.watch.PROGRESS_SECONDS", 0.02)

    async def case(client: Any) -> None:
        async with client.watch("quiet") as watch:
            event = asyncio.ensure_future(anext(watch))
            now = watch.revision
            while watch.revision <= now:  # ignore puts from before the watch was created
                latest = writer.put("busy", "").revision
                await asyncio.sleep(0.01)
            await async_wait_until(lambda: watch.revision >= latest)
            members.refuses = True
            members.cut()
            writer.compact(latest)
            members.refuses = False
            writer.put("quiet", "1")
            assert (await event).kv.value == b"1"

    with TcpProxy(server.port) as members:
        run(case, style, f"{server.scheme}://{members.address}")


@pytest.mark.parametrize("style", STYLES)
def test_watch_starts_before_the_server_is_reachable(
    style: str, server: Target, writer: Client
) -> None:
    async def case(client: Any) -> None:
        with pytest.raises(UnavailableError):  # only a server knows the current revision
            async with client.watch("early"):
                pass
        first = asyncio.ensure_future(anext(client.watch("early", start_revision=revision)))
        await async_wait_until(lambda: members.connections >= 5)
        members.refuses = False
        assert (await first).kv.mod_revision == revision

    revision = writer.put("early", "bird").revision
    with TcpProxy(server.port) as members:
        members.refuses = True
        run(case, style, f"{server.scheme}://{members.address}", timeout=0.2)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("kind", targets("etcd"))
def test_stale_tokens_and_missing_permissions(kind: str, tmp_path: Any) -> None:
    """Tokens expire after a second, or as soon as the users change."""
    (tmp_path / "secret").write_text("a secret that both know" * 3)
    made = Target(kind, tmp_path, SECRET + str(tmp_path / "secret"), "--bcrypt-cost=4")
    url = made.url

    async def case(client: Any) -> None:
        token = (await client.authenticate("ann", "pw")).token
        async with client.lock("ann/lock") as lock, client.watch("ann/a") as watch:
            await client.put("ann/a", "1")
            async with AsyncClient(f"http://{made.etcd_address}", token=token) as idle:
                with pytest.raises(RequestError) as caught:
                    while await idle.get("ann/a"):
                        await asyncio.sleep(0.1)
            assert caught.value.code is Code.INVALID_AUTH_TOKEN
            async with client.watch("ann/b") as later:
                await client.put("ann/b", "2")
                assert (await anext(later)).kv.value == b"2"
            names.append(f"u{len(names)}")
            root.user_add(names[-1], "pw")
            async with client.watch("ann/b", start_revision=1) as later:
                assert (await anext(later)).kv.value == b"2"
            assert (await anext(watch)).kv.value == b"1"
            key = lock.key
        assert await client.get(key) is None
        with pytest.raises(RequestError) as caught:  # rejected in the first response
            await anext(client.watch("bob", start_revision=1))
        assert caught.value.code is Code.PERMISSION_DENIED

    names: list[str] = []
    try:
        with Client(url) as root:
            for user in ("root", "ann"):
                root.user_add(user, "pw")
                root.role_add(user)
                root.user_grant_role(user, user)
            root.role_grant_permission("ann", "READWRITE", "ann/", prefix=True)
            root.auth_enable()
        with Client(url, user="root", password="pw") as root:
            for style in STYLES:
                run(case, style, url, user="ann", password="pw")
                run(case, style, url, token=lambda: root.authenticate("ann", "pw").token)
    finally:
        made.server.stop()


def fork_workers(work: Callable[[], None]) -> list[int]:
    """Forks eight workers and returns their pids. A worker exits with 0 if `work` succeeds."""
    forked = []
    for _ in range(8):
        if not (child := os.fork()):
            status = 1
            try:
                work()
                status = 0
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(status)
        forked.append(child)
    return forked


@pytest.mark.parametrize(
    "rounds", [2, pytest.param(125, marks=pytest.mark.slow(seconds=120))]
)  # 1,000 workers in total
def test_workers_are_forked_in_the_middle_of_a_watch(
    rounds: int, server: Target, writer: Client
) -> None:
    """Watches and mirrors keep working in the children. Leases and locks stay with the parent."""

    def work() -> None:
        assert next(watch).kv.value == b"%d" % number
        while mirror.get("fork/a") != b"%d" % number:
            next(changes)
        assert not lease.alive and not lock.held
        lease.close()
        lock.release()
        with pytest.raises(LockLostError):
            client.put("fork/b", "2", guard=lock)

    with (
        Client(server.url) as client,
        client.watch("fork/a") as watch,
        client.mirror("fork/") as mirror,
        client.lease(60) as lease,
        client.lock("forked") as lock,
    ):
        changes = mirror.changes()
        used = set()
        for number in range(rounds):
            workers = fork_workers(work)
            writer.put("fork/a", str(number))
            assert all(os.waitpid(worker, 0)[1] == 0 for worker in workers)
            assert next(watch).kv.value == b"%d" % number
            assert next(changes).kv.value == b"%d" % number
            used.add((threading.active_count(), len(os.listdir("/proc/self/fd"))))
        assert len(used) == 1  # no threads or file descriptors leak
        assert lease.alive and lock.held
        client.put("fork/b", "1", guard=lock)


def test_workers_are_forked_from_a_program_with_asyncio(server: Target, writer: Client) -> None:
    async def case() -> None:
        async def read() -> None:
            async with client.watch("afork", start_revision=watch.revision + 1) as own:
                assert (await anext(own)).kv.value == b"1"

        async with (
            AsyncClient(server.url) as client,
            client.watch("afork") as watch,
            client.lock("aforked") as lock,
        ):
            writer.put("afork", "0")
            assert (await anext(watch)).kv.value == b"0"
            workers = fork_workers(lambda: asyncio.run(read()))
            writer.put("afork", "1")
            assert all(os.waitpid(worker, 0)[1] == 0 for worker in workers)
            assert (await anext(watch)).kv.value == b"1"
            await client.put("afork", "2", guard=lock)

    asyncio.run(asyncio.wait_for(case(), 60))


def test_a_cancelled_task_ends(server: Target) -> None:
    """CancelledError propagates, and the cancelled operation can be awaited again."""

    async def case() -> None:
        async with (
            AsyncClient(server.url) as client,
            client.watch("cancel") as watch,
            client.lock("cancelled"),
        ):
            other = client.lock("cancelled")
            for work in (anext(watch), other.acquire(), anext(watch)):
                task = asyncio.ensure_future(work)
                await client.get("cancel")
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task
            assert (await client.range("cancelled/", prefix=True)).count == 1
            await client.put("cancel", "1")
            assert (await anext(watch)).kv.value == b"1"

    asyncio.run(asyncio.wait_for(case(), 60))


def test_an_observer_goes_on_after_a_timeout(server: Target) -> None:
    async def case(client: Any) -> None:
        election = client.election("observed")
        async with contextlib.aclosing(election.observe()) as leaders:
            assert await anext(leaders) is None
            for _ in range(2):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(leaders), 0.01)
            async with election.lead("me"):
                assert (await anext(leaders)).value == b"me"
        assert await anext(leaders, "closed") == "closed"

    run(case, "async", server.url)


@pytest.mark.slow(seconds=90)
@pytest.mark.parametrize("style", STYLES)
def test_members_of_a_cluster_stop_and_lose_their_leader(style: str, tmp_path: Path) -> None:
    """Suspends each member in turn and then two at once. Every event arrives exactly once."""
    if find("etcd") is None:
        pytest.skip(why_missing())

    async def case(client: Any) -> None:
        seen = 0
        async with (
            client.watch("s/", prefix=True) as watch,
            client.lease(60) as lease,
            client.lock("l", ttl=60) as lock,  # leaving a silent member takes up to 10.5 s
        ):
            for number, stopped in enumerate([*([member] for member in members), members[1:]]):
                for member in stopped:
                    os.kill(member.pid, signal.SIGSTOP)
                    os.waitid(os.P_PID, member.pid, os.WSTOPPED)
                if len(stopped) > 1:
                    with pytest.raises(UnavailableError):  # there is no leader
                        await client.get("s/a", timeout=3)
                    for member in stopped:
                        os.kill(member.pid, signal.SIGCONT)
                await asyncio.to_thread(write, str(number))
                value = b""
                while value != b"%d" % number:
                    seen += 1
                    event = await anext(watch)
                    assert event.kv.version == seen
                    value = event.kv.value
                for member in stopped:
                    os.kill(member.pid, signal.SIGCONT)
            async with asyncio.timeout(60):
                await async_wait_until(lambda: lease.alive and lock.held)
            await client.put("s/b", "", guard=lock, lease=lease)
            while (await anext(watch)).kv.key != b"s/b":
                pass

    def write(value: str) -> None:
        """Retries a put whose outcome is unknown, so it may cause two events."""
        while True:
            with contextlib.suppress(UncertainError):
                writer.put("s/a", value, timeout=30)
                return

    members = etcd_cluster(tmp_path, 3)
    endpoints = [f"http://127.0.0.1:{member.port}" for member in members]
    try:
        for member in members:
            member.begin()
        for member in members:
            member.wait_line("ready to serve client requests")
        with Client(endpoints) as writer:
            run(case, style, endpoints)
    finally:
        for member in members:
            member.kill()
