"""Tells the leader whether a member is healthy, and if not, what keeps it from its work.

A member that responds may still be of no use to a quorum, or as the next leader. So removals,
promotions and the choice of a successor ask `MemberHealth.problems`. That needs no extra messages.
The evidence is Raft's responses, DISK_FULL (`disk_monitor`), and the report that a member sends
each second once its applier has answered (`integrity`).

Lag is measured in time, because a number of entries means little without their rate. It is the time
since the commit of the first entry that a member lacks, minus the delay of its responses. So
entries in transit don't count, and neither do disks that are all equally slow.

Nothing here acts on a problem. A healthy member can show one for a moment, so callers wait a while
before they refuse anything.
"""

from collections import deque
from collections.abc import Callable
from enum import Enum
from math import inf
from typing import NamedTuple

from kvnode.base.integer_types import MemberID
from kvnode.config.node_config import Config
from kvnode.raft.node import RaftNode
from kvnode.raft.progress import SNAPSHOT
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.safeguards.disk_monitor import DiskMonitor
from kvnode.server.consensus.safeguards.other_voters import Reports
from kvnode.server.loop import Loop

SAMPLE_SECONDS = 0.05  # at least, between two samples
REPORT_AGE_SECONDS_MAX = 3.0
LAG_PART = 0.5  # of the stall timeout


class Problem(Enum):
    """Why a member is unhealthy. The values follow its name in an error."""

    SILENT = "does not respond"
    QUARANTINED = "is in quarantine"
    DISK_FULL = "has a full disk"
    APPLIER_STALLED = "has a stalled applier"
    LAGGING = "lags behind"


class _Sample(NamedTuple):
    at: float
    round: tuple[int, int]  # the term, and the number of the latest round of heartbeats
    committed: int


class MemberHealth:
    """Only the leader may ask. Followers take samples too, because they may lead next."""

    def __init__(
        self,
        config: Config,
        loop: Loop,
        node: RaftNode,
        members: MemberLinks,
        disk: DiskMonitor,
        reports: Callable[[], Reports],
    ) -> None:
        self.loop = loop
        self.node = node
        self.members = members
        self.disk = disk
        self.reports = reports
        self.stall_seconds = config.stall_seconds
        self.samples: deque[_Sample] = deque(maxlen=int(2 * self.stall_seconds / SAMPLE_SECONDS))

    def on_tick(self) -> None:
        node, now = self.node, self.loop.now
        if not self.samples or now >= self.samples[-1].at + SAMPLE_SECONDS:
            self.samples.append(_Sample(now, (node.term, node.reads.number), node.log.committed))

    def problems(self, member: int) -> list[Problem]:
        """Return what keeps a member, which may be the leader itself, from doing its work."""
        node = self.node
        if member == node.id:
            delay, stored = 0.0, int(node.log.persisted)
            is_full, is_quarantined, is_stalled = bool(self.disk.pressure), False, node.muted
        elif (progress := node.progress.get(MemberID(member))) is None:
            return [Problem.SILENT]
        else:
            delay = self._age(lambda sample: sample.round > (node.term, progress.acked_round))
            is_seen = self.members.seen_within(member, self.stall_seconds)
            if not is_seen or delay > self.stall_seconds or self.members.is_gone(member):
                return [Problem.SILENT]  # whatever else it has reported may be outdated
            stored = progress.match
            reported_at, report = self.reports().get(member, (-inf, None))
            is_full = member in self.disk.full_peers
            is_quarantined = report is not None and report.quarantined
            # Only missing reports reveal an applier that hangs without work.
            is_stalled = progress.is_stalled or self.loop.now > reported_at + REPORT_AGE_SECONDS_MAX
        lag = self._age(lambda sample: sample.committed > stored) - delay
        found = {
            Problem.QUARANTINED: is_quarantined,
            Problem.DISK_FULL: is_full,
            Problem.APPLIER_STALLED: is_stalled,
            Problem.LAGGING: lag > LAG_PART * self.stall_seconds,
        }
        return [problem for problem, is_found in found.items() if is_found]

    def _age(self, matches: Callable[[_Sample], bool]) -> float:
        """Return the age of the first matching sample: 0 without one, and inf for the oldest."""
        first = next(filter(matches, self.samples), None)
        if first is None:
            return 0.0
        return inf if first is self.samples[0] else self.loop.now - first.at

    def successors(self) -> list[MemberID]:
        """Return the voters that could take over: healthy ones first, and then the longer logs."""
        ranks = {}
        for member, progress in sorted(self.node.progress.items()):
            problems = self.problems(member)
            can_campaign = Problem.SILENT not in problems and Problem.QUARANTINED not in problems
            can_catch_up = progress.state != SNAPSHOT  # a leader that leaves may not send one
            if can_campaign and can_catch_up and member in self.node.configuration.voters:
                ranks[member] = not problems, progress.match, progress.acked_round
        return sorted(ranks, key=ranks.__getitem__, reverse=True)
