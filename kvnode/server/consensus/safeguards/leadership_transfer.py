"""Transfers leadership on request, or when the leader stops, is removed, or can't do its work.

Raft would keep a leader with a full disk or a corrupt database, because it still sends heartbeats.
A transfer also spares the others the wait for an election: the leader brings a successor up to
date, and tells it to campaign at once.

Writes wait during a transfer, and a follower may have frozen a moment ago. So the leader first
sends heartbeats, and chooses among the healthy voters that respond (`member_health`). If that one
falls silent, it chooses again.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from kvnode.base.integer_types import MemberID
from kvnode.config.node_config import Config
from kvnode.raft.events import Cause
from kvnode.raft.node import RaftNode
from kvnode.raft.types import Role
from kvnode.server.consensus.safeguards.member_health import MemberHealth
from kvnode.server.loop import Loop

STOP_SECONDS = 0.7
FULL_DISK_SECONDS = 10.0
POLL_SECONDS = 0.005
SILENCE_PART = 0.3  # of the stall timeout: three heartbeats by default
# With these causes, the leader had better stay than pass its role to another unhealthy member.
NEED_HEALTHY_SUCCESSOR = (Cause.REQUESTED, Cause.DISK_FULL, Cause.APPLIER_STALLED)


@dataclass
class _Attempt:
    cause: Cause
    excluded: Collection[int]
    round: int  # of the heartbeats that a successor must have answered
    until: float
    has_chosen: bool = False


class LeadershipTransfer:
    """`attempt` is None unless a transfer that was started here is under way."""

    def __init__(self, config: Config, loop: Loop, node: RaftNode, health: MemberHealth) -> None:
        self.loop = loop
        self.node = node
        self.health = health
        self.stall_seconds = config.stall_seconds
        self.attempt: _Attempt | None = None
        self.full_disk_at = -FULL_DISK_SECONDS  # when a full disk last caused a transfer

    def try_start(self, cause: Cause, excluded: Collection[int] = ()) -> bool:
        """Start a transfer. Return False if this member does not lead, or has no successor."""
        has_successor = bool(self._candidates(cause, excluded))
        if has_successor:
            self.start(cause, excluded)
        return has_successor

    def start(self, cause: Cause, excluded: Collection[int] = ()) -> None:
        """On the leader, look for a successor for one stall timeout, and transfer leadership."""
        self.node.mute(False)
        self.node.send_heartbeats()
        until = self.loop.now + self.stall_seconds
        self.attempt = attempt = _Attempt(cause, excluded, self.node.reads.number, until)
        self._poll(attempt)

    def _candidates(self, cause: Cause, excluded: Collection[int]) -> list[MemberID]:
        successors = [member for member in self.health.successors() if member not in excluded]
        healthy = [member for member in successors if not self.health.problems(member)]
        return healthy if healthy or cause in NEED_HEALTHY_SUCCESSOR else successors

    def _poll(self, attempt: _Attempt) -> None:
        node = self.node
        if attempt is not self.attempt:
            return
        has_raft_given_up = attempt.has_chosen and not node.transferee
        if node.role != Role.LEADER or has_raft_given_up or self.loop.now > attempt.until:
            self.attempt = None
            return
        responding = [
            member
            for member in self._candidates(attempt.cause, attempt.excluded)
            if node.progress[member].acked_round >= attempt.round
            and self.health.members.seen_within(member, SILENCE_PART * self.stall_seconds)
        ]
        if responding and node.transferee not in responding:
            node.transfer_leadership(responding[0], attempt.cause)
            attempt.has_chosen = True
        self.loop.after(POLL_SECONDS, lambda: self._poll(attempt))

    def before_stop(self, done: Callable[[], None]) -> None:
        """Transfer leadership if possible. Call `done` after that, or after STOP_SECONDS."""
        until = self.loop.now
        if self.try_start(Cause.STOPPING):
            until += STOP_SECONDS

        def poll() -> None:
            if self.node.role == Role.LEADER and self.loop.now < until:
                self.loop.after(POLL_SECONDS, poll)
            else:
                done()

        poll()

    def on_full_disk(self) -> None:
        """Try to transfer leadership to a healthy member, once in FULL_DISK_SECONDS."""
        is_due = self.loop.now >= self.full_disk_at + FULL_DISK_SECONDS
        is_under_way = self.attempt or self.node.transferee
        if is_due and not is_under_way and self.try_start(Cause.DISK_FULL):
            self.full_disk_at = self.loop.now
