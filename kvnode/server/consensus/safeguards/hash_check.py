"""Compares the members' state hashes to find those that differ from the majority.

A *state hash* covers the changes that a member has applied up to an index. All members apply the
same entries, so a different hash shows damage or a bug.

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

from kvnode.net.peers.peer_frames import Verdict


class HashComparison(NamedTuple):
    wrong: dict[int, Verdict]
    split: tuple[int, ...]  # members that differ at an index where no hash has a majority
    compared: int  # the number of indexes that several members reported


def compare(reports: Mapping[int, Mapping[int, int]], voters: Collection[int]) -> HashComparison:
    """Compare the state hashes of all members, newest index first."""
    by_index: dict[int, dict[int, int]] = {}
    for member, rows in reports.items():
        for index, digest in rows.items():
            by_index.setdefault(index, {})[member] = digest
    by_index.pop(0, None)  # every verified member reports the empty state, which proves nothing
    shared = sorted((index for index in by_index if len(by_index[index]) > 1), reverse=True)
    disputed = {i: by_index[i] for i in shared if len(set(by_index[i].values())) > 1}
    wrong: dict[int, Verdict] = {}
    for index, hashes in disputed.items():
        votes = Counter(digest for member, digest in hashes.items() if member in voters)
        right = next((digest for digest in votes if votes[digest] > len(voters) // 2), None)
        for member, digest in hashes.items():
            if right is not None and digest != right:
                wrong.setdefault(member, Verdict(index, right, digest))
    for hashes in disputed.values():
        # A verdict at another index may have settled this one too.
        rest = hashes.keys() - wrong.keys()
        if len({hashes[member] for member in rest}) > 1:
            return HashComparison(wrong, split=tuple(sorted(rest)), compared=len(shared))
    return HashComparison(wrong, split=(), compared=len(shared))
