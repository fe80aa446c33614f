"""Tests a cluster with one voter: the steps of a proposal, and restarts from a stored log."""

from random import Random

import pytest

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.raft.config import RaftConfig
from kvnode.raft.configuration import Change, ChangeType, Configuration
from kvnode.raft.errors import LogLostError, NotLeaderError, OverloadedError
from kvnode.raft.node import RaftNode
from kvnode.raft.ready import Ready
from kvnode.raft.types import (
    ENTRY_CONFIGURATION,
    NO_MEMBER,
    CommittedSpan,
    Entry,
    HardState,
    ReadState,
    Role,
)
from tests.unit.raft.cluster import Cluster
from tests.unit.raft.memory import MemoryStorage

ONE = MemberID(1)


def start(storage: MemoryStorage, applied: int = 0, **options: object) -> RaftNode:
    return RaftNode(
        RaftConfig(
            id=ONE,
            random=Random(7),
            storage=storage,
            configuration=storage.configuration,
            configuration_index=storage.configuration_index,
            hard_state=storage.hard_state,
            snapshot_index=storage.snapshot_index,
            snapshot_term=storage.snapshot_term,
            applied=Index(applied),
            **options,  # type: ignore[arg-type]
        )
    )


def drive(node: RaftNode, storage: MemoryStorage) -> list[Ready]:
    """Persists and applies Readies until there are no more, and returns them."""
    taken = []
    while (ready := node.ready()) is not None:
        taken.append(ready)
        if ready.needs_persist:
            storage.persist(ready)
            node.on_persisted(ready.number)
        if ready.committed is not None:
            node.on_applied(ready.committed.last)
    return taken


def leader(**options: object) -> tuple[RaftNode, MemoryStorage]:
    storage = MemoryStorage(Configuration((ONE,)))
    node = start(storage, **options)
    assert node.campaign()
    drive(node, storage)
    assert node.role == Role.LEADER
    return node, storage


def test_a_candidate_becomes_leader_once_its_vote_is_durable() -> None:
    storage = MemoryStorage(Configuration((ONE,)))
    node = start(storage)
    ready = node.ready()
    assert ready is not None
    assert [entry[:3] for entry in ready.entries] == [(1, 1, ENTRY_CONFIGURATION)]
    assert ready.hard_state == HardState(Term(1), NO_MEMBER, Index(1))
    assert ready.configuration == (1, Configuration((ONE,)))
    node.campaign()
    node.on_persisted(ready.number)
    assert node.role == Role.CANDIDATE
    ready = node.ready()
    assert ready is not None and ready.committed == CommittedSpan(Index(1), Index(1), Term(1))
    assert ready.hard_state == HardState(Term(2), ONE, Index(1))
    assert node.role == Role.CANDIDATE
    assert node.ready() is None
    node.on_persisted(ready.number)
    assert node.role == Role.LEADER
    ready = node.ready()
    assert ready is not None
    assert ready.entries == [Entry(Index(2), Term(2), 0, b"")]
    assert ready.committed is None and not node.sole_voter
    node.on_persisted(ready.number)
    assert node.sole_voter
    ready = node.ready()
    assert ready is not None and ready.committed == CommittedSpan(Index(2), Index(2), Term(2))
    assert not ready.needs_persist


def test_entries_apply_only_when_durable_and_can_share_an_fsync() -> None:
    node, _ = leader()
    assert node.propose(b"a") == (3, 2)
    first = node.ready()
    assert node.propose(b"b") == (4, 2)
    assert node.propose(b"c") == (5, 2)
    second = node.ready()
    assert first is not None and second is not None
    assert [entry.data for entry in second.entries] == [b"b", b"c"]
    assert first.committed is None and second.committed is None and node.ready() is None
    node.on_persisted(first.number)
    ready = node.ready()
    assert ready is not None and ready.committed == CommittedSpan(Index(3), Index(3), Term(2))
    assert node.released == 3
    node.propose(b"d")
    third = node.ready()
    assert third is not None
    # The commit index is written along with entries, so it never needs its own fsync.
    assert third.hard_state == HardState(Term(2), ONE, Index(3))
    node.on_persisted(third.number)
    ready = node.ready()
    assert ready is not None and ready.committed == CommittedSpan(Index(4), Index(6), Term(2))
    assert not node.log.tail and node.log.tail_bytes == 0


