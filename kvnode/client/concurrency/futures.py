"""Timers, and helpers for the futures of calls, which their callers may cancel at any time."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, Final

NEVER = inf
"""A time on the loop's clock that is never reached."""
OnLoop = Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]]
"""Calls a function on the client's loop, and awaits its result there."""

# The parts of an item in the queue. Every call makes one, and a NamedTuple is slower to make.
_DEADLINE: Final = 0
_FUTURE: Final = 1


class Deadlines:
    """Completes futures with a fixed result if they are still pending at their deadlines.

    The deadlines of calls mostly arrive in order, so they share one timer. A timer for each call
    would cost a fifth of the client's work for that call.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, result: Any) -> None:
        self._loop = loop
        self._result = result
        self._queue: deque[tuple[float, Any]] = deque()
        self._timer_at: float | None = None

    def add(self, deadline: float, future: Any) -> None:
        """Adds a future. `deadline` is on the loop's clock."""
        queue = self._queue
        while queue and queue[0][_FUTURE].done():
            queue.popleft()
        if self._timer_at is None:
            self._set_timer(deadline)
        elif deadline < (queue[-1][_DEADLINE] if queue else self._timer_at):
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
        now = self._loop.time()
        queue = self._queue
        while queue:
            deadline, future = queue[0]
            if deadline > now and not future.done():
                self._set_timer(deadline)
                return
            queue.popleft()
            resolve(future, self._result)


class EarliestTimer:
    """Calls a function at the earliest time that was requested since the timer last fired."""

    def __init__(self, loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
        self._loop = loop
        self._callback = callback
        self._handle: asyncio.TimerHandle | None = None
        self._due_at = NEVER

    def fire_by(self, when: float) -> None:
        if when < self._due_at:
            self.cancel()
            self._due_at = when
            self._handle = self._loop.call_at(when, self._fire)

    def cancel(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._handle = None
        self._due_at = NEVER

    def _fire(self) -> None:
        self._handle = None
        self._due_at = NEVER
        self._callback()


def resolve(future: Any, result: Any = None) -> None:
    """Completes a future with a result, unless it is already done."""
    if not future.done():
        future.set_result(result)


def reject(future: Any, error: Exception) -> None:
    """Completes a future with an error, unless it is already done."""
    if not future.done():
        future.set_exception(error)


async def wait_next(event: asyncio.Event) -> None:
    """Waits for the next call of `event.set`, even if the event is set now."""
    event.clear()
    await event.wait()
