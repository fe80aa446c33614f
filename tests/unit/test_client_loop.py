"""The client's event loop is run by whichever thread waits, and survives errors and forks."""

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
    """Creates a loop and closes it after the test."""
    loop = BlockingLoop()
    yield loop
    if not loop.closed:
        loop.close()


async def delayed(loop: BlockingLoop, value: int, seconds: float = 0.0) -> int:
    """Returns `value` after `seconds`."""
    await sleep(loop, seconds)
    return value


def test_threads_share_the_loop(loop: BlockingLoop) -> None:
    """Each thread gets its own result, even if another thread runs the loop."""
    with ThreadPoolExecutor(8) as pool:
        got = pool.map(lambda i: loop.run(delayed(loop, i, 0.001 * (i % 7))), range(200))
        assert list(got) == list(range(200))


def test_the_thread_that_runs_the_loop_may_return(loop: BlockingLoop) -> None:
    """Another waiting thread takes over."""
    event = Event(loop)
    with ThreadPoolExecutor(3) as pool:
        waiting = [pool.submit(loop.run, event.wait()) for _ in range(3)]
        first = pool.submit(loop.run, delayed(loop, 1))
        loop.call_soon_threadsafe(event.set)
        assert first.result(10) == 1
        for one in waiting:
            one.result(10)


def test_a_callback_may_run_the_loop(loop: BlockingLoop) -> None:
    """The callback for a lost lease may do this, for example."""
    got: list[int] = []

    async def outer() -> None:
        event = Event(loop)
        loop.call_soon(lambda: (got.append(loop.run(delayed(loop, 5, 0.001))), event.set()))
        await event.wait()

    loop.run(outer())
    assert got == [5]


def test_errors_reach_the_waiting_caller(loop: BlockingLoop) -> None:
    """An error in a callback does not affect any caller."""
    async def fail() -> None:
        loop.call_soon(lambda: 1 // 0)
        await sleep(loop, 0)
        raise KeyError("k")

    with pytest.raises(KeyError):
        loop.run(fail())
    assert loop.run(delayed(loop, 3)) == 3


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
    """A single background thread runs for as long as the loop is held."""
    threads = threading.active_count()
    loop.hold()
    loop.hold()
    assert threading.active_count() == threads + 1
    done = threading.Event()
    loop.call_soon_threadsafe(done.set)
    assert done.wait(10)
    assert loop.run(delayed(loop, 1, 0.001)) == 1
    loop.unhold()
    assert loop.run(delayed(loop, 2, 0.001)) == 2
    loop.unhold()
    deadline = time.monotonic() + 10
    while threading.active_count() > threads:
        assert time.monotonic() < deadline
        time.sleep(0.001)
    assert loop.run(delayed(loop, 3)) == 3


def test_fork(loop: BlockingLoop) -> None:
    """The child gets an empty, working loop, and the parent's loop keeps running."""
    loop.hold()
    late: list[int] = []
    task = loop.create_task(delayed(loop, 7, 0.01))
    task.add_done_callback(lambda _: late.append(os.getpid()))
    child = os.fork()
    if child == 0:
        ok = loop.run(delayed(loop, 1, 0.05)) == 1 and not late and threading.active_count() == 1
        os._exit(0 if ok else 1)
    assert os.waitpid(child, 0)[1] == 0
    assert loop.run(delayed(loop, 2, 0.01)) == 2
    loop.unhold()


def test_closed(loop: BlockingLoop) -> None:
    """A closed loop has released its descriptors, and using it is an error."""
    loop.run(delayed(loop, 1))
    before = len(os.listdir("/proc/self/fd"))
    loop.close()
    assert len(os.listdir("/proc/self/fd")) == before - 2
    with pytest.raises(CallerError):
        loop.run(delayed(loop, 1))


def test_cancelled_timers_do_not_pile_up(loop: BlockingLoop) -> None:
    """Every call creates a timer for its timeout."""
    for _ in range(5000):
        loop.call_later(60, print).cancel()
    assert len(loop._timers) < 1000


def test_a_reader_can_be_removed_from_a_closed_loop(loop: BlockingLoop) -> None:
    """Unfinished coroutines clean up when they are garbage collected, after the loop is closed."""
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
