"""Schedules a gateway's turns and background work, and holds its start-up and shutdown hooks.

The callbacks of sockets mostly queue requests. A turn then handles all of them together, so that
many writes share one proposal, and many reads one snapshot. To *drain* is to finish the accepted
requests before the gateway stops.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

QUIET_SECONDS = 0.25
"""The shortest period of an idle gateway's timers. A wake-up costs about 0.1 ms of CPU."""

Hook = Callable[[], object]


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
        self.timer: asyncio.TimerHandle | None = None
        self._is_starting = False
        self._serving_hooks: list[Hook] = []
        self._draining_hooks: list[Hook] = []
        self._busy_tests: list[Callable[[], bool]] = []

    def soon(self) -> None:
        """Schedule one turn for all the work that arrives in this iteration of the loop."""
        if self.due is None and not self._is_starting:
            self.due = self.loop.call_soon(self.now)

    def start_with(self, step: Hook) -> None:
        """Run a turn's first step. The rest of that turn serves what it queues, so its calls of
        `soon` have no effect. The caller asks for another turn if `step` itself needs one."""
        self._is_starting = True
        try:
            step()
        finally:
            self._is_starting = False

    def now(self) -> None:
        """Run a turn, which replaces the scheduled one."""
        if self.due is not None:
            self.due.cancel()
            self.due = None
        self.run()

    def later(self, seconds: float) -> None:
        """Schedule a turn, unless a timer is set already. Each turn could otherwise add one."""
        if self.timer is None:
            self.timer = self.loop.call_later(seconds, self._on_timer)

    def _on_timer(self) -> None:
        self.timer = None
        self.now()

    def every(self, seconds: float, work: Hook) -> None:
        """Call `work` immediately, and then periodically."""
        work()
        self.loop.call_later(seconds_to_next(seconds, self.loop), self.every, seconds, work)

    # --- start-up and shutdown ------------------------------------------------------------------

    def when_serving(self, hook: Hook) -> None:
        """Call `hook` once the gateway can answer clients, even if only with a refusal."""
        self._serving_hooks.append(hook)

    def when_draining(self, *hooks: Hook) -> None:
        """Call the hooks at SIGTERM, in the order in which they were added."""
        self._draining_hooks.extend(hooks)

    def drain_while(self, is_busy: Callable[[], bool]) -> None:
        """Make the shutdown wait, for a limited time, until `is_busy` returns False."""
        self._busy_tests.append(is_busy)

    def start_task(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        """Run `work` as a task from now until the gateway drains. Its exceptions are fatal."""
        task = self.loop.create_task(work())
        task.add_done_callback(lambda _: task.cancelled() or task.result())
        self.when_draining(task.cancel)

    def while_serving(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        """Like `start_task`, but only once the gateway is serving."""
        self.when_serving(lambda: self.start_task(work))

    def start_serving(self) -> None:
        """Start reading clients. Only the first call has an effect."""
        hooks, self._serving_hooks = self._serving_hooks, []
        for hook in hooks:
            hook()

    def start_draining(self) -> None:
        for hook in self._draining_hooks:
            hook()

    def is_busy(self) -> bool:
        return any(is_busy() for is_busy in self._busy_tests)
