"""Converts monotonic time into ticks, precisely enough for lease reads.

A timer fires late, and not at all while its process is paused (by SIGSTOP, for example). A leader
that counted only timer calls could serve reads under an expired lease. With `read_lease` it
therefore catches up with the clock at each timer call and before it serves reads. The caller must
read the clock after the newest read has arrived.

Invariants:
 T1 Whenever a leader serves a read, it has counted at least the ticks that passed on its clock.
 T2 Other members count one tick per timer call. They may be late but never early, so they withhold
    their votes for at least `election_ticks` - 1 full ticks.
A lease lasts `election_ticks` - `lease_drift_ticks` of the leader's ticks. With 10 and 2, it is
safe as long as the ratio between any two clock rates stays below 9 : 8.
"""

from kvnode._core.raft.types import Role
from kvnode.raft.node import Node


def lease_drift_ticks(election_ticks: int) -> int:
    """Return the lease's safety margin: a fifth of the election timeout, but at least two ticks."""
    return max(2, -(-election_ticks // 5))


class Pace:
    """Delivers ticks to one node."""

    def __init__(self, tick_us: int, now_us: int) -> None:
        self.tick_us = tick_us
        self.counted_us = now_us

    def on_timer(self, node: Node, now_us: int) -> None:
        """Tick once. A leader with lease reads also catches up with the clock."""
        exact = node.config.read_lease and node.role == Role.LEADER
        node.tick()
        if exact:
            self.counted_us += self.tick_us
            self.before_reads(node, now_us)
        else:
            self.counted_us = now_us

    def before_reads(self, node: Node, now_us: int) -> None:
        """Deliver the ticks that a leader's timer has missed. Call it before `ready`."""
        if not node.config.read_lease:
            return
        while node.role == Role.LEADER and now_us - self.counted_us >= self.tick_us:
            self.counted_us += self.tick_us
            node.tick()
