"""Raft's errors, in the three families of `kvnode.base.errors`.

A refused proposal was not appended, so it is safe to propose it again. Programming errors are
assertions that name the broken invariant.
"""

from kvnode.base.errors import CallerError, DiskError, PeerError
from kvnode.base.integer_types import MemberID


class ProposalRefusedError(CallerError):
    """The proposal was not appended; it may be proposed again later or elsewhere."""


class NotLeaderError(ProposalRefusedError):
    """Only the leader accepts this request. `leader` is 0 if no leader is known."""

    def __init__(self, leader: MemberID) -> None:
        super().__init__(f"not the leader; the leader is {leader}" if leader else "no leader")


class OverloadedError(ProposalRefusedError):
    """Too many proposals or reads are pending. Try again when some have finished."""


class TransferringError(ProposalRefusedError):
    """Leadership is being transferred. Propose to the new leader in a moment."""


class ConfigurationRefusedError(ProposalRefusedError):
    """The configuration change is not possible now. The message gives the reason."""


class MessageError(PeerError):
    """A peer's message violates the protocol and was ignored."""


class LogLostError(DiskError):
    """The log lacks entries that this member acknowledged. Its directory is stale or corrupt."""


class LogCompactedError(CallerError):
    """The requested entries have been removed from the log."""
