"""Open native requests, and the sequence numbers that make a session's writes execute exactly once.

See "Sessions" in docs/reference/protocol.md. Caller: `native_link`.
"""

from __future__ import annotations

from typing import Any

from kvnode.base.codes import REQUESTS, Kind
from kvnode.base.errors import AppliedError, DecodeError
from kvnode.client.results import TxnResult
from kvnode.net import native

WRITES = frozenset(kind for kind, row in REQUESTS.items() if row.writes)
READS = frozenset(kind for kind, row in REQUESTS.items() if row.repeats)
NEVER = float("inf")


class Request:
    """One call. `future` receives the encoded response or the error."""

    __slots__ = ("attempts", "body", "cost", "deadline", "future", "id", "in_doubt", "kind",
                 "patience", "pongs", "repeats", "sequence")  # fmt: skip

    def __init__(self, kind: int, body: bytes, future: Any, deadline: float, repeats: bool) -> None:
        self.kind = kind
        self.body = body
        self.cost = len(body) + native.ITEM_BYTES
        self.future = future
        self.deadline = deadline
        self.id = 0
        self.sequence = 0
        self.attempts = 0
        self.in_doubt = False  # it is a write, and an earlier attempt may have been executed
        self.pongs = 0  # PINGs that were sent after this attempt, but answered before it
        self.patience = 1  # a factor for its time limits, doubled whenever it misses one
        self.repeats = repeats  # it is safe to resend after an unanswered attempt

    def resend_order(self) -> float:
        """A sort key: writes by their sequence numbers, and then the requests without one."""
        return self.sequence or float("inf")


class Session:
    """Tracks the sequence numbers of one session's writes."""

    def __init__(self) -> None:
        self.number = 0
        self.window = 1 << 32
        self.next = 1
        self.lowest = 1
        self.open: set[int] = set()

    def assign(self, request: Request) -> bool:
        """Gives a write a sequence number unless it has one. Returns False if it has to wait."""
        if request.sequence:
            return True
        if not self.number:
            return False
        if self.next >= self.lowest + self.window and self.next >= self.advance() + self.window:
            return False
        request.sequence = self.next
        self.open.add(self.next)
        self.next += 1
        return True

    def advance(self) -> int:
        """Updates and returns the lowest open sequence number."""
        while self.lowest < self.next and self.lowest not in self.open:
            self.lowest += 1
        return self.lowest


def applied_error(kind: int, body: bytes) -> AppliedError:
    """Returns the error for the code APPLIED. `body` is what is left of the response."""
    try:
        left = TxnResult.decode(body)
    except DecodeError:
        return AppliedError(0)
    return AppliedError(left.revision, left.succeeded if kind == Kind.TXN else None)
