"""A backup that has lost its manifest differs from one that is unfinished or half removed."""

from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import open_storage
from kvnode.backup.restore.restore_point import choose
from kvnode.base.errors import CorruptionError
from kvnode.cli.main import run
from tests.support.files.handmade_archives import (
    TIMELINE,
    Killed,
    MemoryStorage,
    add_changes,
    add_snapshot,
    kill,
)


@pytest.mark.parametrize("timeline", ["", TIMELINE])
def test_a_lost_manifest_is_refused_until_its_folder_is_removed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], timeline: str
) -> None:
    archive = Archive(open_storage(str(tmp_path)))
    if timeline:
        add_changes(archive, 1, [1000, 9000])
    old = add_snapshot(archive, 1, 1000, timeline, auth_epoch=2)
    lost = add_snapshot(archive, 1, 5000, timeline, auth_epoch=4)
    archive.storage.remove([lost.manifest_path])
    with pytest.raises(CorruptionError, match=f"{lost.name} .* manifest is missing"):
        choose(archive)
    assert choose(archive, old.name).snapshot == old
    assert run(["backup", "verify", f"--archive={tmp_path}"]) == 1
    assert "manifest is missing" in "".join(capsys.readouterr())
    archive.remove(lost)
    assert choose(archive).snapshot == old


@pytest.mark.parametrize("is_removal", [False, True])
@pytest.mark.parametrize("is_writer_killed", [False, True])
def test_no_step_of_a_backup_or_a_removal_looks_like_a_loss(
    is_removal: bool, is_writer_killed: bool
) -> None:
    """The writer is killed at each of its steps, or runs between any two steps of the reader."""
    for steps in count():
        storage = MemoryStorage()
        archive = Archive(storage)
        backup = add_snapshot(archive, 1, 1000, "")
        add = partial(add_snapshot, archive, 2, 2000, "")
        write = partial(archive.remove, backup) if is_removal else add
        before = dict(storage.files)
        storage.interrupt(steps, kill if is_writer_killed else write)
        is_last = False
        if is_writer_killed:
            with suppress(Killed):
                write()
                is_last = True
            storage.interrupt(-1, kill)
        assert all(backup.is_readable for backup in archive.backups())
        if is_last or (not is_writer_killed and storage.files == before):
            break
