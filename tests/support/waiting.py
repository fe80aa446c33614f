"""Waits for a condition. The time limit only ends a test that hangs; it is no check of speed."""

import asyncio
import time
from collections.abc import Callable

SECONDS_MAX = 120.0  # long enough for a busy machine
PAUSE_SECONDS = 0.01


def wait_until[T](
    condition: Callable[[], T],
    what: str = "the condition",
    seconds: float = SECONDS_MAX,
    *,
    pause: float = PAUSE_SECONDS,
    retry_on: type[Exception] | tuple[type[Exception], ...] = (),
) -> T:
    """Calls `condition` every `pause` seconds until its result is true, and returns that result.

    An error in `retry_on` counts as false. Raises AssertionError, naming `what`, after `seconds`.
    """
    deadline = time.monotonic() + seconds
    while True:
        cause = None
        try:
            if result := condition():
                return result
        except retry_on as error:
            cause = error
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {seconds:g} s: {what}") from cause
        time.sleep(pause)


async def async_wait_until(condition: Callable[[], object]) -> None:
    """Lets the event loop run until `condition` returns true, for SECONDS_MAX of real time."""
    deadline = time.monotonic() + SECONDS_MAX
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {SECONDS_MAX:g} s"
        await asyncio.sleep(PAUSE_SECONDS)
