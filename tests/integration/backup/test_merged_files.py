"""Merging loses nothing, whatever interrupts it, and whoever reads or merges meanwhile."""

from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from kvnode import pipeline
from kvnode.backup.files import merged_files
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.changes import MERGED, SMALL, last_file, scan
from kvnode.backup.files.merged_files import HOUR_MS, decode_merged, merge, remove_merged
from kvnode.backup.files.storage import Storage, open_storage
from kvnode.backup.pipeline_source import ArchiveSource
from kvnode.backup.restore.lineages import list_recovery_windows
from kvnode.backup.restore.restore_point import choose
from kvnode.base.errors import CorruptionError, DiskError, KvnodeError
from tests.support.files.handmade_archives import (
    TIMELINE,
    Killed,
    MemoryStorage,
    add_changes,
    add_snapshot,
    kill,
)
from tests.support.servers.s3 import s3_bucket

LAST = 9


def filled(storage: Storage | None = None, last: int = LAST) -> Archive:
    """Returns an archive whose hours have the revisions 1 to 3, 4 to 7, and so on."""
    archive = Archive(storage or MemoryStorage())
    for revision in range(1, last + 1):
        add_changes(archive, revision, [revision * HOUR_MS // 4])
    add_snapshot(archive, 1, HOUR_MS // 4)
    return archive


def tidy(archive: Archive) -> None:
    merge(archive.storage, TIMELINE, 2 * HOUR_MS, print)
    remove_merged(archive.storage, TIMELINE)


def spans(archive: Archive, kind: str) -> list[tuple[int, int]]:
    return [(file.first, file.last) for file in scan(archive.storage, TIMELINE, kind)]


def check_reading(archive: Archive) -> None:
    wanted = list(range(2, LAST + 1))
    assert [batch.last for batch in choose(archive).changes()] == wanted
    found = pipeline.history(ArchiveSource(archive), key="k").revisions
    assert [entry.revision for entry in reversed(found)] == wanted
    assert list_recovery_windows(archive)[0].reader.verify(2, LAST)


def test_a_merged_file_has_the_same_bytes_and_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merged_files, "MERGED_BYTES_MAX", 800)
    archive = filled()
    before = dict(archive.storage.files)
    tidy(archive)
    assert spans(archive, MERGED) == [(1, 3), (4, 6)]
    for merged in scan(archive.storage, TIMELINE, MERGED):
        assert merged.size <= 800
        for file, stored in decode_merged(merged, archive.storage.read(merged.name)):
            assert stored == before[file.name]
    check_reading(archive)


@pytest.mark.parametrize(
    ("work", "meanwhile"),
    [
        (tidy, lambda archive: kill()),
        (tidy, tidy),
        pytest.param(check_reading, tidy, marks=pytest.mark.slow(seconds=3)),
    ],
    ids=["killed", "two archivers", "a reader"],
)
def test_an_interruption_at_every_step(work, meanwhile) -> None:
    archive, steps = filled(), []
    before = dict(archive.storage.files)
    archive.storage.before = steps.append
    work(archive)
    for step in range(len(steps)):
        archive.storage.files = dict(before)
        archive.storage.interrupt(step, partial(meanwhile, archive))
        with suppress(Killed):
            work(archive)
        assert len(list(choose(archive).changes())) == LAST - 1
        tidy(archive)
        assert spans(archive, MERGED) == [(1, 3), (4, 7)]
        assert spans(archive, SMALL) == [(8, 8), (9, 9)]


def test_without_the_right_to_delete_nothing_is_done_twice() -> None:
    archive, steps = filled(last=39), []

    def refuse(kind: str) -> None:
        steps.append(kind)
        if kind == "remove":
            raise DiskError("access denied")

    archive.storage.before = refuse
    for writes in 10, 0:
        steps.clear()
        with pytest.raises(DiskError):
            tidy(archive)
        assert steps.count("write") == writes
    assert steps.count("read") == 1
    steps.clear()
    assert list_recovery_windows(archive)[0].last == 39
    assert steps.count("name") == 2 * 10 + 1  # Only one small file is listed.


def test_a_merged_file_that_is_stored_wrongly_is_written_again() -> None:
    archive = filled()
    merge(archive.storage, TIMELINE, 2 * HOUR_MS, print)
    archive.storage.files[next(scan(archive.storage, TIMELINE, MERGED)).name] = b"wrong"
    with pytest.raises(CorruptionError, match="checksum"):
        remove_merged(archive.storage, TIMELINE)
    assert [last for _, last in spans(archive, SMALL)] == [1, 2, 3, 8, 9]
    check_reading(archive)


def test_a_corrupt_small_file_stays_and_the_others_are_merged() -> None:
    archive = filled()
    archive.storage.files[list(scan(archive.storage, TIMELINE, SMALL))[4].name] = b"wrong"
    tidy(archive)
    assert [last for _, last in spans(archive, SMALL)] == [5, 8, 9]


def test_corruption_anywhere_in_a_merged_file_is_found() -> None:
    tidy(archive := filled())
    (period,), (_, merged) = list_recovery_windows(archive), scan(archive.storage, TIMELINE, MERGED)
    data = archive.storage.read(merged.name)
    for at in range(0, len(data), 7):
        for corrupted in data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]:
            archive.storage.files[merged.name] = corrupted
            with pytest.raises(KvnodeError, match=merged.name):
                list(period.reader.read(4, 7))


def test_the_history_refuses_a_unix_time() -> None:
    source = ArchiveSource(filled())
    assert not pipeline.history(source, key="k", since=LAST + 9)  # the cluster may have it
    with pytest.raises(pipeline.PipelineError, match="future revision"):
        pipeline.history(source, key="k", since=1_800_000_000)


def test_a_limit_stops_the_history_at_the_first_match() -> None:
    archive, steps = filled(), []
    archive.storage.before = steps.append
    (found,) = pipeline.history(ArchiveSource(archive), key="k", limit=1).revisions
    assert found.revision == LAST and steps.count("read") == 2  # one is the manifest


@pytest.mark.smoke
def test_merging_in_a_folder(tmp_path: Path) -> None:
    tidy(archive := filled(open_storage(str(tmp_path))))
    check_reading(archive)
    assert len(list(tmp_path.glob("changes/*/*/*"))) == 4


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("locked", [False, True])
def test_merging_in_a_bucket(locked: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.backup.files.storage._PAGE", 3)
    with s3_bucket(monkeypatch, locked):
        archive = filled(open_storage("s3://backups/prod"))
        merge(archive.storage, TIMELINE, 2 * HOUR_MS, print)
        check_reading(archive)
        tidy(archive)
        check_reading(archive)
        assert spans(archive, SMALL) == [(8, 8), (9, 9)]
        assert archive.storage.modified(last_file(archive.storage, TIMELINE).name) > 0
        (snapshot,) = archive.backups()
        assert archive.has_parts(snapshot)
        archive.remove(snapshot)
        assert not archive.has_parts(snapshot)
