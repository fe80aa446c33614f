"""Lets requests take precedence over background work."""

import os
from contextlib import suppress


def lower_thread_priority(nice: int = 10) -> None:
    """Adds to the niceness of the calling thread, and of those that it starts later.

    A sandbox may forbid that. The work then runs at the usual priority.
    """
    with suppress(OSError):
        os.nice(nice)  # on Linux, niceness is per thread
