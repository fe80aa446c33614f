"""Tests that the member table follows configuration changes and agrees with Raft."""

import random

import pytest

from kvnode.net.members import Member, encode_members
from kvnode.raft.configuration import (
    EMPTY,
    Change,
    ChangeType,
    Configuration,
    ConfigurationChange,
    apply_change,
    first_change,
)
from kvnode.raft.errors import ConfigurationRefusedError
from kvnode.state.members import MemberTable

A = Member(1, "a", ("http://a:1",), ("http://a:2",), zmq_urls=("tcp://a:3",), incarnation=4)
B = Member(2, "b", ("http://b:1",))
C = Member(3, "c", ("http://c:1",), learner=True, promote=True)
INITIAL_MEMBERS = Configuration((1, 2))


def change(
    *changes: tuple[ChangeType, int], rows: tuple[Member, ...] = (), replace: bool = False
) -> ConfigurationChange:
    return ConfigurationChange(
        tuple(Change(*fields) for fields in changes), encode_members(rows), replace
    )


def after_proposal(table: MemberTable, format: int, rng: random.Random) -> MemberTable:
    context = encode_members([], format=format, store_id=table.maybe_new_store_id(format, rng))
    table = table.apply(ConfigurationChange((Change(ChangeType.UPDATE, 1),), context))
    assert not table.awaits_store_id
    return MemberTable.decode(table.encode())


@pytest.mark.parametrize("format", [0, 2])
def test_a_store_id_lasts_from_format_3_until_a_recovery(format: int) -> None:
    rng = random.Random(1)
    first = after_proposal(MemberTable.of([A, B])._replace(format=format), 3, rng)
    assert first.store_id.from_upgrade == (format == 2)
    for later in (0, 4):
        assert after_proposal(first, later, rng).store_id == first.store_id
    recovered = first.apply(change((ChangeType.ADD_VOTER, 1), replace=True))
    assert recovered.awaits_store_id
    second = after_proposal(recovered, 0, rng).store_id
    assert second.number != first.store_id.number and not second.from_upgrade


@pytest.mark.parametrize("is_recovered", [False, True])
def test_only_the_first_id_of_a_migrated_store_continues_etcd(is_recovered: bool) -> None:
    table = MemberTable.decode(MemberTable.of([A, B])._replace(continues_etcd=True).encode())
    if is_recovered:
        table = table.apply(change((ChangeType.ADD_VOTER, 1), replace=True))
    table = after_proposal(table, 3, random.Random(1))
    assert table.store_id.from_upgrade != is_recovered
    assert not table.continues_etcd and MemberTable.decode(table.encode()) == table


def test_format_2_has_no_store_id() -> None:
    rng = random.Random(1)
    assert MemberTable.of([A, B]).awaits_store_id
    table = after_proposal(MemberTable.of([A, B]), 2, rng)
    assert table.encode() == encode_members([A, B], format=2)
    recovered = table.apply(change((ChangeType.ADD_VOTER, 1), replace=True))
    assert not recovered.awaits_store_id and after_proposal(recovered, 0, rng).store_id is None


def test_each_change_updates_the_table() -> None:
    table = MemberTable().apply(first_change(INITIAL_MEMBERS, encode_members([A, B])))
    assert table == MemberTable.of([B, A]) == MemberTable.decode(table.encode())
    table = table.apply(change((ChangeType.ADD_LEARNER, 3), rows=(C,)))
    assert table.members[3] == C and [m.id for m in table.voters()] == [1, 2]
    table = table.apply(change((ChangeType.PROMOTE, 3)))
    assert table.members[3] == C._replace(learner=False, promote=False)
    updated = A._replace(incarnation=5, peer_urls=("http://a:9",), learner=True)
    table = table.apply(change((ChangeType.UPDATE, 1), rows=(updated,)))
    assert table.members[1] == updated._replace(learner=False)  # UPDATE keeps the role
    table = table.apply(change((ChangeType.REMOVE, 2)))
    assert table.removed == {2} and set(table.members) == {1, 3}
    assert MemberTable.decode(table.encode()) == table
    assert table.holder_of(["http://c:1", "x"]) == table.members[3]
    assert table.holder_of(["http://c:1"], excluded=3) is None


def test_only_a_change_that_names_a_format_raises_it() -> None:
    table = MemberTable.of([A])._replace(format=2)
    table = table.apply(change((ChangeType.UPDATE, 1), rows=(A._replace(format=3, version="9"),)))
    assert table.format == 2 and MemberTable.decode(table.encode()) == table
    for format in (3, 2):
        named = change((ChangeType.UPDATE, 1))._replace(context=encode_members([], format=format))
        table = table.apply(named)
        assert table.format == 3


def test_a_replaced_configuration_keeps_one_and_removes_the_others() -> None:
    table = MemberTable.of([A, B, C])
    alone = change((ChangeType.ADD_VOTER, 3), replace=True)
    table = table.apply(alone)
    assert table.members == {3: C._replace(learner=False, promote=False)}
    assert table.removed == {1, 2}
    assert apply_change(Configuration((1, 2), (3,)), alone) == Configuration((3,))


@pytest.mark.parametrize("seed", range(20))
def test_table_and_configuration_have_the_same_members(seed: int) -> None:
    rng = random.Random(seed)
    configuration, table = EMPTY, MemberTable()
    first = first_change(INITIAL_MEMBERS, encode_members([A, B]))
    configuration, table = apply_change(configuration, first), table.apply(first)
    for _ in range(200):
        number = rng.randrange(1, 9)
        kind = rng.choice(list(ChangeType))
        rows = (Member(number, f"m{number}", (f"http://{number}:1",)),)
        proposed = change((kind, number), rows=rows if rng.random() < 0.8 else ())
        try:
            configuration = apply_change(configuration, proposed)
        except ConfigurationRefusedError:
            continue
        table = table.apply(proposed)
        assert tuple(table.members) == configuration.members()
        learners = tuple(m.id for m in table.members.values() if m.learner)
        assert learners == configuration.learners
        assert MemberTable.decode(table.encode()) == table
