"""The client's event loop for programs without asyncio, and helpers that work on any loop.

The client's coroutines use only the methods of an asyncio loop that `Loop` lists. `AsyncClient`
runs them on the program's own loop. `Client` runs them on a `BlockingLoop`, because importing
asyncio takes 50 ms, which commands and short programs would pay for nothing.

A BlockingLoop has no thread of its own. A thread that waits in `run` becomes its runner. Other
threads in `run` sleep until their call is done or they become the runner. Between `hold` and
`unhold`, a background thread runs the loop when no other thread does.

Invariants:
  1. Callbacks and coroutines run in only one thread at a time: the runner.
  2. Other threads may call only `run`, `hold`, `unhold` and `call_soon_threadsafe`.
  3. In a forked child the loop restarts empty. The `at_fork` callbacks run first, so that the child
     never writes to one of the parent's sockets.

Coroutines must not swallow BaseException. Cancelling a task raises CancelledError on an asyncio
loop and `Cancelled` on a BlockingLoop.
"""

from __future__ import annotations

import os
import selectors
import threading
import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from heapq import heapify, heappop, heappush
from time import monotonic
from typing import Any, Generic, Protocol, TypeVar

from kvnode.base.errors import CallerError

T = TypeVar("T")

_CANCELLED_TIMERS_MAX = 256
POLL_EVERY_TURNS = 8
"""While callbacks are ready, descriptors and timers are checked only this often."""


class Timer(Protocol):
    """A callback that is due later."""

    def cancel(self) -> None:
        """Prevents the call."""


class Loop(Protocol):
    """The loop methods that the client uses. asyncio's and uvloop's loops have them too."""

    def time(self) -> float: ...
    def call_soon(self, callback: Callable[..., Any], *args: Any) -> Any: ...
    def call_soon_threadsafe(self, callback: Callable[..., Any], *args: Any) -> Any: ...
    def call_later(self, delay: float, callback: Callable[..., Any], *args: Any) -> Timer: ...
    def call_at(self, when: float, callback: Callable[..., Any], *args: Any) -> Timer: ...
    def add_reader(self, fd: int, callback: Callable[..., Any], *args: Any) -> None: ...
    def remove_reader(self, fd: int) -> Any: ...
    def add_writer(self, fd: int, callback: Callable[..., Any], *args: Any) -> None: ...
    def remove_writer(self, fd: int) -> Any: ...
    def create_future(self) -> Any: ...
    def create_task(self, coroutine: Coroutine[Any, Any, Any]) -> Any: ...


class Cancelled(BaseException):
    """A task of a BlockingLoop was cancelled."""


class Future(Generic[T]):
    """A pending result. It implements the part of asyncio.Future that the client uses."""

    __slots__ = ("__weakref__", "_callbacks", "_done", "_error", "_loop", "_result")

    def __init__(self, loop: BlockingLoop) -> None:
        self._loop = loop
        self._done = False
        self._result: Any = None
        self._error: BaseException | None = None
        self._callbacks: list[Callable[[Any], Any]] = []

    def done(self) -> bool:
        """Whether it has a result or an error, or was cancelled."""
        return self._done

    def cancelled(self) -> bool:
        """Whether it was cancelled."""
        return isinstance(self._error, Cancelled)

    def result(self) -> T:
        """Returns the result, or raises the error."""
        if self._error is not None:
            raise self._error
        return self._result  # type: ignore[no-any-return]

    def exception(self) -> BaseException | None:
        """Returns the error, or None."""
        return self._error

    def set_result(self, result: T) -> None:
        """Completes the future with a result."""
        self._result = result
        self._finish()

    def set_exception(self, error: BaseException) -> None:
        """Completes the future with an error."""
        self._error = error
        self._finish()

    def cancel(self) -> bool:
        """Completes the future with Cancelled. Returns False if it was already done."""
        if self._done:
            return False
        self.set_exception(Cancelled())
        return True

    def add_done_callback(self, callback: Callable[[Any], Any]) -> None:
        """Schedules `callback(future)` for when the future is done."""
        if self._done:
            self._loop.call_soon(callback, self)
        else:
            self._callbacks.append(callback)

    def _finish(self) -> None:
        assert not self._done
        self._done = True
        for callback in self._callbacks:
            self._loop.call_soon(callback, self)
        self._callbacks.clear()

    def __await__(self) -> Generator[Any, None, T]:
        if not self._done:
            yield self
        return self.result()


