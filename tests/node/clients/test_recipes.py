"""The Python client's watches, mirrors, leases, locks, elections and transactions.

The tests cover the sync and async clients, against etcd and kvnode.
"""

import asyncio
import subprocess
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

from kvnode import value, version
from kvnode.base.codes import Code
from kvnode.base.errors import CallerError, CompactedError, LockLostError, RequestError
from kvnode.client import conditions
from kvnode.client.client import AsyncClient, Client
from tests.support.clients.styles import STYLES, Target, run, targets
from tests.support.servers.etcd import etcdctl_or_kvnode
from tests.support.waiting import async_wait_until

Case = Callable[[Any], Awaitable[None]]


@pytest.fixture(scope="module", params=targets("etcd", "native"))
def server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Target]:
    """A shared server. Each test uses its own keys."""
    made = Target(request.param, tmp_path_factory.mktemp("recipes"))
    yield made
    made.server.stop()


@pytest.fixture(params=STYLES)
def play(request: pytest.FixtureRequest, server: Target) -> Callable[[Case], None]:
    """Runs a case with the sync or the async client."""
    return lambda case: run(case, request.param, server.url)


def ctl(server: Target, *words: str) -> subprocess.Popen[str]:
    """Starts a command of etcdctl."""
    return subprocess.Popen(
        [*etcdctl_or_kvnode(), "--endpoints", server.etcd_address, *words],
        stdout=subprocess.PIPE,
        text=True,
    )


def test_client_can_be_closed_before_its_resources(server: Target) -> None:
    """Closing a client silently closes its watches, mirrors, leases and locks."""

    async def case() -> None:
        async with AsyncClient(url) as client:
            await client.mirror("closed")
            await client.lease(10)
            watch = client.watch("closed")
            reading = asyncio.ensure_future(anext(watch))
            await client.get("closed")
        with pytest.raises(CallerError):
            await reading

    url = server.url
    asyncio.run(case())
    client = Client(url)
    with client.mirror("closed"), client.lease(10), client.lock("closed"), client.watch("closed"):
        client.close()


@pytest.mark.smoke
def test_watch(play: Callable[[Case], None]) -> None:
    async def case(client: Any) -> None:
        await client.delete("w/", prefix=True)
        async with (
            client.watch("w/", prefix=True, prev_kv=True) as all_keys,
            client.watch("w/a", deletes=False) as puts,
            client.watch("w/a", puts=False) as deletions,
        ):
            first = (await client.put("w/a", "1")).revision
            await client.put("w/b", "2")
            await client.delete("w/a")
            await client.put("w/a", "3")
            events = [await anext(all_keys) for _ in range(4)]
            assert [(event.type, event.kv.key, event.kv.value) for event in events] == [
                ("PUT", b"w/a", b"1"),
                ("PUT", b"w/b", b"2"),
                ("DELETE", b"w/a", b""),
                ("PUT", b"w/a", b"3"),
            ]
            assert events[0].prev_kv is None and events[2].prev_kv.value == b"1"
            assert [(await anext(puts)).kv.value for _ in range(2)] == [b"1", b"3"]
            assert (await anext(deletions)).kv.mod_revision == first + 2
            assert all_keys.revision >= first + 3
        async with client.watch("w/a", start_revision=first) as again:
            assert [(await anext(again)).type for _ in range(3)] == ["PUT", "DELETE", "PUT"]
        async for event in client.watch("w/", b"w0", start_revision=first + 1):
            assert event.kv.key == b"w/b"
            break

    play(case)


def test_two_watches_never_see_each_others_events(play: Callable[[Case], None]) -> None:
    async def case(client: Any) -> None:
        for _ in range(2):  # cancelled and opened again, on the same stream
            async with client.watch("two/a", prefix=True) as a:
                async with client.watch("two/b", prefix=True) as b:
                    for number in range(10):
                        await client.put(f"two/{'ab'[number % 2]}", str(number))
                    for number in range(0, 10, 2):
                        assert (await anext(a)).kv.value == b"%d" % number
                        assert (await anext(b)).kv.value == b"%d" % (number + 1)
                await client.put("two/b", "nobody")
                await client.put("two/a", "last")
                assert (await anext(a)).kv.value == b"last"

    play(case)


