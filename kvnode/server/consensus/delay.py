"""A timer for something that nearly always becomes unnecessary before it is due.

It only limits how long the loop sleeps. So unlike `Loop.after`, it wakes nobody once it is
cancelled. Caller: server/consensus/consensus.
"""

from kvnode.server.loop import Loop


class Delay:
    """Measures whether a condition has held for `seconds`."""

    def __init__(self, loop: Loop, seconds: float) -> None:
        self._loop = loop
        self._seconds = seconds
        self._due = 0.0  # on the loop's clock; 0 while the condition is false

    def is_over(self, condition: bool) -> bool:
        """Return True once the time has passed, and then start anew. Call it in every turn."""
        if not condition:
            self._due = 0.0
            return False
        now = self._loop.now
        if not self._due:
            self._due = now + self._seconds
        if now < self._due:
            self._loop.turn_within(self._due - now)
            return False
        self._due = 0.0
        return True
