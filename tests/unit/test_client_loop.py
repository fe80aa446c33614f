"""The client's own event loop: turned by whoever waits, whole after errors and forks."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvnode.base.errors import CallerError
from kvnode.client.loop import BlockingLoop, Cancelled, Deadlines, Event, sleep, wait_for


@pytest.fixture
def loop() -> Iterator[BlockingLoop]:
    """A loop, closed at the end."""
    loop = BlockingLoop()
    yield loop
    if not loop.closed:
        loop.close()


async def give(loop: BlockingLoop, value: int, seconds: float = 0.0) -> int:
    """The value, after a while."""
    await sleep(loop, seconds)
    return value


def test_threads_share_it(loop: BlockingLoop) -> None:
    """Each gets its own result, also those that wait while another turns the loop."""
    with ThreadPoolExecutor(8) as pool:
        got = pool.map(lambda i: loop.run(give(loop, i, 0.001 * (i % 7))), range(200))
        assert list(got) == list(range(200))


def test_whoever_turns_it_may_leave(loop: BlockingLoop) -> None:
    """Another waiting thread goes on in its place."""
    event = Event(loop)
    with ThreadPoolExecutor(3) as pool:
        waiting = [pool.submit(loop.run, event.wait()) for _ in range(3)]
        first = pool.submit(loop.run, give(loop, 1))
        loop.call_soon_threadsafe(event.set)
        assert first.result(10) == 1
        for one in waiting:
            one.result(10)


def test_a_callback_may_use_it(loop: BlockingLoop) -> None:
    """For example the callback of a lost lease."""
    got: list[int] = []

    async def outer() -> None:
        event = Event(loop)
        loop.call_soon(lambda: (got.append(loop.run(give(loop, 5, 0.001))), event.set()))
        await event.wait()

    loop.run(outer())
    assert got == [5]


def test_errors_reach_who_waits(loop: BlockingLoop) -> None:
    """And a callback's error nobody else."""
    async def fail() -> None:
        loop.call_soon(lambda: 1 // 0)
        await sleep(loop, 0)
        raise KeyError("k")

    with pytest.raises(KeyError):
        loop.run(fail())
    assert loop.run(give(loop, 3)) == 3


def test_time_limit(loop: BlockingLoop) -> None:
    """The work is cancelled, and may clean up."""
    ended = Event(loop)

    async def work() -> None:
        try:
            await sleep(loop, 60)
        except Cancelled:
            ended.set()
            raise

    with pytest.raises(TimeoutError):
        loop.run(wait_for(loop, work(), 0.01))
    loop.run(ended.wait())


def test_background_thread(loop: BlockingLoop) -> None:
    """There is one while somebody asks for it, and no other."""
    threads = threading.active_count()
    loop.hold()
    loop.hold()
    assert threading.active_count() == threads + 1
    done = threading.Event()
    loop.call_soon_threadsafe(done.set)
    assert done.wait(10)
    assert loop.run(give(loop, 1, 0.001)) == 1
    loop.unhold()
    assert loop.run(give(loop, 2, 0.001)) == 2
    loop.unhold()
    deadline = time.monotonic() + 10
    while threading.active_count() > threads:
        assert time.monotonic() < deadline
        time.sleep(0.001)
    assert loop.run(give(loop, 3)) == 3


def test_fork(loop: BlockingLoop) -> None:
    """The child's loop is empty and works; the parent's goes on."""
    loop.hold()
    late: list[int] = []
    task = loop.create_task(give(loop, 7, 0.01))
    task.add_done_callback(lambda _: late.append(os.getpid()))
    child = os.fork()
    if child == 0:
        ok = loop.run(give(loop, 1, 0.05)) == 1 and not late and threading.active_count() == 1
        os._exit(0 if ok else 1)
    assert os.waitpid(child, 0)[1] == 0
    assert loop.run(give(loop, 2, 0.01)) == 2
    loop.unhold()


def test_closed(loop: BlockingLoop) -> None:
    """Its descriptors are given back; using it is an error."""
    loop.run(give(loop, 1))
    before = len(os.listdir("/proc/self/fd"))
    loop.close()
    assert len(os.listdir("/proc/self/fd")) == before - 2
    with pytest.raises(CallerError):
        loop.run(give(loop, 1))


def test_cancelled_timers_do_not_pile_up(loop: BlockingLoop) -> None:
    """Each call has one for its time limit."""
    for _ in range(5000):
        loop.call_later(60, print).cancel()
    assert len(loop._timers) < 1000


def test_a_closed_loop_lets_go(loop: BlockingLoop) -> None:
    """Coroutines that never ended are collected later, and close what they had open."""
    out, into = os.pipe()
    loop.add_reader(out, print)
    loop.close()
    loop.remove_reader(out)
    os.close(out)
    os.close(into)


def test_a_short_deadline_after_a_long_one_expires_on_time() -> None:
    loop = BlockingLoop()
    deadlines = Deadlines(loop, "expired")

    async def two_calls() -> str:
        first, second = loop.create_future(), loop.create_future()
        deadlines.add(loop.time() + 3600, first)
        first.set_result("answered")
        deadlines.add(loop.time() + 0.01, second)
        return await second

    assert loop.run(wait_for(loop, two_calls(), 5)) == "expired"
    loop.close()