def test_a_slow_reader_misses_nothing(
    play: Callable[[Case], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The watch pauses when its buffer is full and resumes when the buffer is read."""
    monkeypatch.setattr("kvnode.client.reads.watch.WAITING_BYTES_MAX", 500)

    async def case(client: Any) -> None:
        await client.delete("slow")
        async with client.watch("slow") as watch, client.watch("fast") as other:
            read = 0
            for number in range(1, 17):
                await client.put("slow", "x" * 100)
                await client.put("fast", "")
                await anext(other)  # so the events for `slow` have arrived too
                if number % 8 == 1:
                    read += 1
                    assert (await anext(watch)).kv.version == read
            while read < 16:
                read += 1
                assert (await anext(watch)).kv.version == read

    play(case)


def test_an_event_larger_than_a_message(play: Callable[[Case], None]) -> None:
    """A revision is delivered in full even if its events do not fit in one response."""

    async def case(client: Any) -> None:
        for mark in "xy":
            written = await client.txn(
                then=[conditions.put(f"big/{i}", mark * 140_000) for i in range(10)]
            )
        start = written.revision - 1
        async with client.watch("big/", prefix=True, start_revision=start, prev_kv=True) as events:
            got = [await anext(events) for _ in range(20)]
        assert [event.kv.mod_revision for event in got] == [start] * 10 + [start + 1] * 10
        assert {event.kv.key for event in got[10:]} == {b"big/%d" % i for i in range(10)}
        assert all(event.prev_kv.value[:1] == b"x" for event in got[10:])

    play(case)


def test_a_watch_of_compacted_history_names_the_revision(play: Callable[[Case], None]) -> None:
    async def case(client: Any) -> None:
        old = (await client.put("c", "1")).revision
        now = (await client.put("c", "2")).revision
        await client.compact(now)
        with pytest.raises(CompactedError) as caught:
            await anext(client.watch("c", start_revision=old))
        assert caught.value.revision == now
        assert str(now) in str(caught.value)

    play(case)


@pytest.mark.smoke
def test_a_mirror(play: Callable[[Case], None]) -> None:
    async def case(client: Any) -> None:
        await client.delete("m/", prefix=True)
        await client.txn(then=[conditions.put(f"m/{i}", str(i)) for i in range(100)])
        async with client.mirror("m/") as mirror:
            changes = mirror.changes()
            assert len(mirror) == 100 and mirror["m/7"] == mirror[b"m/7"] == b"7"
            assert "m/100" not in mirror and mirror.get("m/100", b"none") == b"none"
            written = await client.txn(
                then=[conditions.delete("m/7"), conditions.put("m/8", "new")]
            )
            events = [await anext(changes) for _ in range(2)]
            assert {(event.type, event.kv.key, event.prev_kv.value) for event in events} == {
                ("DELETE", b"m/7", b"7"),
                ("PUT", b"m/8", b"8"),
            }
            assert mirror.revision == written.revision and mirror.connected
            assert mirror.copy() == {
                b"m/%d" % i: b"new" if i == 8 else b"%d" % i for i in range(100) if i != 7
            }
            with pytest.raises(KeyError):
                mirror["m/7"]
            assert mirror.key_value("m/8").version == 2

    play(case)


@pytest.mark.smoke
def test_a_lease(play: Callable[[Case], None]) -> None:
    async def case(client: Any) -> None:
        lost = []
        async with client.lease(30, on_lost=lost.append) as lease:
            assert lease.alive and not lease.lost and lease.ttl == 30
            await client.put("l", "1", lease=lease)
            async with client.lease(id=lease.id) as same:  # attach by id
                assert same.ttl == 30 and same.alive
            assert (await client.get("l")).lease == lease.id
        assert await client.get("l") is None and not lost
        with pytest.raises(RequestError) as caught:
            await client.lease(id=lease.id)
        assert caught.value.code is Code.LEASE_NOT_FOUND

        async with client.lease(3, on_lost=lost.append) as lease:
            await client.revoke(lease)
            await async_wait_until(lambda: lost)  # detected by the next renewal, after a second
            assert lease.lost and not lease.alive

    play(case)


@pytest.mark.smoke
def test_a_lock(play: Callable[[Case], None], server: Target) -> None:
    async def case(client: Any) -> None:
        lock = client.lock("jobs")
        async with lock:
            assert lock.held
            other = ctl(server, "lock", "jobs", "echo", "mine")
            async with client.watch("jobs/", prefix=True, start_revision=lock.revision) as keys:
                assert (await anext(keys)).kv.key == lock.key
                await anext(keys)  # etcdctl is now waiting
            assert await client.lock("jobs").acquire(timeout=0.05) is False
            assert (await client.put("guarded", "1", guard=lock)).revision > lock.revision
            done = await client.txn(
                version("guarded") == 0, otherwise=[conditions.get("guarded")], guard=lock
            )
            assert not done.succeeded and done.responses[0].kvs[0].value == b"1"
            assert other.poll() is None
        assert not lock.held and other.communicate(timeout=20)[0] == "mine\n"
        with pytest.raises(LockLostError):
            await client.put("guarded", "2", guard=lock)

        async with lock:  # the holder loses the lock without noticing
            await client.delete(lock.key)
            for write in (
                client.put("guarded", "2", guard=lock),
                client.delete("guarded", guard=lock),
                client.txn(then=[conditions.put("guarded", "2")], guard=lock),
            ):
                with pytest.raises(LockLostError):
                    await write
        assert (await client.get("guarded")).value == b"1"

    play(case)


def test_tasks_that_share_a_lock_exclude_each_other(play: Callable[[Case], None]) -> None:
    async def case(client: Any) -> None:
        lock = client.lock("shared")
        inside = []

        async def work(number: int) -> None:
            async with lock:
                inside.append(number)
                assert inside == [number] and lock.held
                await client.put("shared", "", guard=lock)
                inside.remove(number)

        await asyncio.gather(*(work(number) for number in range(4)))
        async with lock:
            assert await lock.acquire(timeout=0.05) is False
            assert lock.held
        assert (await client.range("shared/", prefix=True)).count == 0

    play(case)


def test_waiter_that_loses_its_lease_does_not_get_the_lock(play: Callable[[Case], None]) -> None:
    async def case(client: Any) -> None:
        first, second, third = (client.lock("queue", ttl=3) for _ in range(3))
        async with client.watch("queue/", prefix=True, deletes=False) as keys:
            await first.acquire()
            await anext(keys)
            waiting = asyncio.ensure_future(second.acquire())
            claim = (await anext(keys)).kv
            after = asyncio.ensure_future(third.acquire())
            await anext(keys)
            await client.revoke(claim.lease)
            await first.release()
            await after
            assert third.held and not second.held
            again = (await anext(keys)).kv  # it rejoins at the end of the queue
            assert again.key != claim.key and not waiting.done()
            await third.release()
            await waiting
            assert second.held and second.key == again.key
            await second.release()

    play(case)


@pytest.mark.smoke
def test_an_election(play: Callable[[Case], None], server: Target) -> None:
    async def case(client: Any) -> None:
        name = f"chief-{(await client.put('chief', '')).revision}"
        election = client.election(name)
        assert await election.leader() is None
        seen = election.observe()
        assert await anext(seen) is None
        async with election.lead("one") as lead:
            assert (await anext(seen)).value == b"one"
            await lead.proclaim("still one")
            assert (await anext(seen)).value == b"still one"
            other = ctl(server, "elect", name, "two")
            async with client.watch(name, prefix=True, start_revision=lead.revision) as keys:
                while (await anext(keys)).kv.value != b"two":
                    pass
            assert (await election.leader()).value == b"still one"
        while (leader := await anext(seen)) is None:
            pass
        assert leader.value == b"two"
        other.terminate()
        other.communicate(timeout=20)

    play(case)


@pytest.mark.smoke
def test_conflicting_transactions_are_retried(play: Callable[[Case], None]) -> None:
    async def case(client: Any) -> None:
        await client.put("sum", "0")

        async def add(txn: Any) -> int:
            total = int(await txn.get("sum")) + 1
            txn.put("sum", str(total))
            txn.delete("nothing")
            assert await txn.get("sum") == b"%d" % total
            return total

        results = await asyncio.gather(*(client.transaction(add) for _ in range(4)))
        assert sorted(results) == list(range(1, 5))
        assert (await client.txn(value("sum") == "4")).succeeded

    play(case)
