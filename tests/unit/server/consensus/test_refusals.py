"""Proposals and messages that consensus refuses never reach the Raft log."""

from unittest.mock import Mock

import pytest

from kvnode._core.codec.envelope import build_batch
from kvnode._core.shared.counters import QUORUM_DISK_PRESSURE
from kvnode.base import versions
from kvnode.base.codes import Kind
from kvnode.base.errors import DecodeError
from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.net.frames import Frame, ReadIndex
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.raft.codec import encode_message
from kvnode.raft.errors import LogCompactedError, LogLostError
from kvnode.raft.types import HEARTBEAT, Message
from kvnode.server.consensus.consensus import Consensus
from kvnode.server.consensus.entry_path import EntryPath
from kvnode.server.consensus.proposals import Proposals
from kvnode.server.consensus.safeguards.disk_monitor import DiskMonitor
from kvnode.server.consensus.startup import RaftLogStorage
from tests.support.in_memory.logs import entries, make, save
from tests.support.in_memory.memory_disk import MemDisk
from tests.unit.raft.cluster import Cluster

ONE, TWO, THREE = map(MemberID, (1, 2, 3))
BATCH = build_batch([{"requests": [(Kind.PUT, b"\n\1k")]}])


@pytest.mark.parametrize(
    ("batch", "reason"),
    [
        (b"", "malformed"),
        (BATCH[:-1], "malformed"),
        (bytes([versions.FORMAT + 1]) + BATCH[1:], "newer format"),
    ],
)
def test_a_forwarded_batch_that_would_stop_the_appliers_is_refused(
    batch: bytes, reason: str
) -> None:
    proposals = Proposals()
    with pytest.raises(DecodeError, match=reason):
        proposals.add_forwarded(batch)
    assert not proposals.waiting


@pytest.mark.from_source
def test_a_proposal_waits_for_a_busy_leader_but_not_for_a_full_disk() -> None:
    cluster, wal, proposals = Cluster(3, 1, uncommitted_bytes_max=10), Mock(), Proposals()
    node = cluster.elect(ONE)
    path = EntryPath(node, wal, Mock(), Mock(get=lambda _: 0), Mock(), Mock(), int)
    index, _ = node.propose(bytes(10))
    proposals.add(None, BATCH)
    assert path.propose(proposals, versions.FORMAT_FIRST) == [] and proposals.waiting
    cluster.stabilize()
    wal.reserve_space.return_value = False
    assert path.propose(proposals, versions.FORMAT_FIRST) == [(None, BATCH)]
    assert not proposals.waiting and node.log.last_index == index


@pytest.mark.from_source
def test_a_busy_follower_drops_proposals() -> None:
    cluster, proposals = Cluster(3, 1, uncommitted_bytes_max=10), Proposals()
    cluster.elect(ONE)
    node = cluster.members[TWO].node
    node.propose(bytes(10))
    proposals.add(None, BATCH)
    EntryPath(node, Mock(), Mock(), Mock(), Mock(), Mock(), int).forward(proposals)
    assert not proposals.waiting and node.forwarding == [bytes(10)]


@pytest.mark.parametrize(
    ("sender", "error", "reason"),
    [(ONE, LogLostError, "acknowledged entry 9"), (THREE, DecodeError, "as member 1")],
)
@pytest.mark.from_source
def test_only_the_leader_itself_can_fence_off_a_member_for_lost_entries(
    sender: MemberID, error: type[Exception], reason: str
) -> None:
    cluster = Cluster(3, 1)
    cluster.elect(ONE)
    consensus = Mock(node=cluster.members[TWO].node, members=Mock(admitted={ONE, THREE}))
    message = Message(HEARTBEAT, TWO, ONE, Term(2), commit=Index(9), commit_term=Term(2))
    frame = ReceivedFrame(sender, PeerFrame.MESSAGE, encode_message(message), b"")
    with pytest.raises(error, match=reason):
        Consensus.on_raft_message(consensus, frame)
    assert consensus.stale_copy_detector.files.fence_off.called == (sender == ONE)


@pytest.mark.from_source
def test_a_member_without_a_leader_drops_the_reads_beyond_its_limit() -> None:
    cluster = Cluster(3, 1, reads_waiting_max=2)
    node = cluster.members[TWO].node
    for number in range(5):
        message = Mock(peer="gateway", kind=Frame.READ_INDEX, payload=ReadIndex(number).encode())
        Consensus.on_message(Mock(node=node), message)
    assert node.reads.waiting == [("gateway", 0), ("gateway", 1)]


def test_raft_learns_that_entries_were_cut() -> None:
    """It then sends a snapshot. Any other error would end the leader."""
    wal = make(MemDisk())
    save(wal, entries(1, 40))
    wal.cut(30)
    with pytest.raises(LogCompactedError):
        RaftLogStorage(wal).entries(Index(1), Index(41), 1000)


def test_a_restart_clears_the_disk_pressure_of_the_quorum() -> None:
    counters = Mock()
    DiskMonitor(Mock(segment_bytes=4096), Mock(), counters, Mock(), Mock(handlers={}), Mock())
    counters.set.assert_called_once_with(QUORUM_DISK_PRESSURE, 0)
