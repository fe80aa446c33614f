"""`snapshot save --data-dir` and `recover` on the files of a member that was killed."""

from contextlib import closing
from pathlib import Path

import pytest

from kvnode.base.errors import CallerError, CompactedError
from kvnode.base.limits import REVISION_BUMP
from kvnode.client.client import Client
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
from kvnode.server.offline.quorum_recovery import read_survivor, recover
from kvnode.server.offline.snapshot import save_salvaged, save_stopped
from kvnode.storage.quarantine import write_quarantine
from tests.support.servers.node import Node


@pytest.mark.smoke
def test_a_snapshot_and_a_recovery_include_the_unflushed_wal(tmp_path: Path) -> None:
    node, file = Node(tmp_path / "data", "--flush-interval=1h"), tmp_path / "s.db"
    data = str(node.data_dir)

    def saved() -> tuple[int, int | str]:
        """Returns the revision and the number of keys."""
        database = next(node.data_dir.glob("member/state/*/data.mdb"))
        before, revision = database.read_bytes(), save_stopped(data, file)
        assert database.read_bytes() == before
        assert save_salvaged(data, tmp_path / "salvaged.db")[0] == revision
        assert (tmp_path / "salvaged.db").read_bytes() == file.read_bytes()
        with closing(EtcdDatabaseFile(file)) as source:
            source.check()
            return revision, source.summary()["totalKey"]

    try:
        node.start()
        with Client(node.endpoint, timeout=30) as client:
            client.put("a", "1")
            client.put("b", "2")
            written = client.get("b", stamps=True).stamp.time
        with pytest.raises(CallerError, match="in use"):
            saved()
        node.kill()
        assert saved() == (3, 2)

        recover(read_survivor(data), [])
        assert saved() == (3 + REVISION_BUMP, 2)
        node.start()
        with Client(node.endpoint, timeout=30) as client:
            assert client.revision_at(written) == 3 + REVISION_BUMP
            assert client.put("c", "3").header.revision == 4 + REVISION_BUMP
            assert client.get("a").mod_revision == 2
            with pytest.raises(CompactedError), client.watch("a", start_revision=53) as watch:
                next(iter(watch))
        node.stop()
        node.fsck()
        assert saved() == (4 + REVISION_BUMP, 3)
    finally:
        node.kill()

    write_quarantine(node.data_dir / "member/state", 1, "a test")
    with pytest.raises(CallerError, match="in quarantine"):
        read_survivor(data)
    with pytest.raises(CallerError, match="not a member's data directory"):
        save_stopped(str(tmp_path / "typo"), file)
    assert not (tmp_path / "typo").exists()
