"""Schedules a gateway's turns and background work, and holds its start-up and shutdown hooks."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine

NICE = 10
QUIET_SECONDS = 0.25
"""The shortest period of an idle gateway's timers. A wake-up costs about 0.1 ms of CPU."""

Hook = Callable[[], object]


def lower_thread_priority() -> None:
    """Let the loop take precedence over the calling thread. On Linux, niceness is per thread."""
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICE)


def seconds_to_next(period: float, loop: asyncio.AbstractEventLoop) -> float:
    """Return the time until the next multiple of `period`, so that timers share wake-ups."""
    period_ms = max(1, round(period * 1000))
    return (period_ms - round(loop.time() * 1000) % period_ms) / 1000


class TurnScheduler:
    """`run` executes one turn."""

    def __init__(self, loop: asyncio.AbstractEventLoop, run: Hook) -> None:
        self.loop = loop
        self.run = run
        self.due: asyncio.Handle | None = None
        self.on_serving: list[Hook] = []
        """Called once, when the gateway can answer clients, even if only with a refusal."""
        self.on_drain: list[Hook] = []
        """Called once, at SIGTERM."""
        self.busy: list[Callable[[], bool]] = []
        """Shutdown waits, for a limited time, until all of these return False."""

    def soon(self) -> None:
        """Schedule one turn for all the work that arrives in this iteration of the loop."""
        if self.due is None:
            self.due = self.loop.call_soon(self.now)

    def now(self) -> None:
        """Run a turn, which replaces the scheduled one."""
        if self.due is not None:
            self.due.cancel()
            self.due = None
        self.run()

    def later(self, seconds: float) -> None:
        self.loop.call_later(seconds, self.now)

    def every(self, seconds: float, work: Hook) -> None:
        """Call `work` now and then periodically."""
        work()
        self.loop.call_later(seconds_to_next(seconds, self.loop), self.every, seconds, work)

    def while_serving(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        """Run `work` as a task from `on_serving` until `on_drain`. Its exceptions are fatal."""

        def start() -> None:
            task = self.loop.create_task(work())
            task.add_done_callback(lambda _: task.cancelled() or task.result())
            self.on_drain.append(task.cancel)

        self.on_serving.append(start)
