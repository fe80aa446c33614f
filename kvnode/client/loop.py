"""The client's event loop for programs without asyncio, and what its coroutines need beside one.

Role: the client's logic is written as coroutines that use only the part of an asyncio loop that
`Loop` names. `AsyncClient` runs them on the program's own loop, `Client` on a `BlockingLoop`:
importing asyncio costs 50 ms, which a command and many programs would pay for nothing.

How a BlockingLoop turns: it has no thread. Whoever waits in `run` turns it; other threads that
wait meanwhile sleep until their call is done, or until it is their turn to turn. While `hold` asks
for it, one background thread turns when nobody else does.

Invariants:
  1. Callbacks and coroutines run in one thread at a time: the one whose turn it is.
  2. Only `run`, `hold`, `unhold`, `call_soon_threadsafe` may be called from other threads.
  3. In a forked child the loop starts anew and empty; `at_fork` callbacks run first, so that
     nothing of the child writes to a socket of the parent.

Coroutines must let BaseException pass: a cancelled task ends by asyncio's CancelledError on its
loop and by `Cancelled` here.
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
SKIPS = 8
"""After so many rounds of callbacks at most, descriptors and timers have their turn."""


class Timer(Protocol):
    """A callback that is due later."""

    def cancel(self) -> None:
        """It will not be called."""


class Loop(Protocol):
    """What the client uses of a loop; asyncio's and uvloop's have it, too."""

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
    """A result that is not there yet; the part of asyncio.Future that the client uses."""

    __slots__ = ("__weakref__", "_callbacks", "_done", "_error", "_loop", "_result")

    def __init__(self, loop: BlockingLoop) -> None:
        self._loop = loop
        self._done = False
        self._result: Any = None
        self._error: BaseException | None = None
        self._callbacks: list[Callable[[Any], Any]] = []

    def done(self) -> bool:
        """Whether there is a result, an error, or it was cancelled."""
        return self._done

    def cancelled(self) -> bool:
        """Whether it was cancelled."""
        return isinstance(self._error, Cancelled)

    def result(self) -> T:
        """The result; raises the error if there is one."""
        if self._error is not None:
            raise self._error
        return self._result  # type: ignore[no-any-return]

    def exception(self) -> BaseException | None:
        """The error, or None."""
        return self._error

    def set_result(self, result: T) -> None:
        """Wakes who waits."""
        self._result = result
        self._finish()

    def set_exception(self, error: BaseException) -> None:
        """Wakes who waits, with an error."""
        self._error = error
        self._finish()

    def cancel(self) -> bool:
        """Whoever waits for it gets Cancelled; False if it was done already."""
        if self._done:
            return False
        self.set_exception(Cancelled())
        return True

    def add_done_callback(self, callback: Callable[[Any], Any]) -> None:
        """Called soon after it is done, with the future."""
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
    """A coroutine that the loop runs, from the first call of `step` on."""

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
        """Runs it until it waits again."""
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


class _Callback:
    """A callback with its arguments; ordered by when it is due."""

    __slots__ = ("args", "function", "loop", "when")

    def __init__(self, loop: BlockingLoop, when: float, function: Any, args: Any) -> None:
        self.loop = loop
        self.when = when
        self.function: Callable[..., Any] | None = function
        self.args = args

    def __lt__(self, other: _Callback) -> bool:
        return self.when < other.when

    def cancel(self) -> None:
        if self.function is not None:
            self.function = None
            self.args = ()
            self.loop._timer_cancelled()


class _Sleeper:
    """A thread that waits until its call is done or the loop is its to turn."""

    __slots__ = ("lock", "thread")

    def __init__(self) -> None:
        self.thread = threading.get_ident()
        self.lock = threading.Lock()
        self.lock.acquire()


class BlockingLoop:
    """A loop that is turned by the threads that wait for something."""

    def __init__(self) -> None:
        self.closed = False
        self._at_fork: list[weakref.WeakMethod[Callable[[], None]]] = []
        self._start()
        _loops.add(self)

    def _start(self) -> None:
        self._ready: deque[tuple[Callable[..., Any], tuple[Any, ...]]] = deque()
        self._timers: list[_Callback] = []
        self._timers_cancelled = 0
        self._skipped = 0
        self._readers: dict[int, tuple[Callable[..., Any], tuple[Any, ...]]] = {}
        self._writers: dict[int, tuple[Callable[..., Any], tuple[Any, ...]]] = {}
        self._selector = selectors.DefaultSelector()
        self._wake_out, self._wake_in = os.pipe()
        os.set_blocking(self._wake_out, False)
        os.set_blocking(self._wake_in, False)
        self.add_reader(self._wake_out, self._woken)
        self._guard = threading.Lock()      # of the next four
        self._turner = 0
        self._sleepers: deque[_Sleeper] = deque()
        self._holds = 0
        self._background: _Sleeper | None = None

    def close(self) -> None:
        """Does what is ready, and gives back its descriptors. Who waits in `run` gets an error."""
        with self._guard:
            self.closed = True
            self._dismiss()
            turning = self._turner != 0
        if turning:
            self._wake()        # the last thread that turns it ends it
        else:
            self._end()

    def _end(self) -> None:
        while self._ready:
            self._turn()
        self._selector.close()
        os.close(self._wake_out)
        os.close(self._wake_in)
        self._wake_in = -1      # somebody may still try to wake it
        _loops.discard(self)

    # --- what coroutines use ----------------------------------------------------------------------

    def time(self) -> float:
        """Seconds of a clock that never jumps."""
        return monotonic()

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        """Calls it in the next turn."""
        self._ready.append((callback, args))

    def call_soon_threadsafe(self, callback: Callable[..., Any], *args: Any) -> None:
        """The same, from any thread."""
        self._ready.append((callback, args))
        self._wake()

    def call_later(self, delay: float, callback: Callable[..., Any], *args: Any) -> Timer:
        """Calls it after `delay` seconds."""
        return self.call_at(monotonic() + delay, callback, *args)

    def call_at(self, when: float, callback: Callable[..., Any], *args: Any) -> Timer:
        """Calls it when `time()` has reached `when`."""
        timer = _Callback(self, when, callback, args)
        heappush(self._timers, timer)
        return timer

    def add_reader(self, fd: int, callback: Callable[..., Any], *args: Any) -> None:
        """Calls it in each turn in which `fd` can be read."""
        self._readers[fd] = callback, args
        self._watch(fd)

    def remove_reader(self, fd: int) -> bool:
        """Whether there was one."""
        found = self._readers.pop(fd, None) is not None
        self._watch(fd)
        return found

    def add_writer(self, fd: int, callback: Callable[..., Any], *args: Any) -> None:
        """Calls it in each turn in which `fd` can be written."""
        self._writers[fd] = callback, args
        self._watch(fd)

    def remove_writer(self, fd: int) -> bool:
        """Whether there was one."""
        found = self._writers.pop(fd, None) is not None
        self._watch(fd)
        return found

    def create_future(self) -> Future[Any]:
        """A future of this loop."""
        return Future(self)

    def create_task(self, coroutine: Coroutine[Any, Any, T]) -> Task[T]:
        """Starts a coroutine."""
        task = Task(self, coroutine)
        self.call_soon(task.step)
        return task

    # --- what threads use -------------------------------------------------------------------------

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine to its end and returns its result. From any thread, and also from a
        callback of this loop.

        Blocking: until the coroutine ends. Interrupted by an exception, it cancels the coroutine.
        """
        if self.closed:
            coroutine.close()
            raise CallerError("the client is closed")
        me = threading.get_ident()
        task = Task(self, coroutine)
        with self._guard:
            nested = self._turner == me
            sleeper = _Sleeper() if self._turner and not nested else None
            if sleeper is None:
                self._turner = me
            else:
                self._sleepers.append(sleeper)
        try:
            if sleeper is None:
                task.step()
            else:
                task.add_done_callback(lambda _: self._rouse(sleeper))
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
        """From now on somebody turns the loop also while no thread waits in `run`."""
        with self._guard:
            self._holds += 1
            if self._background is not None:
                return
            sleeper = self._background = _Sleeper()
            thread = threading.Thread(
                target=self._turn_in_background, args=[sleeper], name="kvnode-client", daemon=True)
            thread.start()
            sleeper.thread = thread.ident or 0
            if not self._turner:
                self._turner = sleeper.thread
                sleeper.lock.release()

    def unhold(self) -> None:
        """Takes one `hold` back; the background thread ends with the last."""
        with self._guard:
            self._holds -= 1
            if self._holds == 0:
                self._dismiss()
        self._wake()

    def at_fork(self, method: Callable[[], None]) -> None:
        """Calls a bound method in a forked child. The loop is new and empty then; the parent's
        tasks are dropped afterwards."""
        self._at_fork = [one for one in self._at_fork if one() is not None]
        self._at_fork.append(weakref.WeakMethod(method))

    # --- internals --------------------------------------------------------------------------------

    def _dismiss(self) -> None:
        """Lets the background thread end."""
        sleeper, self._background = self._background, None
        if sleeper is not None and self._turner != sleeper.thread:
            sleeper.lock.release()

    def _rouse(self, sleeper: _Sleeper) -> None:
        """Its call is done."""
        with self._guard:
            if sleeper in self._sleepers:
                self._sleepers.remove(sleeper)
                sleeper.lock.release()

    def _leave(self, me: int, sleeper: _Sleeper | None = None) -> None:
        """A thread goes; if it turned the loop, the next one does."""
        with self._guard:
            if sleeper in self._sleepers:
                self._sleepers.remove(sleeper)      # type: ignore[arg-type]
            if self._turner != me:
                return
            follower = self._sleepers.popleft() if self._sleepers else self._background
            self._turner = follower.thread if follower is not None else 0
            if follower is not None:
                follower.lock.release()
            elif self.closed:
                self._end()

    def _turn_in_background(self, sleeper: _Sleeper) -> None:
        sleeper.lock.acquire()
        while self._background is sleeper:
            self._turn()
        self._leave(sleeper.thread)

    def _turn(self) -> None:
        """One round: waits for something to do, and does it."""
        timers, ready = self._timers, self._ready
        self._skipped += 1
        if ready and self._skipped < SKIPS:
            self._run_ready()       # what follows from one event needs no look at the others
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
        """Most timers are those of calls that were answered in time: they must not pile up."""
        self._timers_cancelled += 1
        if self._timers_cancelled > max(_CANCELLED_TIMERS_MAX, len(self._timers) // 2):
            self._timers[:] = [timer for timer in self._timers if timer.function is not None]
            heapify(self._timers)
            self._timers_cancelled = 0

    def _watch(self, fd: int) -> None:
        watched = self._selector.get_map()
        if watched is None:
            return      # closed: what it ran is collected, and lets go of its descriptors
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
        with suppress(OSError):     # full: it is awake; or it is closed
            os.write(self._wake_in, b"!")

    def _woken(self) -> None:
        os.read(self._wake_out, 4096)

    def _begin_in_child(self) -> None:
        parents = vars(self).copy()
        self._start()
        for reference in self._at_fork:
            method = reference()
            if method is not None:
                method()
        # Only this process's references: the parent's loop goes on with the same descriptors.
        parents["_selector"].close()
        os.close(parents["_wake_out"])
        os.close(parents["_wake_in"])


_loops: weakref.WeakSet[BlockingLoop] = weakref.WeakSet()


def _begin_in_child() -> None:
    for loop in list(_loops):
        loop._begin_in_child()


os.register_at_fork(after_in_child=_begin_in_child)


# --- what asyncio has, for any loop ---------------------------------------------------------------


async def sleep(loop: Loop, seconds: float) -> None:
    """Waits so long."""
    future = loop.create_future()
    timer = loop.call_later(max(0.0, seconds), resolve, future)
    try:
        await future
    finally:
        timer.cancel()


async def wait_for(loop: Loop, work: Coroutine[Any, Any, T], seconds: float | None) -> T:
    """The coroutine's result; after so many seconds it is cancelled, and TimeoutError raised."""
    if seconds is None:
        return await work
    task = loop.create_task(work)
    over = loop.create_future()
    timer = loop.call_later(seconds, resolve, over)
    task.add_done_callback(lambda _: resolve(over))
    try:
        await over
        if task.done():
            return task.result()  # type: ignore[no-any-return]
    finally:
        timer.cancel()
        task.cancel()
    raise TimeoutError(f"not done in {seconds:g} s")


class Deadlines:
    """Futures that get a result when their time is over, unless they have one.

    Mostly the time limits of calls, which come in order: they share one timer, because a timer for
    each call costs a fifth of all that the client does for it.
    """

    def __init__(self, loop: Loop, result: Any) -> None:
        self._loop = loop
        self._result = result
        self._queue: deque[tuple[float, Any]] = deque()
        self._timer_at: float | None = None

    def add(self, deadline: float, future: Any) -> None:
        """`deadline`: a time of the loop."""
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
    """Coroutines wait until it is set."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._set = False
        self._waiting: list[Any] = []

    def is_set(self) -> bool:
        """Whether `wait` returns at once."""
        return self._set

    def set(self) -> None:
        """Wakes all who wait."""
        self._set = True
        for future in self._waiting:
            resolve(future)
        self._waiting.clear()

    def clear(self) -> None:
        """From now on `wait` waits again."""
        self._set = False

    async def wait(self) -> None:
        """Returns once it is set."""
        if not self._set:
            future = self._loop.create_future()
            self._waiting.append(future)
            await future


def resolve(future: Any, result: Any = None) -> None:
    """Gives a future its result, if nobody was faster."""
    if not future.done():
        future.set_result(result)
