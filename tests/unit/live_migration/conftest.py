from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvnode.base.files.safe_paths import closing_fd
from kvnode.live_migration import migrator, waiting_node
from kvnode.storage.disk.disk_space import DiskSpace
from tests.unit.live_migration.rig import Rig


@pytest.fixture
def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Rig]:
    sender = Mock()
    monkeypatch.setattr(migrator, "Sender", lambda _: sender)
    monkeypatch.setattr(migrator, "is_running", lambda *_: not (tmp_path / "stopped").exists())
    monkeypatch.setattr(migrator, "INFORM_SECONDS", 0)
    monkeypatch.setattr(DiskSpace, "segment_bytes", lambda *_: 1 << 16)
    monkeypatch.setattr(migrator.NodeQuestion, "maybe_blocker", lambda *_: "")
    monkeypatch.setattr(waiting_node, "is_log_locked", migrator.is_running)
    monkeypatch.setattr(waiting_node, "REVIEW_SECONDS", 0)
    rig = Rig(tmp_path, sender)
    with closing_fd(rig.directory.lock_waiting()):
        yield rig
