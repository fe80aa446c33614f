"""The real clock and the real source of randomness. The simulator substitutes its own."""

import os
import time


def monotonic_us() -> int:
    """Returns the monotonic time in microseconds. All processes on a machine share this clock."""
    return time.monotonic_ns() // 1000


def wall_us() -> int:
    """Returns the microseconds since 1970. This clock may jump, so never use it for a timeout."""
    return max(0, time.time_ns() // 1000)


def random_u64() -> int:
    """Returns a random ID from 1 to 2**63 - 1, so it is never 0 and fits a signed field."""
    return int.from_bytes(os.urandom(8), "little") >> 1 or 1


def random_fraction() -> float:
    """Returns a number from 0 to 1. It ignores `random.seed`, which many programs call."""
    return int.from_bytes(os.urandom(4), "little") / 2**32
