"""Why an election starts or fails, and why a leader steps down.

Raft does no I/O, so it hands these events to its caller, who logs them. No rule depends on them.
An event recurs as long as its cause lasts, for example at each election timeout in a partition.
"""

from enum import Enum
from typing import NamedTuple

from kvnode.base.integer_types import MemberID, Term


class Cause(Enum):
    """The values are the lines of the server log. `{}` stands for the members concerned."""

    # On a follower or a candidate.
    LEADER_SILENT = "no heartbeat from leader {} within the election timeout"
    LEADER_EXITED = "leader {} has exited: its peer port refuses connections"
    NO_LEADER = "starting an election: no leader is known"
    TAKING_OVER = "starting an election: leader {} is transferring leadership to this member"
    VOTES_MISSING = "the election has timed out without a vote from {}"
    VOTES_REJECTED = "the election is lost: rejected by {}"
    OTHER_ELECTION = "member {} has started an election"
    HIGHER_TERM = "member {} has a higher term"

    # On any member that is asked for its vote.
    OTHER_TAKING_OVER = "member {} has started an election at the leader's request"
    LEADER_ACTIVE = "ignoring a vote request from {}: the leader is still active"
    LOG_BEHIND = "rejecting a vote request from {}: its Raft log is behind"

    # On a leader.
    QUORUM_LOST = "stepping down: no quorum, because {} did not respond within the election timeout"
    DEPOSED = "stepping down: member {} has a higher term"
    REMOVED = "stepping down: this member is no longer a voter"
    QUARANTINED = "stepping down: this member is in quarantine"
    DISK_STALLED = "stepping down: the WAL's disk is stalled"
    REQUESTED = "transferring leadership to {}: a client has requested it"
    STOPPING = "transferring leadership to {}: this member is shutting down"
    LEAVING = "transferring leadership to {}: this member is being removed"
    DISK_FULL = "transferring leadership to {}: this member's disk is full"
    APPLIER_STALLED = "transferring leadership to {}: this member's applier is stalled"
    CORRUPT = "transferring leadership to {}: this member's database is corrupt"
    TRANSFER_TIMED_OUT = "the leadership transfer to {} has timed out"


class ElectionEvent(NamedTuple):
    """`term` is this member's term before the event."""

    cause: Cause
    members: tuple[MemberID, ...]
    term: Term
