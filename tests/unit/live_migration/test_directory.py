"""A migrator's directory has one writer, and its files are checked."""

import os
from pathlib import Path

import pytest

from kvnode.base.errors import (
    ArgumentError,
    CallerError,
    CorruptionError,
)
from kvnode.live_migration.directory import (
    MigrationDirectory,
    StageRecord,
)
from kvnode.live_migration.protocol import MemberStage, Stage
from tests.unit.live_migration.rig import Rig

pytestmark = pytest.mark.full


@pytest.fixture
def directory(tmp_path: Path) -> MigrationDirectory:
    directory = MigrationDirectory(str(tmp_path))
    directory.lock().close()
    return directory


def test_a_directory_with_other_data_is_refused(directory: MigrationDirectory) -> None:
    os.mkdir(directory.node.member)
    with pytest.raises(CallerError, match="exists and is not empty"):
        directory.lock()


def test_a_second_migrator_or_another_user_is_refused(
    directory: MigrationDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.live_migration.directory.LOCK_PATIENCE_SECONDS", 0)
    with directory.lock(), pytest.raises(CallerError, match="another migrator is running"):
        directory.lock()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(CallerError, match="run the migrator as that one"):
        directory.lock()


def test_a_missing_or_corrupt_stage_is_refused(directory: MigrationDirectory) -> None:
    with pytest.raises(CallerError, match="no migrator has imported"):
        directory.read(StageRecord)
    directory.write(StageRecord(Stage.READY))
    assert directory.read(StageRecord).stage == Stage.READY
    path = directory.path / "move/record"
    path.write_text(path.read_text().replace("ready", "go"))
    with pytest.raises(CorruptionError, match="wrong checksum"):
        directory.read(StageRecord)


def test_only_an_existing_member_is_released(directory: MigrationDirectory) -> None:
    owner = directory.path.stat()
    directory.unfinished.mkdir()
    with pytest.raises(CallerError, match="member is missing"):
        directory.release_member(owner)
    assert directory.unfinished.exists()  # It keeps a node from starting empty.
    os.makedirs(directory.replica.wal)
    for _ in range(2):
        directory.release_member(owner)
        assert directory.is_released()


def test_truncated_evidence_is_refused(rig: Rig) -> None:
    token = rig.setup.encode_evidence(MemberStage(2, Stage.GO, 6))
    for length in range(len(token)):
        with pytest.raises(ArgumentError, match="is mistyped"):
            rig.setup.decode_evidence(token[:length])
