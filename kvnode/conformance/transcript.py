"""The transcript of one case: what was sent, and the first failure.

If the case fails, the last entries show how it got there. Each entry also wakes the case, so that
it can wait for a condition without polling.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from textwrap import indent
from typing import Any

from kvnode.conformance.rules import Rule, Violation, labelled

ENTRIES_KEPT = 12


class Transcript:
    """The proxy and the adapter add entries from their tasks, and the case waits for them."""

    def __init__(self, timeout_seconds: float, trace: bool = False) -> None:
        self.timeout_seconds = timeout_seconds
        self.trace = trace
        self.entries: deque[str] = deque(maxlen=ENTRIES_KEPT)
        self.failure: BaseException | None = None
        self._changed = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    def add(self, label: str, text: str, routine: bool = False) -> None:
        """Adds an entry. A `routine` one is only traced, so that it displaces no other."""
        if self.trace:
            print(indent(labelled(label, text), "      "), flush=True)
        if not routine and not self.failure:
            self.entries.append(labelled(label, text))
        self._changed.set()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs `work` until `stop`. Its exception fails the case."""
        self._tasks.append(asyncio.create_task(work))
        self._tasks[-1].add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        failure = None if task.cancelled() else task.exception()
        self.failure = self.failure or failure
        self._changed.set()

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def wait[T](self, find: Callable[[], T | None], rule: Rule, expected: object) -> T:
        """Returns the first true result of `find`. Errors: Violation of `rule` at the timeout."""
        try:
            async with asyncio.timeout(self.timeout_seconds):
                while not self.failure:
                    if result := find():
                        return result
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            raise Violation(rule, expected, f"not seen within {self.timeout_seconds} s") from None
        raise self.failure