class Task(Future[T]):
    """Runs a coroutine on the loop, starting with the first call of `step`."""

    __slots__ = ("_cancelling", "_coroutine", "_waits_for")

    def __init__(self, loop: BlockingLoop, coroutine: Coroutine[Any, Any, T]) -> None:
        super().__init__(loop)
        self._coroutine = coroutine
        self._waits_for: Future[Any] | None = None
        self._cancelling = False

    def cancel(self) -> bool:
        """Raises Cancelled where the coroutine waits."""
        if self._done:
            return False
        if self._waits_for is None or not self._waits_for.cancel():
            self._cancelling = True
        return True

    def step(self, _: Any = None) -> None:
        """Runs the coroutine until it next waits."""
        self._waits_for = None
        try:
            if self._cancelling:
                self._cancelling = False
                waits_for = self._coroutine.throw(Cancelled())
            else:
                waits_for = self._coroutine.send(None)
        except StopIteration as end:
            self.set_result(end.value)
        except (KeyboardInterrupt, SystemExit) as error:
            self.set_exception(error)
            raise
        except BaseException as error:
            self.set_exception(error)
        else:
            self._waits_for = waits_for
            waits_for.add_done_callback(self.step)
            if self._cancelling and waits_for.cancel():
                self._cancelling = False


class _Timer:
    """A callback and its arguments, ordered by when it is due."""

    __slots__ = ("args", "function", "loop", "when")

    def __init__(self, loop: BlockingLoop, when: float, function: Any, args: Any) -> None:
        self.loop = loop
        self.when = when
        self.function: Callable[..., Any] | None = function
        self.args = args

    def __lt__(self, other: _Timer) -> bool:
        return self.when < other.when

    def cancel(self) -> None:
        if self.function is not None:
            self.function = None
            self.args = ()
            self.loop._timer_cancelled()


class _Sleeper:
    """A thread that sleeps until its call is done or it becomes the runner."""

    def __init__(self) -> None:
        self.thread = threading.get_ident()
        self.lock = threading.Lock()
        self.lock.acquire()


