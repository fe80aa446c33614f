"""Exponential back-off with jitter, for pauses and time limits that grow after each failure."""

from typing import NamedTuple

_DOUBLINGS_MAX = 64  # 2.0 ** 1024 overflows


class Backoff(NamedTuple):
    """A time in seconds that doubles from `first` to `longest`. Steps are counted from 0."""

    first: float
    longest: float

    def limit(self, step: int) -> float:
        """Returns the full time of a step. Use it for timeouts, which must not end early."""
        return min(self.first * 2.0 ** min(step, _DOUBLINGS_MAX), self.longest)

    def pause(self, step: int, jitter: float) -> float:
        """Returns between half and all of `limit`, so that clients don't retry together.

        jitter: a new random number from 0 to 1, such as `clock.random_fraction()`.
        """
        return self.limit(step) * (1 - jitter / 2)
