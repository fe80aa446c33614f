"""A client clock that can run faster than real time, so that a test can cover minutes."""

import asyncio
import selectors
from time import monotonic
from typing import Any
from unittest import mock

from kvnode.client.concurrency import loop_thread


class Clock:
    """A callable that returns the client's time in seconds."""

    def __init__(self) -> None:
        self._pace = 1.0
        self._real = self._shown = monotonic()

    def __call__(self) -> float:
        return self._shown + (monotonic() - self._real) * self._pace

    def run(self, pace: float) -> None:
        """Runs at `pace` times real time. A waiting event loop notices when it next wakes up."""
        self._shown, self._real, self._pace = self(), monotonic(), pace

    def selector(self) -> Any:
        """Returns a selector whose timeouts follow this clock."""
        clock = self

        class Selector(selectors.DefaultSelector):
            def select(self, timeout: float | None = None) -> Any:
                return super().select(None if timeout is None else timeout / clock._pace)

        return Selector()

    def asyncio_loop(self) -> asyncio.AbstractEventLoop:
        """Returns an asyncio event loop that follows this clock."""
        made = asyncio.SelectorEventLoop(self.selector())
        made.time = self  # type: ignore[method-assign]
        return made

    def blocking_loops(self) -> Any:
        """Returns a context manager in which a Client's event loop follows this clock."""
        return mock.patch.object(loop_thread, "new_loop", self.asyncio_loop)
