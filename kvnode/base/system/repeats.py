"""Rate-limits the server log: a persistent fault logs the same warning only once a minute."""

from kvnode.base.system.clock import monotonic_us

REPEAT_US = 60_000_000
WARNINGS_MAX = 100
"""The limit on distinct warnings in that time. Without it, an unauthenticated client could fill
the server log and the memory by making each warning differ."""


class Repeats:
    """The warnings that one part of a process has logged in the current minute."""

    def __init__(self) -> None:
        self._logged: set[object] = set()
        self._forget_at = 0

    def should_log(self, *warning: object) -> bool:
        """Returns whether the warning that these values identify is due, and notes it as logged."""
        if monotonic_us() >= self._forget_at:
            self._forget_at = monotonic_us() + REPEAT_US
            self._logged.clear()
        if warning in self._logged or len(self._logged) >= WARNINGS_MAX:
            return False
        self._logged.add(warning)
        return True
