"""The sequence numbers that make a session's writes execute exactly once.

A client that has lost a response can't know whether its write was executed. So it numbers its
writes within a session. The cluster stores each outcome, and answers a resent number from that.

A number is open until the client has its response, or gives up. The client reports the lowest
open one, and the cluster forgets the outcomes below it. The deduplication window bounds what it
has to keep: with a window of 100 and number 7 still open, number 107 has to wait.

See "Sessions" in docs/reference/protocol.md.
"""

from __future__ import annotations

from typing import Final

# As on the wire.
NO_SESSION: Final = 0
NO_SEQUENCE: Final = 0


class Session:
    """Tracks the sequence numbers of one session's writes."""

    def __init__(self) -> None:
        self.number: int = NO_SESSION  # until the cluster has opened it
        self.lost = False  # the cluster has ended it, so it must be replaced
        self.open_sequences: set[int] = set()
        self._window = 1
        self._next = 1
        self._lowest_open = 1

    def on_accepted(self, number: int, window: int) -> None:
        """Takes the session and its deduplication window from HELLO_OK."""
        self.number = number
        self._window = window

    def on_lost(self) -> None:
        self.lost = True

    def take_sequence(self) -> int:
        """Opens the next sequence number. Returns NO_SEQUENCE if the write has to wait."""
        if self.number == NO_SESSION:
            return NO_SEQUENCE
        sequence = self._next
        if sequence >= self._lowest_open + self._window:
            lowest_open = self.advance()
            if sequence >= lowest_open + self._window:
                return NO_SEQUENCE
        self.open_sequences.add(sequence)
        self._next += 1
        return sequence

    def advance(self) -> int:
        """Updates and returns the lowest open sequence number."""
        while self._lowest_open < self._next and self._lowest_open not in self.open_sequences:
            self._lowest_open += 1
        return self._lowest_open