class BlockingLoop:
    """An event loop that is run by the threads that wait for it."""

    def __init__(self) -> None:
        self.closed = False
        self._at_fork: list[weakref.WeakMethod[Callable[[], None]]] = []
        self._start()
        _loops.add(self)

    def _start(self) -> None:
        self._ready: deque[tuple[Callable[..., Any], tuple[Any, ...]]] = deque()
        self._timers: list[_Timer] = []
        self._timers_cancelled = 0
        self._skipped = 0
        self._readers: dict[int, tuple[Callable[..., Any], tuple[Any, ...]]] = {}
        self._writers: dict[int, tuple[Callable[..., Any], tuple[Any, ...]]] = {}
        self._selector = selectors.DefaultSelector()
        self._wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self.add_reader(self._wake_fd, os.eventfd_read, self._wake_fd)
        self._guard = threading.Lock()      # protects the next four attributes
        self._runner = 0
        self._sleepers: deque[_Sleeper] = deque()
        self._holds = 0
        self._background: _Sleeper | None = None

    def close(self) -> None:
        """Runs the ready callbacks and closes the loop's descriptors. After that, `run` raises."""
        with self._guard:
            self.closed = True
            self._stop_background()
            running = self._runner != 0
        if running:
            self._wake()        # the last runner calls `_shut_down`
        else:
            self._shut_down()

    def _shut_down(self) -> None:
        while self._ready:
            self._turn()
        self._selector.close()
        fd, self._wake_fd = self._wake_fd, -1       # other threads may still call `_wake`
        os.close(fd)
        _loops.discard(self)

    # --- the Loop interface: these methods behave like asyncio's ----------------------------------

    def time(self) -> float:
        return monotonic()

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        self._ready.append((callback, args))

    def call_soon_threadsafe(self, callback: Callable[..., Any], *args: Any) -> None:
        self._ready.append((callback, args))
        self._wake()

    def call_later(self, delay: float, callback: Callable[..., Any], *args: Any) -> Timer:
        return self.call_at(monotonic() + delay, callback, *args)

    def call_at(self, when: float, callback: Callable[..., Any], *args: Any) -> Timer:
        timer = _Timer(self, when, callback, args)
        heappush(self._timers, timer)
        return timer

    def add_reader(self, fd: int, callback: Callable[..., Any], *args: Any) -> None:
        self._readers[fd] = callback, args
        self._update_selector(fd)

    def remove_reader(self, fd: int) -> None:
        self._readers.pop(fd, None)
        self._update_selector(fd)

    def add_writer(self, fd: int, callback: Callable[..., Any], *args: Any) -> None:
        self._writers[fd] = callback, args
        self._update_selector(fd)

    def remove_writer(self, fd: int) -> None:
        self._writers.pop(fd, None)
        self._update_selector(fd)

    def create_future(self) -> Future[Any]:
        return Future(self)

    def create_task(self, coroutine: Coroutine[Any, Any, T]) -> Task[T]:
        task = Task(self, coroutine)
        self.call_soon(task.step)
        return task

    # --- called by threads ------------------------------------------------------------------------

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine and returns its result. Any thread or loop callback may call this.

        Blocking: until the coroutine returns. An exception that interrupts the wait cancels it.
        """
        if self.closed:
            coroutine.close()
            raise CallerError("the client is closed")
        me = threading.get_ident()
        task = Task(self, coroutine)
        with self._guard:
            nested = self._runner == me
            sleeper = _Sleeper() if self._runner and not nested else None
            if sleeper is None:
                self._runner = me
            else:
                self._sleepers.append(sleeper)
        try:
            if sleeper is None:
                task.step()
            else:
                task.add_done_callback(lambda _: self._wake_sleeper(sleeper))
                self.call_soon_threadsafe(task.step)
                sleeper.lock.acquire()
            while not task.done():
                self._turn()
        except BaseException:
            self.call_soon_threadsafe(task.cancel)
            raise
        finally:
            if not nested:
                self._leave(me, sleeper)
        return task.result()

    def hold(self) -> None:
        """Keeps the loop running in a background thread while no thread waits in `run`."""
        with self._guard:
            self._holds += 1
            if self._background is not None:
                return
            sleeper = self._background = _Sleeper()
            thread = threading.Thread(
                target=self._run_in_background, args=[sleeper], name="kvnode-client", daemon=True)
            thread.start()
            sleeper.thread = thread.ident or 0
            if not self._runner:
                self._runner = sleeper.thread
                sleeper.lock.release()

    def unhold(self) -> None:
        """Undoes one `hold`. The background thread exits after the last one."""
        with self._guard:
            self._holds -= 1
            if self._holds == 0:
                self._stop_background()
        self._wake()

    def at_fork(self, method: Callable[[], None]) -> None:
        """Registers a bound method to call in a forked child.

        When it is called, the loop is new and empty. The parent's tasks are dropped afterwards.
        """
        self._at_fork = [one for one in self._at_fork if one() is not None]
        self._at_fork.append(weakref.WeakMethod(method))

    # --- internals --------------------------------------------------------------------------------

    def _stop_background(self) -> None:
        sleeper, self._background = self._background, None
        if sleeper is not None and self._runner != sleeper.thread:
            sleeper.lock.release()

    def _wake_sleeper(self, sleeper: _Sleeper) -> None:
        """Wakes a sleeping thread whose call is done."""
        with self._guard:
            if sleeper in self._sleepers:
                self._sleepers.remove(sleeper)
                sleeper.lock.release()

    def _leave(self, me: int, sleeper: _Sleeper | None = None) -> None:
        """Removes a thread from the loop. If it was the runner, the next thread takes over."""
        with self._guard:
            if sleeper in self._sleepers:
                self._sleepers.remove(sleeper)      # type: ignore[arg-type]
            if self._runner != me:
                return
            successor = self._sleepers.popleft() if self._sleepers else self._background
            self._runner = successor.thread if successor is not None else 0
            if successor is not None:
                successor.lock.release()
            elif self.closed:
                self._shut_down()

    def _run_in_background(self, sleeper: _Sleeper) -> None:
        sleeper.lock.acquire()
        while self._background is sleeper:
            self._turn()
        self._leave(sleeper.thread)

    def _turn(self) -> None:
        """Waits for callbacks to become ready, and runs them."""
        timers, ready = self._timers, self._ready
        self._skipped += 1
        if ready and self._skipped < POLL_EVERY_TURNS:
            self._run_ready()       # a chain of callbacks needs no system call between its steps
            return
        self._skipped = 0
        if ready:
            wait: float | None = 0.0
        else:
            wait = min(max(0.0, timers[0].when - monotonic()), 3600.0) if timers else None
        for key, events in self._selector.select(wait):
            if events & selectors.EVENT_READ and key.fd in self._readers:
                ready.append(self._readers[key.fd])
            if events & selectors.EVENT_WRITE and key.fd in self._writers:
                ready.append(self._writers[key.fd])
        now = monotonic()
        while timers and timers[0].when <= now:
            timer = heappop(timers)
            if timer.function is None:
                self._timers_cancelled -= 1
            else:
                ready.append((timer.function, timer.args))
                timer.function = None
        self._run_ready()

    def _run_ready(self) -> None:
        ready = self._ready
        for _ in range(len(ready)):
            if not ready:
                break       # a callback called `run`
            callback, args = ready.popleft()
            try:
                callback(*args)
            except Exception:
                from logging import getLogger

                getLogger("kvnode.client").exception("a callback failed")

    def _timer_cancelled(self) -> None:
        """Purges cancelled timers from time to time. Most timers are cancelled and never fire."""
        self._timers_cancelled += 1
        if self._timers_cancelled > max(_CANCELLED_TIMERS_MAX, len(self._timers) // 2):
            self._timers[:] = [timer for timer in self._timers if timer.function is not None]
            heapify(self._timers)
            self._timers_cancelled = 0

    def _update_selector(self, fd: int) -> None:
        watched = self._selector.get_map()
        if watched is None:
            return      # the loop is closed, and garbage-collected coroutines are cleaning up
        events = (selectors.EVENT_READ if fd in self._readers else 0) | (
            selectors.EVENT_WRITE if fd in self._writers else 0)
        known = fd in watched
        if events and known:
            self._selector.modify(fd, events)
        elif events:
            self._selector.register(fd, events)
        elif known:
            self._selector.unregister(fd)

    def _wake(self) -> None:
        with suppress(OSError, ValueError):     # the loop is closed
            os.eventfd_write(self._wake_fd, 1)

    def _after_fork(self) -> None:
        inherited = vars(self).copy()
        self._start()
        for reference in self._at_fork:
            method = reference()
            if method is not None:
                method()
        # This closes only the child's copies. The parent keeps using its descriptors.
        inherited["_selector"].close()
        os.close(inherited["_wake_fd"])


_loops: weakref.WeakSet[BlockingLoop] = weakref.WeakSet()


def _after_fork() -> None:
    for loop in list(_loops):
        loop._after_fork()


os.register_at_fork(after_in_child=_after_fork)


# --- helpers that work on any loop ----------------------------------------------------------------


async def wait_until(loop: Loop, future: Any, deadline: float | None) -> Any:
    """Returns the future's result. At the deadline, the future is completed with None."""
    if deadline is None:
        return await future
    timer = loop.call_at(deadline, resolve, future)
    try:
        return await future
    finally:
        timer.cancel()


