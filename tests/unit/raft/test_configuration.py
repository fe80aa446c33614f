"""Tests configuration changes, quorum arithmetic and the encoding of configurations."""

from itertools import product
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.base.errors import DecodeError
from kvnode.base.integer_types import MemberID
from kvnode.raft.configuration import (
    EMPTY,
    Change,
    ChangeType,
    Configuration,
    ConfigurationChange,
    apply_change,
    check,
    decode_change,
    decode_configuration,
    encode_change,
    encode_configuration,
    first_change,
)
from kvnode.raft.errors import ConfigurationRefusedError
from kvnode.raft.quorum import VoteResult, majority_value, tally
from tests.fuzz import fuzz_configuration


def ids(*members: int) -> tuple[MemberID, ...]:
    return tuple(map(MemberID, members))


changes = st.builds(
    ConfigurationChange,
    st.lists(
        st.builds(Change, st.sampled_from(ChangeType), st.integers(1, 6).map(MemberID)), max_size=2
    ).map(tuple),
    st.binary(max_size=9),
    st.just(False),  # a replacement bypasses quorums
)


@given(st.lists(changes, max_size=12))
def test_any_changes_lead_from_one_valid_configuration_to_another(
    history: list[ConfigurationChange],
) -> None:
    configuration = Configuration(ids(1, 2, 3))
    for change in history:
        try:
            after = apply_change(configuration, change)
        except ConfigurationRefusedError:
            continue
        assert check(after) == after and after.voters
        assert len(set(configuration.voters) ^ set(after.voters)) <= 1
        assert decode_configuration(encode_configuration(after)) == after
        assert decode_change(encode_change(change)) == change
        configuration = after


@pytest.mark.parametrize("members", [(), (4, 5)])
def test_a_change_must_affect_exactly_one_member(members: tuple[int, ...]) -> None:
    change = ConfigurationChange(tuple(Change(ChangeType.ADD_VOTER, m) for m in ids(*members)))
    with pytest.raises(ConfigurationRefusedError, match="C3"):
        apply_change(Configuration(ids(1, 2, 3)), change)


def test_the_first_change_creates_the_cluster() -> None:
    wanted = Configuration(ids(1, 2, 3), learners=ids(4))
    assert apply_change(EMPTY, first_change(wanted, b"names")) == wanted


def test_golden_bytes() -> None:
    configuration = Configuration(ids(1), learners=ids(2))
    golden = bytes.fromhex("0200 0100 0100 0000 0100000000000000 0200000000000000")
    assert encode_configuration(configuration) == golden
    change = ConfigurationChange((Change(ChangeType.ADD_LEARNER, MemberID(9)),), b"url", True)
    golden = bytes.fromhex("0201 0100 03000000 0200000000000000 0900000000000000 75726c")
    assert encode_change(change) == golden
    assert decode_change(golden) == change


@given(st.sets(st.integers(1, 6), min_size=1), st.lists(st.integers(0, 9), min_size=7, max_size=7))
def test_majority_value_by_counting(members: set[int], values: list[int]) -> None:
    voters = ids(*sorted(members))
    reached = majority_value([values[member] for member in voters])
    assert sum(values[m] >= reached for m in voters) > len(voters) // 2
    assert sum(values[m] > reached for m in voters) <= len(voters) // 2


@pytest.mark.parametrize(
    ("count", "to_win", "to_lose"), [(1, 1, 1), (2, 2, 1), (3, 2, 2), (4, 3, 2)]
)
def test_votes_by_counting(count: int, to_win: int, to_lose: int) -> None:
    for answers in product((True, False, None), repeat=count + 1):  # the last is no voter
        votes = {MemberID(i + 1): a for i, a in enumerate(answers) if a is not None}
        result = tally(ids(*range(1, count + 1)), votes)
        won, lost = answers[:count].count(True) >= to_win, answers[:count].count(False) >= to_lose
        assert result == (
            VoteResult.WON if won else VoteResult.LOST if lost else VoteResult.PENDING
        )


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "too short"),
        (b"\x01", "too short"),
        (b"\x01" + bytes(7), "has version 1"),
        (bytes(8), "has version 0"),
        (b"\x02" * 40, "unknown flags"),
    ],
)
def test_bad_bytes_are_refused(data: bytes, reason: str) -> None:
    for decode in (decode_configuration, decode_change):
        with pytest.raises(DecodeError, match=reason):
            decode(data)


def test_mutated_bytes_decode_or_raise_decode_error() -> None:
    random = Random(5)
    seeds = [
        encode_configuration(Configuration(ids(1, 2, 4), ids(3))),
        encode_change(first_change(Configuration(ids(1, 2)), b"context")),
    ]
    for number in range(4000):
        data = bytearray(seeds[number % 2])
        for _ in range(random.randrange(1, 4)):
            data[random.randrange(len(data))] = random.randrange(256)
        cut = random.randrange(len(data) + 1) if random.random() < 0.2 else len(data)
        fuzz_configuration.fuzz(bytes([number % 2]) + bytes(data[:cut]))


@pytest.mark.full
@pytest.mark.parametrize(
    ("kind", "member", "outcome"),
    [
        (ChangeType.ADD_VOTER, 1, "is a voter already"),
        (ChangeType.ADD_VOTER, 3, "promote it"),
        (ChangeType.ADD_VOTER, 4, ((1, 2, 4), (3,))),
        (ChangeType.ADD_LEARNER, 1, ((2,), (1, 3))),
        (ChangeType.ADD_LEARNER, 3, "is a learner already"),
        (ChangeType.ADD_LEARNER, 4, ((1, 2), (3, 4))),
        (ChangeType.PROMOTE, 1, "is not a learner"),
        (ChangeType.PROMOTE, 3, ((1, 2, 3), ())),
        (ChangeType.PROMOTE, 4, "is not a learner"),
        (ChangeType.REMOVE, 1, ((2,), (3,))),
        (ChangeType.REMOVE, 3, ((1, 2), ())),
        (ChangeType.REMOVE, 4, "no member 4"),
        (ChangeType.UPDATE, 1, ((1, 2), (3,))),
        (ChangeType.UPDATE, 3, ((1, 2), (3,))),
        (ChangeType.UPDATE, 4, "no member 4"),
    ],
)
def test_each_change_of_a_voter_a_learner_and_a_new_member(
    kind: ChangeType, member: MemberID, outcome: object
) -> None:
    before = Configuration(ids(1, 2), learners=ids(3))
    change = ConfigurationChange((Change(kind, member),))
    if isinstance(outcome, str):
        with pytest.raises(ConfigurationRefusedError, match=outcome):
            apply_change(before, change)
    else:
        assert apply_change(before, change) == outcome


@pytest.mark.full
def test_a_replacement_discards_the_old_members() -> None:
    wanted = Configuration(ids(2), learners=ids(4))
    change = first_change(wanted, b"")._replace(replace=True)
    assert apply_change(Configuration(ids(1, 2, 3)), change) == wanted


@pytest.mark.full
@pytest.mark.parametrize("members", [ids(2, 1), ids(1, 1, 2), ids(0, 1)])
def test_stored_ids_must_be_sorted_distinct_and_not_zero(members: tuple[MemberID, ...]) -> None:
    for configuration in (Configuration(members), Configuration(ids(9), learners=members)):
        with pytest.raises(DecodeError, match="C4"):
            decode_configuration(encode_configuration(configuration))


@pytest.mark.full
def test_a_joining_member_can_store_its_empty_configuration() -> None:
    assert decode_configuration(encode_configuration(EMPTY)) == EMPTY
