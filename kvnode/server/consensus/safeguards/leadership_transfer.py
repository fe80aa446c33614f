"""Transfers leadership when the leader stops, its disk is full, or its state is corrupt.

Raft would keep a leader with a full disk or a corrupt database, because it still sends heartbeats.
A transfer also spares the others the wait for an election: the leader brings a successor up to
date, and tells it to campaign at once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from kvnode.raft.events import Cause
from kvnode.raft.node import RaftNode
from kvnode.raft.types import Role
from kvnode.server.loop import Loop

STOP_SECONDS = 0.5
FULL_DISK_SECONDS = 10.0
POLL_SECONDS = 0.005


class LeadershipTransfer:
    def __init__(self, node: RaftNode, loop: Loop) -> None:
        self.node = node
        self.loop = loop
        self.full_disk_at = -FULL_DISK_SECONDS  # when a full disk last caused a transfer

    def start(self, cause: Cause, excluded: Collection[int] = ()) -> bool:
        """Start a transfer. Return False if this member does not lead, or has no successor."""
        successor = self.node.maybe_successor(excluded)
        if successor is not None:
            self.node.transfer_leadership(successor, cause)
        return successor is not None

    def before_stop(self, done: Callable[[], None]) -> None:
        """Transfer leadership if possible. Call `done` after that, or after STOP_SECONDS."""
        until = self.loop.now
        if self.start(Cause.STOPPING):
            until += STOP_SECONDS

        def poll() -> None:
            if self.node.role == Role.LEADER and self.loop.now < until:
                self.loop.after(POLL_SECONDS, poll)
            else:
                done()

        poll()

    def on_full_disk(self, also_full: Collection[int]) -> None:
        """Try to transfer leadership to a member that has space, once in FULL_DISK_SECONDS."""
        is_due = self.loop.now >= self.full_disk_at + FULL_DISK_SECONDS
        if is_due and not self.node.transferee and self.start(Cause.DISK_FULL, excluded=also_full):
            self.full_disk_at = self.loop.now
