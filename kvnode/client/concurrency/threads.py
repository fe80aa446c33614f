"""Threads and waiting, in ordinary programs and in programs that gevent has patched.

gevent turns threads into greenlets. asyncio allows one running loop in each real thread, so the
client's loop needs a real thread, while its callers must wait without blocking other greenlets.
"""

import _thread
import asyncio
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from kvnode.client.concurrency.futures import reject, resolve

Job = Callable[[], object]
Wait = Callable[[float], object]
"""Waits for at most this many seconds."""


def _gevent() -> Any:
    """Returns the gevent package if it has replaced threads, or else None."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey and monkey.is_module_patched("threading") else None


def start_thread(job: Job, name: str = "kvnode-helper") -> Wait:
    """Runs a job in a real daemon thread. Returns a function that waits for its end."""
    gevent = _gevent()
    if gevent is not None:
        return _start_beside_gevent(gevent, job)
    thread = threading.Thread(target=job, name=name, daemon=True)
    starting = threading.Lock()
    starting.acquire()

    def start() -> None:
        try:
            thread.start()
        finally:
            starting.release()

    # An exception from a signal handler breaks `Thread.start`. Only the main thread runs them.
    _thread.start_new_thread(start, ())
    starting.acquire()
    if thread.ident is None:
        raise RuntimeError("can't start new thread")
    return thread.join


def _start_beside_gevent(gevent: Any, job: Job) -> Wait:
    start, new_lock = gevent.monkey.get_original("_thread", ["start_new_thread", "allocate_lock"])
    running = new_lock()
    running.acquire()

    def run() -> None:
        try:
            job()
        finally:
            gevent.get_hub().destroy()  # patched sockets create a hub in each thread
            running.release()

    start(run, ())
    return lambda seconds: running.acquire(timeout=seconds)


def new_wakeup() -> tuple[Wait, Job]:
    """Returns (wait, wake). The caller waits, and any thread may wake it once."""
    gevent = _gevent()
    if gevent is None:
        lock = threading.Lock()
        lock.acquire()
        return partial(lock.acquire, True), lock.release  # acquire(blocking, timeout)
    event = gevent.event.Event()
    return event.wait, partial(gevent.get_hub().loop.run_callback_threadsafe, event.set)


def callers_job_starter() -> Callable[[Job], object]:
    """Returns a function that starts a job as the caller would: in a thread or in a greenlet."""
    gevent = _gevent()
    if gevent is None:
        return start_thread
    return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)


job_starter: ContextVar[Callable[[Job], object]] = ContextVar("job_starter", default=start_thread)
"""How the running loop starts code that may block, such as the program's callbacks."""


async def in_thread[T](function: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, which stops working when the main thread has ended."""
    loop = asyncio.get_running_loop()
    done: asyncio.Future[T] = loop.create_future()

    def run() -> None:
        try:
            report = partial(resolve, done, function())
        except Exception as error:
            report = partial(reject, done, error)
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(report)

    job_starter.get()(run)
    return await done
