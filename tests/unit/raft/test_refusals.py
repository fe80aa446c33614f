"""What a node refuses leaves its log, its term and its commit index as they were."""

from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from kvnode.base.errors import ConfigError
from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.raft import types
from kvnode.raft.configuration import Change, ChangeType, Configuration
from kvnode.raft.errors import (
    ConfigurationRefusedError,
    LogLostError,
    MessageError,
    NotLeaderError,
    OverloadedError,
)
from kvnode.raft.types import Entry, Message, Role, Snapshot
from tests.unit.raft.cluster import Cluster, Member

ONE, TWO, THREE = map(MemberID, (1, 2, 3))
ALL = Configuration((ONE, TWO, THREE))
TERM = Term(2)


@pytest.fixture
def cluster() -> Cluster:
    """Member 1 leads in term 2. All logs end at index 2, which is committed."""
    cluster = Cluster(3, 1, reads_waiting_max=1, uncommitted_bytes_max=10)
    cluster.elect(ONE)
    return cluster


def entry(index: int, term: int) -> Entry:
    return Entry(Index(index), Term(term), types.ENTRY_NORMAL, b"x")


@pytest.mark.parametrize(
    ("receiver", "kind", "fields", "text"),
    [
        (TWO, types.APPEND, {"entries": [entry(3, 2), entry(5, 2)]}, "out of order"),
        (TWO, types.APPEND, {"entries": [entry(3, 2), entry(3, 2)]}, "out of order"),
        (TWO, types.APPEND, {"entries": [entry(3, 2), entry(4, 1)]}, "out of order"),
        (TWO, types.APPEND, {"entries": [entry(3, 1)]}, "out of order"),
        (TWO, types.APPEND, {"entries": [entry(3, 3)]}, "newer than its term"),
        (TWO, types.APPEND, {"entries": [entry(3, 2)], "to": THREE}, "for 3, not 2"),
        (TWO, 99, {"term": 5}, "type 99"),
        (TWO, types.HEARTBEAT, {"term": 2**63}, "too large"),
        (TWO, types.APPEND, {"index": 2**64 - 1, "entries": [entry(0, 2)]}, "too large"),
        (ONE, types.APPEND_RESPONSE, {"reject": True, "hint": 2**64 - 1}, "too large"),
        (
            TWO,
            types.SNAPSHOT,
            {"snapshot": Snapshot(Index(2**64 - 1), TERM, ALL, Index(1))},
            "valid",
        ),
        (TWO, types.SNAPSHOT, {}, "valid snapshot"),
        (TWO, types.SNAPSHOT, {"snapshot": Snapshot(Index(9), Term(3), ALL, Index(1))}, "valid"),
        (ONE, types.APPEND_RESPONSE, {"index": 4}, "never sent"),
        (ONE, types.HEARTBEAT_RESPONSE, {"index": 4}, "never sent"),
        (ONE, types.HEARTBEAT_RESPONSE, {"context": 2**64 - 1}, "future round"),
    ],
)
def test_an_impossible_message_stores_commits_and_confirms_nothing(
    cluster: Cluster, receiver: MemberID, kind: int, fields: dict[str, Any], text: str
) -> None:
    cluster.cut = {(ONE, TWO), (ONE, THREE)}
    cluster.members[ONE].node.propose(b"lacks one acknowledgement")
    cluster.read(cluster.members[ONE], "lacks one confirmation")
    cluster.stabilize()
    member = cluster.members[receiver]
    stored = vars(member.storage.copy())
    message = Message(kind, receiver, TWO if receiver == ONE else ONE, TERM, Index(2), TERM)
    with pytest.raises(MessageError, match=text):
        member.node.step(replace(message, **fields))
    cluster.stabilize()
    assert vars(member.storage) == stored
    assert (cluster.greatest_applied, cluster.reads_answered) == (2, 0)


@pytest.mark.full
@pytest.mark.parametrize("term", [0, TERM - 1, TERM])
@pytest.mark.parametrize(
    ("receiver", "kind", "fields"),
    [
        (TWO, types.APPEND, {"index": 3, "commit": 3}),
        (TWO, types.HEARTBEAT, {"commit": 3, "commit_term": TERM}),
        (ONE, types.APPEND_RESPONSE, {"index": 3}),
    ],
)
def test_only_a_message_of_the_current_term_commits(
    cluster: Cluster, receiver: MemberID, kind: int, fields: dict[str, Any], term: Term
) -> None:
    cluster.cut = {(TWO, ONE), (THREE, ONE)}
    cluster.members[ONE].node.propose(b"lacks one acknowledgement")
    cluster.stabilize()
    node = cluster.members[receiver].node
    message = Message(kind, receiver, TWO if receiver == ONE else ONE, term, Index(2), term)
    node.step(replace(message, **fields))
    assert node.log.committed == (3 if term == TERM else 2)


