"""Majority rules for elections and read rounds, including joint configurations.

An empty tuple of voters agrees to everything. The joint rules therefore also work for a
configuration without an outgoing half.
"""

from collections.abc import Callable, Mapping
from enum import IntEnum

from kvnode.base.ids import MemberID

Voters = tuple[MemberID, ...]


class VoteResult(IntEnum):
    """One vote or a whole election, ordered from worst to best for the candidate."""

    LOST = 0
    PENDING = 1
    WON = 2


_BALLOTS = {False: VoteResult.LOST, None: VoteResult.PENDING, True: VoteResult.WON}
_UNBOUNDED = (1 << 64) - 1


def majority_value(voters: Voters, value_of: Callable[[MemberID], int]) -> int:
    """Return the greatest value that a majority of `voters` has reached."""
    return sorted(map(value_of, voters))[(len(voters) - 1) // 2] if voters else _UNBOUNDED


def joint_value(voters: Voters, outgoing: Voters, value_of: Callable[[MemberID], int]) -> int:
    """Return the greatest value that a majority of each half has reached."""
    return min(majority_value(voters, value_of), majority_value(outgoing, value_of))


def joint_votes(voters: Voters, outgoing: Voters, votes: Mapping[MemberID, bool]) -> VoteResult:
    """Count the votes so far. A candidate must win both halves, and loses if it loses either."""
    reached = joint_value(voters, outgoing, lambda member: _BALLOTS[votes.get(member)])
    return VoteResult(min(reached, VoteResult.WON))
