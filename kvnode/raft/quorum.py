"""Majority rules for elections, commits and heartbeat rounds."""

from collections.abc import Mapping, Sequence
from enum import Enum

from kvnode.base.integer_types import MemberID


class VoteResult(Enum):
    """The state of an election."""

    LOST = 0
    PENDING = 1
    WON = 2


def majority_value(values: Sequence[int]) -> int:
    """Return the greatest value that a majority has reached, given the value of each voter."""
    return sorted(values)[(len(values) - 1) // 2]


def tally(voters: Sequence[MemberID], votes: Mapping[MemberID, bool]) -> VoteResult:
    """Count the votes so far. The election is lost once a majority is out of reach."""
    ballots = [votes.get(member) for member in voters]
    majority = len(voters) // 2 + 1
    if ballots.count(True) >= majority:
        return VoteResult.WON
    votes_possible = len(voters) - ballots.count(False)
    return VoteResult.LOST if votes_possible < majority else VoteResult.PENDING
