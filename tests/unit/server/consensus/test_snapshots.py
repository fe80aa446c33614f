"""Only a whole snapshot is installed, and a failed transfer is reported to Raft once."""

from contextlib import closing
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import Mock

import pytest

from kvnode._core.bytes.crc32c import crc32c
from kvnode.config.node_config import Config
from kvnode.net.frames import Frame, Install, SnapshotMade
from kvnode.net.peers.peer_frames import Chunk, ChunkAck, ChunkState
from kvnode.raft.errors import LogCompactedError
from kvnode.raft.types import Role
from kvnode.server.consensus.catch_up.incoming_snapshots import IncomingSnapshots
from kvnode.server.consensus.catch_up.outgoing_snapshots import OutgoingSnapshots
from kvnode.server.consensus.catch_up.snapshot_transfer import STALE_SECONDS
from kvnode.storage.snapshot.file_format import SnapshotID
from kvnode.storage.snapshot.folder import SnapshotFolder
from kvnode.storage.snapshot.receive import (
    FileCompleted,
    FileFailed,
    FileOpened,
    IncomingEvent,
    IncomingFolder,
)
from kvnode.storage.wal.state import LogState
from tests.support.files.snapshot_files import CLUSTER, create_snapshot, receive


def test_a_newer_snapshot_waits_for_an_installation_from_before_a_restart(tmp_path: Path) -> None:
    """The log starts after the first snapshot, so the member could not start without its file."""
    file, _ = create_snapshot(tmp_path / "leader")
    index, term = file.name[:2]
    folder = SnapshotFolder(tmp_path / "state", CLUSTER)
    folder.root.mkdir()
    with closing(IncomingFolder(folder.root, CLUSTER, file.name)) as incoming:
        incoming.open()
        receive(incoming, file)
        incoming.finish()
    file.remove()

    def survives_an_offer(transfers: IncomingSnapshots) -> bool:
        transfers.on_chunk(2, Chunk(index + 100, term, 1, file.name.size, 0, 0, 0, b""))
        assert transfers.thread is not None
        transfers.thread.submit(lambda: ("done",))
        while ("done",) not in transfers.thread.poll():
            transfers.thread.wait_outcome()
        return folder.is_ready(index, term)

    unused: Any = Mock(clock_us=lambda: 0)
    wal = Mock(state=LogState(CLUSTER, 1, snapshot_index=index, snapshot_term=term))
    node, members, applier = Mock(released=index), Mock(handlers={}), Mock(quarantined=False)
    with closing(
        IncomingSnapshots(unused, node, wal, members, applier, unused, folder)
    ) as transfers:
        transfers.open(applied=10)
        transfers.resume_applier(applied=10)
        assert survives_an_offer(transfers)
        transfers.on_installed(Install(index, term).encode())
        assert not survives_an_offer(transfers)


NAME = SnapshotID(60, 1, 5, 1000)
OFFER = Mock(snapshot=Mock(index=60, term=1))


@pytest.fixture
def transfers() -> Any:
    """Transfers with a mocked disk, network and Raft."""
    node, folder = Mock(role=Role.LEADER, released=10), Mock()
    node.snapshot_at.return_value = OFFER.snapshot
    folder.outgoing.return_value.name = NAME
    return OutgoingSnapshots(
        Config().snapshot_send_rate_bytes,
        Mock(clock_us=int),
        node,
        Mock(first_index=1),
        Mock(handlers={}),
        Mock(quarantined=False),
        folder,
    )


def report_made(transfers: Any) -> None:
    transfers.on_made(SnapshotMade(transfers.requested_file, 60, 1, NAME.size).encode())


def assert_failed_once(transfers: Any) -> None:
    transfers.on_tick()
    transfers.node.report_snapshot.assert_called_once()
    call = transfers.node.report_snapshot.call_args
    assert (*call.args, *call.kwargs.values()) == (2, False)
    transfers.node.send_snapshot.assert_not_called()
    assert transfers.keep_from(100) == 100, "the log can be cut again"


@pytest.mark.parametrize("fault", ["copy", "applier", "compacted", "open"])
def test_a_file_that_cannot_be_created_is_deleted_and_reported(transfers: Any, fault: str) -> None:
    transfers.want([2])
    file = transfers.requested_file
    if fault == "copy":
        transfers.on_made(SnapshotMade(file, failure=b"full").encode())
    elif fault == "applier":
        transfers.on_applier_gone()
    elif fault == "compacted":
        transfers.node.snapshot_at.side_effect = LogCompactedError("gone")
        report_made(transfers)
    else:
        transfers.folder.outgoing.side_effect = OSError("gone")
        report_made(transfers)
    transfers.folder.remove_outgoing.assert_called_once_with(file)
    assert_failed_once(transfers)


@pytest.mark.parametrize("state", [ChunkState.WANTED, ChunkState.UNWANTED])
def test_an_unreadable_or_unwanted_file_is_reported(transfers: Any, state: ChunkState) -> None:
    file = transfers.folder.outgoing.return_value
    file.read.side_effect = OSError("I/O error")
    transfers.want([2])
    report_made(transfers)
    probe = Chunk.decode(transfers.members.send.call_args.args[2])
    transfers.on_ack(2, ChunkAck(*NAME[:3], 0, 0, probe.round, state))
    assert_failed_once(transfers)
    assert file.remove.called == (state == ChunkState.WANTED)


