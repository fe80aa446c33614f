"""A backup is atomic, despite interruptions and concurrent runs. Corruption is detected."""

import errno
import io
import json
import os
import random
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pyrage
import pytest

from kvnode.backup.files import archive as module
from kvnode.backup.files.archive import ABANDONED_SECONDS, Archive, Backup
from kvnode.backup.files.encryption import AgeKeys
from kvnode.backup.files.storage import Folder
from kvnode.backup.restore.lineages import Lineages
from kvnode.backup.restore.restore_point import choose
from kvnode.backup.retention import keep_last
from kvnode.backup.snapshot_backup import report
from kvnode.base.codes import Code
from kvnode.base.errors import CallerError, CorruptionError, RequestError

SNAPSHOT = random.Random(7).randbytes(10_500)  # ten and a half parts
PARTS = 11


class Watched(Folder):
    """Calls `before` with a count before each file is written."""

    def __init__(self, path: str, before: Callable[[int], object] = lambda count: None) -> None:
        super().__init__(path)
        self.before = before
        self.written = 0

    def write(self, name: str, data: bytes) -> None:
        self.before(self.written)
        self.written += 1
        super().write(name, data)

    def copy(self, name: str, new: str) -> None:
        super().write(new, self.read(name))


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PART_BYTES", 1000)


def add(archive: Archive, data: bytes = SNAPSHOT, taken: int = 0, cluster: str = "c") -> Backup:
    return archive.add(
        io.BytesIO(data), Backup(taken, cluster, 9, 1, 5, bytes=len(data), version="3.7.0")
    )


def test_an_interrupted_backup_is_resumed(tmp_path: Path) -> None:
    def interrupt(count: int) -> None:
        if count == 7:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        add(Archive(Watched(str(tmp_path), interrupt)))
    storage = Watched(str(tmp_path))
    archive = Archive(storage)
    assert archive.backups() == []
    changed = SNAPSHOT[:-1] + b"x"
    backup = add(archive, changed)
    assert storage.written == PARTS - 7 + 2  # with the manifest and .complete
    assert b"".join(archive.read(backup)) == changed and archive.backups() == [backup]
    # The first run might still be active, so its leftovers are only removed a day later.
    (left,) = {path.name for path in tmp_path.iterdir() if path.is_dir()} - {backup.name}
    keep_last(archive, 1, backup)
    assert (tmp_path / left).exists()
    for path in (tmp_path / left).iterdir():
        os.utime(path, (0, path.stat().st_mtime - ABANDONED_SECONDS - 1))
    keep_last(archive, 1, backup)
    assert {path.name for path in tmp_path.glob("1970*")} == {backup.name, f"{backup.name}.json"}


def test_concurrent_backups_are_both_complete(tmp_path: Path) -> None:
    other = Archive(Folder(str(tmp_path)))
    done = []

    def run_another(count: int) -> None:
        if count == 5:
            done.append(add(other, taken=1))
            keep_last(other, 1, done[0])

    mine = Archive(Watched(str(tmp_path), run_another))
    done.append(add(mine, taken=2))
    for backup in done:
        mine.verify(backup)
    assert mine.backups() == done
    assert keep_last(mine, 1, done[1]) == done[:1] and mine.backups() == done[1:]


def test_corruption_of_any_file_is_detected(tmp_path: Path) -> None:
    archive = Archive(Folder(str(tmp_path)))
    backup = add(archive)
    for path in sorted((tmp_path / backup.name).glob("0*")):
        data = path.read_bytes()
        at = random.Random(path.name).randrange(len(data))
        for corrupted in (data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :], data[:at], b"", None):
            path.unlink() if corrupted is None else path.write_bytes(corrupted)
            with pytest.raises(CorruptionError, match=path.name):
                archive.verify(backup)
        path.write_bytes(data)
    archive.verify(backup)
    (tmp_path / f"{backup.name}.json").write_text('{"parts": [')
    (described,) = archive.backups()
    with pytest.raises(CorruptionError, match=backup.name):
        archive.verify(described)


def test_the_newest_backups_of_each_cluster_are_kept(tmp_path: Path) -> None:
    archive = Archive(Folder(str(tmp_path)))
    others = [add(archive, taken=taken, cluster="d") for taken in (1, 2)]
    own = [add(archive, taken=taken) for taken in (10, 20, 30)]
    assert keep_last(archive, 2, own[2]) == own[:1]
    late = add(archive, taken=5)  # the clock was set back
    assert keep_last(archive, 1, late) == own[1:]
    assert archive.backups() == [*others, late]


def test_a_retired_lineage_goes_after_a_day_and_enough_newer_backups(tmp_path: Path) -> None:
    archive = Archive(Folder(str(tmp_path)))
    old, new = add(archive, cluster="d"), add(archive, taken=1)
    (end,) = Lineages(archive).retire("L1-d").retirements
    assert keep_last(archive, 1, new) == []
    os.utime(tmp_path / end.path, (0, 0))
    assert keep_last(archive, 2, new) == []
    assert keep_last(archive, 1, new) == [old]


def test_unrelated_folders_are_left_alone(tmp_path: Path) -> None:
    other = tmp_path / "postgres" / "dump.sql"
    other.parent.mkdir()
    other.write_text("precious")
    os.utime(other, (0, 0))
    archive = Archive(Folder(str(tmp_path)))
    keep_last(archive, 1, add(archive))
    assert other.exists()


