"""What a member concludes from its disk when it starts, and whether it waits for a leader."""

from random import Random
from typing import Any

import pytest

from kvnode.base.integer_types import MemberID, Term
from kvnode.raft.config import RaftConfig
from kvnode.raft.configuration import Configuration
from kvnode.raft.node import RaftNode
from kvnode.raft.types import ENTRY_NORMAL, Entry, HardState
from tests.unit.raft.cluster import Cluster
from tests.unit.raft.memory import MemoryStorage


@pytest.mark.parametrize(
    ("skipped_terms", "vote", "waits"),
    [(100, 0, False), (100, 2, True), (0, 0, True)],
    ids=["imported", "has voted in its term", "has an entry of its term"],
)
def test_the_first_election(skipped_terms: int, vote: int, waits: bool) -> None:
    """A member waits for the previous leader only if it may have had one."""
    cluster = Cluster(3, 0)
    first, second, _ = members = list(cluster.members.values())
    cluster.stabilize()
    second.node.campaign()
    cluster.stabilize()
    for member in members:
        cluster.crash(member, 0)
        state = member.storage.hard_state
        term = Term(state.term + skipped_terms)
        member.storage.hard_state = state._replace(term=term, vote=MemberID(vote))
        member.start(0)
    cluster.stabilize()
    assert first.node.report_reached([second.id])
    cluster.stabilize()
    assert (cluster.leader() is None) == waits


def start(last: int, compacted: int = 0, **recovered: Any) -> RaftNode:
    """Starts member 1 of three from a storage with the entries up to `last`, all of term 1."""
    storage = MemoryStorage(Configuration((1, 2, 3)))
    storage.list = [Entry(index, 1, ENTRY_NORMAL, b"") for index in range(1, last + 1)]
    storage.compact(compacted)
    return RaftNode(RaftConfig(1, Random(1), storage, storage.configuration, **recovered))


@pytest.mark.full
def test_only_a_member_without_a_log_and_a_term_creates_the_first_entry() -> None:
    assert (start(0).log.last_index, start(0).log.committed) == (1, 1)
    assert start(0, hard_state=HardState(1, 2, 0)).log.last_index == 0
    assert start(3).log.last_index == 3


@pytest.mark.full
def test_compacted_entries_are_committed_even_if_the_hard_state_is_older() -> None:
    assert start(5, compacted=3, hard_state=HardState(1, 0, 1)).log.committed == 3


@pytest.mark.full
def test_a_snapshot_counts_even_if_the_storage_and_the_state_machine_lack_it() -> None:
    node = start(2, hard_state=HardState(3, 0, 1), snapshot_index=7, snapshot_term=3, applied=1)
    assert (node.log.last_index, node.log.last_term, node.log.committed) == (7, 3, 7)
    assert node.released == 7 and node.ready() is None