def test_a_file_of_an_earlier_process_is_not_sent(transfers: Any) -> None:
    transfers.want([2])
    other = transfers.requested_file ^ 1
    transfers.on_made(SnapshotMade(other, 60, 1, NAME.size).encode())
    transfers.folder.remove_outgoing.assert_called_once_with(other)
    assert transfers.requested_file and not transfers.members.send.called


def test_a_deposed_leader_keeps_no_log_for_its_transfers(transfers: Any) -> None:
    transfers.want([2])
    report_made(transfers)
    assert transfers.keep_from(100) == 60
    transfers.node.role = Role.FOLLOWER
    transfers.on_tick()
    assert transfers.keep_from(100) == 100


@pytest.fixture
def incoming() -> Any:
    """The receiving side, with a mocked disk, network and Raft."""
    return IncomingSnapshots(
        loop=Mock(clock_us=int),
        node=Mock(released=10),
        wal=Mock(),
        members=Mock(handlers={}),
        applier=Mock(quarantined=False),
        counters=Mock(),
        folder=Mock(),
    )


@pytest.mark.parametrize("was_complete", [False, True])
def test_a_file_that_returns_while_the_disk_stalls_starts_anew(
    incoming: Any, tmp_path: Path, was_complete: bool
) -> None:
    """The file in between removes what the first attempt has found on disk."""
    file, _ = create_snapshot(tmp_path / "leader")
    incoming.folder = SnapshotFolder(tmp_path / "state", CLUSTER)
    incoming.folder.root.mkdir()
    with closing(IncomingFolder(incoming.folder.root, CLUSTER, file.name)) as earlier:
        earlier.open()
        receive(earlier, file, to=None if was_complete else 1)
        earlier.start_sync().result()
        if was_complete:
            earlier.finish()
    file.remove()

    def wait_for_ack() -> ChunkAck:
        idle = Event()
        incoming.thread.submit(idle.set)
        assert idle.wait(30)
        incoming.on_disk_events()
        return ChunkAck.decode(incoming.members.send.call_args.args[2])

    with closing(incoming):
        incoming.start_receiver()
        for attempt, name in enumerate([file.name, file.name._replace(index=70), file.name]):
            incoming.loop.clock_us = Mock(return_value=attempt * 2 * STALE_SECONDS * 1e6)
            incoming.on_chunk(2, Chunk(*name, offset=0, round=0, crc=0, data=b""))
        offset = wait_for_ack().received
        assert not incoming.try_pin(OFFER)
        incoming.on_chunk(2, Chunk(*file.name, offset, round=0, crc=crc32c(b"x"), data=b"x"))
        assert wait_for_ack().received == 1


def report_received(incoming: Any, outcome: IncomingEvent) -> None:
    incoming.on_chunk(2, Chunk(*NAME, 0, 0, 0, b""))
    incoming.thread.poll.return_value = [FileOpened(NAME, NAME.size, False), outcome]
    incoming.on_disk_events()


def test_raft_sees_a_snapshot_only_while_its_file_is_whole(incoming: Any) -> None:
    assert not incoming.try_pin(OFFER)
    report_received(incoming, FileFailed(NAME, "damaged"))
    assert not incoming.try_pin(OFFER)
    report_received(incoming, FileCompleted(NAME._replace(file=6)))
    assert not incoming.try_pin(OFFER)
    report_received(incoming, FileCompleted(NAME))
    assert not incoming.try_pin(Mock(snapshot=Mock(index=60, term=2)))
    assert incoming.try_pin(OFFER)
    incoming.counters.get.return_value = 60  # the applied index
    incoming.on_tick()
    incoming.thread.discard.assert_not_called()
    assert incoming.wants_turn
    incoming.end_turn(durable_number=0)  # Raft has declined it
    incoming.on_tick()
    assert incoming.thread.discard.called and not incoming.try_pin(OFFER)


@pytest.mark.parametrize(
    ("floor", "committed", "matches", "installs"),
    [(60, 60, True, True), (61, 70, True, False), (50, 59, True, False), (50, 70, False, False)],
)
def test_a_repair_installs_only_a_snapshot_of_the_committed_log(
    incoming: Any, floor: int, committed: int, matches: bool, installs: bool
) -> None:
    report_received(incoming, FileCompleted(NAME))
    incoming.applier.configure_mock(quarantined=True, floor=floor)
    incoming.node.log = Mock(committed=committed, matches=lambda *_: matches)
    assert incoming.try_pin(OFFER)
    assert incoming.wants_turn
    incoming.end_turn(durable_number=0)
    sent = [call.args for call in incoming.applier.send.mock_calls]
    assert sent == ([(Frame.INSTALL, Install(60, 1).encode())] if installs else [])
    assert incoming.is_wanted(100) != installs
