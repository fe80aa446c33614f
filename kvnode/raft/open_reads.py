"""The state of reads that wait for a read index. The rules are in `reads`."""

from collections import deque
from dataclasses import dataclass

from kvnode.base.integer_types import Index, MemberID
from kvnode.raft.types import ReadState


@dataclass(eq=False, repr=False)
class Round:
    """A heartbeat round in progress."""

    number: int
    index: Index  # the commit index when the round started
    contexts: list[object]  # this member's reads
    remote: list[tuple[MemberID, int]]  # (follower, number of its batch)


class Reads:
    """Reads that are waiting, in flight or answered."""

    def __init__(self, first_batch: int) -> None:
        self.waiting: list[object] = []
        self.remote: list[tuple[MemberID, int]] = []
        self.rounds: deque[Round] = deque()
        self.number = 0  # of the latest round
        self.confirmed = 0  # the latest round that has had a quorum
        self.quickest: list[MemberID] = []  # the followers in that quorum, if still valid
        self.narrow = False  # the latest round waits for only these
        self.next_batch = first_batch
        self.forwarded: dict[int, tuple[int, list[object]]] = {}  # batch: (tick sent, reads)
        self.answered: list[ReadState] = []

    def role_changed(self) -> None:
        """Requeue this member's reads for the next leader. Followers resend their own."""
        for round_ in self.rounds:
            self.waiting.extend(round_.contexts)
        self.rounds.clear()
        self.quickest = []
        self.narrow = False
        self.remote.clear()
        for _, contexts in self.forwarded.values():
            self.waiting.extend(contexts)
        self.forwarded.clear()

    def open_count(self) -> int:
        """Count the reads that wait here or were forwarded to the leader."""
        count = len(self.waiting)
        for _, contexts in self.forwarded.values():
            count += len(contexts)
        return count