def test_other_json_files_are_not_backups(tmp_path: Path) -> None:
    archive = Archive(Folder(str(tmp_path)))
    own = [add(archive, taken=taken) for taken in (1, 2)]
    (tmp_path / "notes.json").write_text("{}")
    (tmp_path / "copy.json").write_bytes(archive.storage.read(f"{own[0].name}.json"))
    assert keep_last(archive, 2, own[1]) == []
    assert archive.backups() == own
    assert keep_last(archive, 1, own[1]) == own[:1]
    assert (tmp_path / "notes.json").exists()


@pytest.mark.parametrize(
    "change",
    [
        {"name": "../other"},
        {"name": None},
        {"parts": ["../../other/file"]},
        {"parts": [1]},
        {"parts": ["\0"]},
        {"taken": "x"},
        {"bytes": 10**400},
        {"revision": None},
        {"compacted": []},
        {"cluster": ["c"]},
        {"cluster": "\ud800"},
        {"cluster": "/../../other"},
        {"version": 3},
        {"history": "../../other"},
    ],
    ids=lambda change: next(iter(change)),
)
def test_a_manifest_is_not_trusted(tmp_path: Path, change: dict[str, object]) -> None:
    Folder(str(tmp_path)).write("other/file", b"precious")
    archive = Archive(Folder(str(tmp_path / "backups")))
    old = add(archive)
    archive.storage.write(f"{old.name}.json", json.dumps(vars(old)).encode())
    archive.verify(archive.backups()[0])
    archive.storage.write(f"{old.name}.json", json.dumps(vars(old) | change).encode())
    assert keep_last(archive, 1, add(archive, taken=1)) == []
    assert (tmp_path / "other" / "file").exists()
    with pytest.raises(CorruptionError, match="the manifest is invalid"):
        archive.verify(archive.backups()[0])


@pytest.mark.parametrize("format", [1, 3])
def test_a_manifest_of_another_format_is_not_skipped(tmp_path: Path, format: int) -> None:
    archive = Archive(Folder(str(tmp_path)))
    old, new = add(archive, taken=1), add(archive, taken=2)
    archive.storage.write(f"{new.name}.json", json.dumps({"format": format, "x": 1}).encode())
    for use in (lambda: choose(archive), lambda: keep_last(archive, 1, old)):
        with pytest.raises(CallerError, match=f"{new.name}.json has format {format}, .* 2:"):
            use()


def test_a_manifest_needs_every_field(tmp_path: Path) -> None:
    archive = Archive(Folder(str(tmp_path)))
    row = vars(backup := add(archive))
    for missing in row:
        rest = {name: value for name, value in row.items() if name != missing}
        archive.storage.write(f"{backup.name}.json", json.dumps(rest).encode())
        with pytest.raises(CorruptionError, match="the manifest is invalid"):
            archive.verify(archive.backups()[0])


def test_nothing_is_removed_through_a_link(tmp_path: Path) -> None:
    folder = tmp_path / "backups"
    archive = Archive(Folder(str(folder)))
    old = add(archive)
    (folder / old.name).symlink_to((folder / old.name).rename(tmp_path / "other"))
    (folder / "dangling").symlink_to("nowhere")
    assert keep_last(archive, 1, add(archive, taken=1)) == [old]
    assert len(list((tmp_path / "other").iterdir())) == PARTS + 1


def test_a_power_cut_brings_back_no_manifest_without_its_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive = Archive(Folder(str(tmp_path)))
    backup = add(archive)
    synced: list[tuple[list[str], int]] = []  # a folder's names, and how many parts were left

    def fsync(folder: int) -> None:
        synced.append((os.listdir(folder), len(archive.storage.listing(backup.name).files)))

    monkeypatch.setattr(os, "fsync", fsync)
    archive.remove(backup)
    assert ".complete" not in synced[0][0]
    assert synced[1:] == [([backup.name], PARTS), ([], 0)]


def test_a_full_disk_in_the_cluster_does_not_fail_a_stored_backup() -> None:
    def report_with(code: Code) -> None:
        report(Mock(call=Mock(side_effect=RequestError(code))), Mock(taken=1))

    report_with(Code.NO_SPACE)
    with pytest.raises(RequestError):
        report_with(Code.PERMISSION_DENIED)


@pytest.mark.full
@pytest.mark.parametrize(("code", "parts"), [(errno.ENOSPC, 0), (errno.EDQUOT, 0), (errno.EIO, 1)])
def test_a_failed_backup_frees_a_full_volume(tmp_path: Path, code: int, parts: int) -> None:
    archive = Archive(Watched(str(tmp_path), Mock(side_effect=[None, OSError(code, "failed")])))
    with pytest.raises(OSError, match="failed"):
        add(archive)
    assert archive.backups() == [] and len(list(tmp_path.glob("*/*"))) == parts


@pytest.mark.full
def test_a_manifest_that_is_pruned_after_the_listing_is_left_out(tmp_path: Path) -> None:
    archive = Archive(Folder(str(tmp_path)))
    old, new = add(archive, b"old"), add(archive, b"new", taken=1)
    listing = archive.storage.listing()
    archive.remove(old)
    archive.storage.listing = lambda folder="": (
        Folder(str(tmp_path)).listing(folder) if folder else listing
    )
    assert archive.backups() == [new]


@pytest.mark.full
def test_a_corrupt_file_is_not_blamed_on_the_private_key(tmp_path: Path) -> None:
    identity = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(str(identity))
    keys = AgeKeys([str(identity.to_public())], [str(tmp_path / "key")])
    stored = keys.encrypt(b"secret")
    assert keys.decrypt(stored, "file") == b"secret"
    with pytest.raises(CorruptionError, match="cannot be decrypted"):
        keys.decrypt(stored[:-1], "file")
