"""A received snapshot is protected from other transfers until it is installed."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from kvnode.net.frames import Install
from kvnode.net.peer_frames import Chunk
from kvnode.server.consensus.snapshots import SnapshotTransfers
from kvnode.storage.log.state import LogState
from kvnode.storage.snapshot.folder import SnapshotFolder
from kvnode.storage.snapshot.receive import IncomingFolder
from tests.support.snapshot_files import CLUSTER, create_snapshot, receive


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

    def survives_an_offer(transfers: SnapshotTransfers) -> bool:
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
        SnapshotTransfers(unused, unused, node, wal, members, applier, unused, folder)
    ) as transfers:
        transfers.open(applied=10)
        transfers.resume_applier(applied=10)
        assert survives_an_offer(transfers)
        transfers.on_installed(Install(index, term).encode())
        assert not survives_an_offer(transfers)