async def sleep(loop: Loop, seconds: float) -> None:
    """Waits for `seconds`, which may be negative."""
    await wait_until(loop, loop.create_future(), loop.time() + seconds)


async def wait_for(loop: Loop, work: Coroutine[Any, Any, T], seconds: float | None) -> T:
    """Returns the coroutine's result, or cancels it after `seconds` and raises TimeoutError."""
    if seconds is None:
        return await work
    task = loop.create_task(work)
    done = loop.create_future()
    task.add_done_callback(lambda _: resolve(done))
    try:
        await wait_until(loop, done, loop.time() + seconds)
        if task.done():
            return task.result()  # type: ignore[no-any-return]
    finally:
        task.cancel()
    raise TimeoutError(f"timed out after {seconds:g} s")


class Deadlines:
    """Completes futures with a fixed result if they are still pending at their deadlines.

    The deadlines of calls mostly arrive in order, so they share one timer. A timer for each call
    would cost a fifth of the client's work for that call.
    """

    def __init__(self, loop: Loop, result: Any) -> None:
        self._loop = loop
        self._result = result
        self._queue: deque[tuple[float, Any]] = deque()
        self._timer_at: float | None = None

    def add(self, deadline: float, future: Any) -> None:
        """Adds a future. `deadline` is on the loop's clock."""
        queue = self._queue
        while queue and queue[0][1].done():
            queue.popleft()
        if self._timer_at is None:
            self._set_timer(deadline)
        elif deadline < (queue[-1][0] if queue else self._timer_at):
            # The shared timer would fire too late for this deadline.
            timer = self._loop.call_at(deadline, resolve, future, self._result)
            future.add_done_callback(lambda _: timer.cancel())
            return
        queue.append((deadline, future))

    def _set_timer(self, when: float) -> None:
        self._timer_at = when
        self._loop.call_at(when, self._expire)

    def _expire(self) -> None:
        self._timer_at = None
        now, queue = self._loop.time(), self._queue
        while queue and (queue[0][0] <= now or queue[0][1].done()):
            resolve(queue.popleft()[1], self._result)
        if queue:
            self._set_timer(queue[0][0])


class Event:
    """A flag that coroutines can wait for, like asyncio.Event."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._set = False
        self._waiting: list[Any] = []

    def is_set(self) -> bool:
        """Whether `wait` returns at once."""
        return self._set

    def set(self) -> None:
        """Sets the flag and wakes all waiters."""
        self._set = True
        for future in self._waiting:
            resolve(future)
        self._waiting.clear()

    def clear(self) -> None:
        """Clears the flag, so that `wait` waits again."""
        self._set = False

    async def wait(self) -> None:
        """Waits until the flag is set."""
        if not self._set:
            await self.wait_next()

    async def wait_next(self) -> None:
        """Waits for the next call of `set`, even if the flag is set now."""
        future = self._loop.create_future()
        self._waiting.append(future)
        await future


def resolve(future: Any, result: Any = None) -> None:
    """Completes a future with a result, unless it is already done."""
    if not future.done():
        future.set_result(result)


def reject(future: Any, error: Exception) -> None:
    """Completes a future with an error, unless it is already done."""
    if not future.done():
        future.set_exception(error)
