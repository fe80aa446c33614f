"""Replacements for the real time in the work clock (kvnode/_core/shared/work.pyx).

A long operation pauses when that clock says so. On a real machine, it rarely does at the one point
that a bug needs. These clocks make a pause likely at every point.
"""

import itertools
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvnode._core.shared.work import QUEUE_SHARE, STEP_SHARE, replace_time, work_done

Clock = Callable[[], int]

LONG_JUMP = 10 * QUEUE_SHARE  # ends every step and every turn


def never_pausing() -> Clock:
    """Runs backwards as fast as work is counted, so that the work clock stands still."""
    return lambda: (1 << 60) - work_done()


def always_jumping() -> Clock:
    """Jumps at every reading."""
    return itertools.count(step=LONG_JUMP).__next__


def randomly_jumping(seed: int) -> Clock:
    """Jumps at about every tenth reading, by anything from a part of a step to several turns."""
    rng = random.Random(seed)
    jumps = (STEP_SHARE // 10, STEP_SHARE - 1, STEP_SHARE, QUEUE_SHARE, LONG_JUMP)
    now = 0

    def read() -> int:
        nonlocal now
        if rng.random() < 0.1:
            now += rng.choice(jumps)
        return now

    return read


@contextmanager
def using(clock: Clock) -> Iterator[None]:
    """Makes the work clock of this process read `clock` during the block."""
    replace_time(clock)
    try:
        yield
    finally:
        replace_time(None)