@pytest.mark.parametrize("kind", sorted(types.MESSAGE_TYPES))
def test_no_number_from_a_peer_overflows(kind: int) -> None:
    """An OverflowError would end the process. The leader is still probing member 2."""
    random = Random(kind)
    numbers = (0, 1, 2, 2, types.NUMBER_MAX, 2**64 - 1)
    from_leader = kind in (types.APPEND, types.HEARTBEAT, types.SNAPSHOT, types.READ_INDEX_RESPONSE)
    receiver, sender = (TWO, ONE) if from_leader else (ONE, TWO)
    for _ in range(20):
        cluster = Cluster(3, 1)
        cluster.elect(ONE).report_unreachable(TWO)
        node = cluster.members[receiver].node
        for _ in range(20):
            index, log_term, commit, hint, context, commit_term = random.choices(numbers, k=6)
            with suppress(MessageError, LogLostError):
                node.step(
                    Message(
                        kind,
                        receiver,
                        sender,
                        TERM,
                        index,
                        log_term,
                        commit,
                        [entry((index + 1) % 2**64, 2)],
                        random.random() < 0.9,
                        hint,
                        context,
                        commit_term,
                        Snapshot(index, TERM, ALL, hint),
                    )
                )
            node.ready()


def test_a_snapshot_within_the_log_keeps_the_acknowledged_entries(cluster: Cluster) -> None:
    node = cluster.members[TWO].node
    entries = [entry(3, 2), entry(4, 2)]
    node.step(Message(types.APPEND, TWO, ONE, TERM, Index(2), TERM, entries=entries))
    snapshot = Snapshot(Index(3), TERM, ALL, Index(1))
    node.step(Message(types.SNAPSHOT, TWO, ONE, TERM, snapshot=snapshot))
    assert (node.log.committed, node.log.last_index) == (3, 4)


def test_a_compacted_entry_matches_nothing(cluster: Cluster) -> None:
    member = cluster.members[TWO]
    member.storage.install(Snapshot(Index(2), TERM, ALL, Index(1)))
    member.start(1)
    assert member.node.log.matches(2, TERM) and not member.node.log.matches(1, Term(1))


def test_what_a_follower_has_refused_is_never_executed(cluster: Cluster) -> None:
    member = cluster.members[TWO]
    member.node.propose(b"accepted")
    cluster.read(member, "accepted")
    with pytest.raises(OverloadedError):
        member.node.propose(b"refused")
    with pytest.raises(OverloadedError):
        cluster.read(member, "refused")
    with pytest.raises(NotLeaderError):
        member.node.propose_configuration(Change(ChangeType.REMOVE, THREE))
    assert not member.node.send_snapshot(THREE, member.node.snapshot_at(Index(2)))
    cluster.stabilize()
    assert cluster.greatest_applied == 3 and cluster.history[3] == (TERM, b"accepted")
    assert list(cluster.reads) == ["refused"]


def test_a_candidate_that_enters_quarantine_cannot_win(cluster: Cluster) -> None:
    node = cluster.members[TWO].node
    node.step(Message(types.TIMEOUT_NOW, TWO, ONE, TERM))
    assert node.role == Role.CANDIDATE
    node.set_quarantine(True)
    cluster.stabilize()
    assert TWO not in cluster.leaders.values()


@pytest.mark.full
@pytest.mark.parametrize("receiver", [ONE, TWO])
def test_a_member_stops_if_its_term_has_a_second_leader(
    cluster: Cluster, receiver: MemberID
) -> None:
    with pytest.raises(AssertionError, match="R2"):
        cluster.members[receiver].node.step(Message(types.HEARTBEAT, receiver, THREE, TERM))


@pytest.mark.full
def test_a_snapshot_is_sent_only_to_a_member_that_waits_for_one(cluster: Cluster) -> None:
    node = cluster.members[ONE].node
    snapshot = node.snapshot_at(Index(2))
    assert not node.send_snapshot(TWO, snapshot) and not node.send_snapshot(MemberID(9), snapshot)
    assert node.ready() is None
    assert node.offer_snapshot(TWO) and node.send_snapshot(TWO, snapshot)


@pytest.mark.full
def test_a_snapshot_cannot_hold_uncommitted_entries(cluster: Cluster) -> None:
    node = cluster.members[ONE].node
    index, _ = node.propose(b"uncommitted")
    node.offer_snapshot(TWO)
    with pytest.raises(AssertionError, match="L5"):
        node.snapshot_at(index)
    with pytest.raises(AssertionError, match="L5"):
        node.send_snapshot(TWO, Snapshot(index, TERM, ALL, Index(1)))


def test_member_zero_cannot_be_added(cluster: Cluster) -> None:
    node = cluster.members[ONE].node
    with pytest.raises(ConfigurationRefusedError, match="not a valid member"):
        node.propose_configuration(Change(ChangeType.ADD_VOTER, MemberID(0)))
    assert node.log.last_index == 2


@pytest.mark.parametrize(
    ("member", "text"),
    [
        (Member(MemberID(0), ALL), "must not be 0"),
        (Member(ONE, ALL, heartbeat_ticks=10, election_ticks=10), "below election_ticks"),
        (Member(ONE, ALL, heartbeat_ticks=0), "above 0"),
        (Member(ONE, ALL, window_bytes_max=1), "one whole message"),
        (Member(ONE, ALL, window_messages_max=0), "one whole message"),
        (Member(ONE, Configuration((), (ONE,))), "no voter"),
        (Member(ONE, Configuration((ONE,), (ONE,))), "two roles"),
    ],
)
def test_a_node_that_could_not_work_does_not_start(member: Member, text: str) -> None:
    with pytest.raises((ConfigError, ConfigurationRefusedError), match=text):
        member.start(1)
