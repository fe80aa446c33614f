"""Logs why an election starts or fails, and why a leader steps down.

A partitioned member campaigns at each election timeout. So a line is repeated only after a minute,
or after this member has found a leader. docs/guides/troubleshooting.md explains each line.
"""

import logging

from kvnode.base.system.repeats import Repeats
from kvnode.raft.events import Cause, ElectionEvent

log = logging.getLogger("consensus")

# The other causes also occur when members are started, stopped or removed on purpose.
WARNINGS = {
    Cause.LEADER_SILENT,
    Cause.QUORUM_LOST,
    Cause.DEPOSED,
    Cause.QUARANTINED,
    Cause.DISK_STALLED,
    Cause.DISK_FULL,
    Cause.APPLIER_STALLED,
    Cause.CORRUPT,
    Cause.TRANSFER_TIMED_OUT,
}


class ElectionLog:
    def __init__(self) -> None:
        self.repeats = Repeats()

    def on_events(self, events: list[ElectionEvent]) -> None:
        for cause, members, term in events:
            if self.repeats.should_log(cause, members):
                level = logging.WARNING if cause in WARNINGS else logging.INFO
                text = cause.value.format(", ".join(f"{member:x}" for member in members))
                log.log(level, text, extra={"fields": {"term": term}})

    def on_leader(self, leader: int, term: int) -> None:
        """Log the new leader, or that there is none if `leader` is 0."""
        if leader:
            self.repeats = Repeats()
            log.info("member %x is the leader in term %d", leader, term)
        else:
            log.info("this member has no leader")
