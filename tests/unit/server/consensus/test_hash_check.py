"""A member is corrupt if it disagrees with a majority at any index that they have in common."""

import random

from kvnode.net.peers.peer_frames import HashMismatch
from kvnode.server.consensus.safeguards.hash_check import compare

VOTERS = (1, 2, 3)


def test_only_common_indexes_are_compared() -> None:
    assert compare({1: {5: 50, 6: 60}, 2: {5: 50}, 3: {6: 60}}, VOTERS) == ({}, (), 2)
    assert compare({1: {5: 50}, 2: {6: 1}, 3: {7: 2}}, VOTERS) == ({}, (), 0)


def test_the_minority_is_wrong_at_the_newest_common_index() -> None:
    found = compare({1: {5: 50, 8: 80}, 2: {5: 50, 8: 80}, 3: {5: 51, 8: 81}}, VOTERS)
    assert found.wrong == {3: HashMismatch(8, 80, 81)} and not found.split
    # The third member lags, so it only shares older indexes with the others.
    found = compare({1: {4: 40, 9: 90}, 2: {4: 40, 9: 90}, 3: {4: 41}}, VOTERS)
    assert found.wrong == {3: HashMismatch(4, 40, 41)}


def test_the_leader_can_be_wrong() -> None:
    assert set(compare({1: {5: 1}, 2: {5: 2}, 3: {5: 2}}, VOTERS).wrong) == {1}


def test_without_a_majority_nobody_is_wrong() -> None:
    assert compare({1: {5: 1}, 2: {5: 2}}, (1, 2)) == ({}, (1, 2), 1)
    assert compare({1: {5: 1}, 2: {5: 2}}, VOTERS) == ({}, (1, 2), 1)
    assert compare({1: {5: 1}, 2: {5: 2}, 3: {5: 3}}, VOTERS).split == (1, 2, 3)


def test_a_third_member_breaks_a_tie() -> None:
    found = compare({1: {5: 1, 9: 7}, 2: {5: 2, 9: 8}, 3: {5: 2}}, VOTERS)
    assert set(found.wrong) == {1} and not found.split


def test_learners_are_checked_but_do_not_vote() -> None:
    hashes = {1: {5: 1}, 2: {5: 1}, 3: {5: 1}, 8: {5: 9}, 9: {5: 9}}
    assert set(compare(hashes, VOTERS).wrong) == {8, 9}
    found = compare({1: {5: 1}, 8: {5: 9}, 9: {5: 9}}, VOTERS)
    assert not found.wrong and found.split == (1, 8, 9)


def test_diverged_members_are_found_in_random_histories() -> None:
    """Each member has the hashes that a state machine would keep at its applied index."""
    rng = random.Random(5)
    accused = 0
    for _ in range(300):
        count = rng.choice([3, 5])
        voters = range(1, count + 1)
        corrupt = set(rng.sample(voters, rng.randrange(count // 2 + 1)))
        end = rng.randrange(100, 50_000)
        diverged_at = rng.randrange(1, end - 64)
        hashes = {}
        for member in voters:
            at = end - rng.randrange(40)
            known = {
                i
                for s in (0, 5, 10, 15)
                for i in [(at >> s << s) - (n << s) for n in range(32)]
                if i > 0
            }
            hashes[member] = {
                i: hash((i, member if member in corrupt and i >= diverged_at else 0)) for i in known
            }
        found = compare(hashes, voters)
        assert set(found.wrong) == corrupt and not found.split
        accused += len(corrupt)
    assert accused > 100
