"""Compares the members' state hashes to find those that differ from the majority.

A state hash covers the changes that a member has applied up to an index. All members apply the same
entries, so a different hash shows corruption or a bug.

The state hash is rolling, so two members that differ at one index differ at all later ones. Each
member reports its state hashes by index. `integrity` collects them on the leader.

Rules:
  1. A hash is right if a majority of the voters has it at that index.
  2. Any member with another hash at that index is wrong, even a learner.
  3. If members differ and no hash has a majority, the result is a `split`. A voter that has not
     reported yet may settle it, so the caller waits before it acts.
  4. An index that only one member reports is ignored.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

from kvnode.net.peers.peer_frames import HashMismatch


class HashComparison(NamedTuple):
    wrong: dict[int, HashMismatch]
    split: tuple[int, ...]  # members that differ at an index where no hash has a majority
    compared: int  # the number of indexes that several members reported


def compare(reports: Mapping[int, Mapping[int, int]], voters: Collection[int]) -> HashComparison:
    """Compare the state hashes of all members, newest index first."""
    seen: dict[int, int] = {}
    shared: set[int] = set()
    differing: set[int] = set()
    for rows in reports.values():
        # Every verified member reports the empty state at index 0, which proves nothing.
        common = (rows.keys() & seen.keys()) - {0}
        shared |= common
        differing |= {index for index in common if rows[index] != seen[index]}
        seen.update(rows)
    disputed = {
        index: {member: rows[index] for member, rows in reports.items() if index in rows}
        for index in sorted(differing, reverse=True)
    }
    wrong: dict[int, HashMismatch] = {}
    for index, hashes in disputed.items():
        votes = Counter(digest for member, digest in hashes.items() if member in voters)
        right = next((digest for digest in votes if votes[digest] > len(voters) // 2), None)
        for member, digest in hashes.items():
            if right is not None and digest != right:
                wrong.setdefault(member, HashMismatch(index, right, digest))
    for hashes in disputed.values():
        # A mismatch at another index may have settled this one too.
        rest = hashes.keys() - wrong.keys()
        if len({hashes[member] for member in rest}) > 1:
            return HashComparison(wrong, split=tuple(sorted(rest)), compared=len(shared))
    return HashComparison(wrong, split=(), compared=len(shared))