def test_restart_continues_in_a_new_term() -> None:
    node, storage = leader()
    node.propose(b"a")
    drive(node, storage)
    node = start(storage, applied=1)
    assert node.log.committed == 2 and node.term == 2
    assert node.role == Role.FOLLOWER and not node.sole_voter
    node.campaign()
    readies = drive(node, storage)
    spans = [ready.committed for ready in readies if ready.committed is not None]
    assert spans == [
        CommittedSpan(Index(2), Index(2), Term(2)),
        CommittedSpan(Index(3), Index(4), Term(3)),
    ]
    assert node.propose(b"b") == (5, 3)


def test_restart_raises_the_commit_index_to_the_applied_index() -> None:
    node, storage = leader()
    node.propose(b"a")
    node.propose(b"b")
    drive(node, storage)
    assert storage.hard_state.commit == 2
    assert start(storage, applied=4).log.committed == 4


def test_a_start_finds_configurations_committed_after_the_last_hard_state() -> None:
    node, storage = leader()
    node.propose_configuration(Change(ChangeType.ADD_LEARNER, MemberID(2)))
    ready = node.ready()
    assert ready is not None
    storage.persist(ready)
    node = start(storage, applied=3)
    assert node.configuration == Configuration((ONE,), learners=(MemberID(2),))
    assert node.configuration_index == 3
    # It is written at once, because the storage may now drop the entry.
    ready = node.ready()
    assert ready is not None and ready.configuration == (3, node.configuration)


def test_a_log_shorter_than_its_commit_is_refused() -> None:
    storage = MemoryStorage(Configuration((ONE,)))
    storage.hard_state = HardState(Term(1), ONE, Index(9))
    with pytest.raises(LogLostError):
        start(storage)
    with pytest.raises(LogLostError):
        storage.hard_state = HardState(Term(1), ONE, Index(0))
        start(storage, applied=4)


def test_proposals_need_a_leader_and_capacity() -> None:
    storage = MemoryStorage(Configuration((ONE,)))
    node = start(storage)
    with pytest.raises(NotLeaderError):
        node.propose(b"x")
    node, storage = leader(uncommitted_bytes_max=100)
    node.propose(b"x" * 1000)  # the first proposal is accepted whatever its size
    with pytest.raises(OverloadedError):
        node.propose(b"y")
    drive(node, storage)
    node.propose(b"y")
    node.propose(b"z" * 99)
    with pytest.raises(OverloadedError):
        node.propose(b"z")


def test_sole_voter_ends_when_a_change_is_appended() -> None:
    node, storage = leader()
    assert node.sole_voter
    node.propose_configuration(Change(ChangeType.ADD_VOTER, MemberID(2)))
    assert not node.sole_voter
    drive(node, storage)
    assert not node.sole_voter
    assert node.configuration == Configuration((ONE, MemberID(2)))
    assert storage.configuration == node.configuration


def test_reads_wait_for_the_first_entry_of_the_term() -> None:
    node, storage = leader()
    node.propose(b"a")
    drive(node, storage)
    node.read_index("r1")
    ready = node.ready()
    assert ready is not None and ready.read_states == [ReadState("r1", Index(3))]
    node = start(storage, applied=3)
    node.campaign()
    node.read_index("r2")
    answers = [state for ready in drive(node, storage) for state in ready.read_states]
    assert answers == [ReadState("r2", Index(4))]


def test_election_by_ticks_alone() -> None:
    storage = MemoryStorage(Configuration((ONE,)))
    node = start(storage)
    for _ in range(20):
        node.tick()
    drive(node, storage)
    assert node.role == Role.LEADER
    for _ in range(100):
        node.tick()
    assert drive(node, storage) == []


@pytest.mark.full
def test_a_write_may_be_reported_after_a_later_one() -> None:
    node, _ = leader()
    node.on_persisted(node.ready_number - 1)
    assert node.ready() is None and node.sole_voter


def test_acknowledging_unissued_work_fails_an_assertion() -> None:
    node, _ = leader()
    with pytest.raises(AssertionError, match="L6"):
        node.on_persisted(99)
    with pytest.raises(AssertionError, match="L5"):
        node.on_applied(Index(99))


def test_nobody_learns_of_the_last_other_voters_removal_before_it_is_durable() -> None:
    """Otherwise that voter leaves, and a leader that has lost power waits for its vote for ever."""
    cluster = Cluster(2, seed=1)
    node = cluster.elect(ONE)
    staying, leaving = cluster.members.values()
    index, _ = node.propose_configuration(Change(ChangeType.REMOVE, leaving.node.id))
    for sender in (staying, leaving):
        cluster.settle(sender)
        while cluster.network:
            cluster.deliver(cluster.network.pop(0))
    cluster.take_ready(staying)
    assert node.log.committed == index
    assert not cluster.network and node.released < index and not node.sole_voter
    cluster.stabilize()
    assert leaving.node.removed and node.released == index and node.sole_voter
