"""A timer for something that nearly always becomes unnecessary before it is due.

It only limits how long the loop sleeps. So unlike `Loop.after`, it wakes nobody once it is
cancelled. Caller: server/consensus/consensus.
"""

from math import inf

from kvnode.server.loop import Loop


class ConditionTimer:
    """Measures whether a condition has held for `seconds`."""

    def __init__(self, loop: Loop, seconds: float) -> None:
        self._loop = loop
        self._seconds = seconds
        self._due = inf  # on the loop's clock; infinite while the condition is false

    def poll(self, condition: bool) -> bool:
        """Start, advance or cancel the timer. Return whether it fires. Call it in every turn."""
        if not condition:
            self._due = inf
            return False
        now = self._loop.now
        if self._due == inf:
            self._due = now + self._seconds
        if now < self._due:
            self._loop.turn_within(self._due - now)
            return False
        self._due = inf
        return True
