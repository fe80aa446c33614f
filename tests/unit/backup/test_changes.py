"""The event buffer, and corruption in handmade backup archives."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from kvnode._core.codec.changes import ChangeBuffer
from kvnode.backup.clocks import ClockReadings
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.change_reader import ChangeReader, NotArchivedError
from kvnode.backup.files.changes import ChangeFile, list_timelines, write_changes
from kvnode.backup.files.merged_files import encode_merged
from kvnode.backup.files.records import Origin, SyncPoint, write_record
from kvnode.backup.files.storage import Folder
from kvnode.backup.fingerprints import Fingerprints, NoEvidenceError, recent_sync_points
from kvnode.backup.restore.lineages import Lineage, list_recovery_windows
from kvnode.backup.restore.restore_point import _newest, choose, only_lineage
from kvnode.backup.retention import expire
from kvnode.backup.timeline_choice import TimelineChooser
from kvnode.base.errors import CorruptionError, DecodeError, StoreReplacedError, UnavailableError
from kvnode.base.limits import CLOCK_STEP_MS_MAX
from kvnode.cli.main import run
from kvnode.client.results import WatchResult
from kvnode.proto import kv_pb2, rpc_pb2
from tests.support.crc_collisions import SAME_CRC_VALUES
from tests.support.files.handmade_archives import (
    TIMELINE,
    MemoryStorage,
    add_changes,
    add_snapshot,
    events_at,
)
from tests.unit.backup.simulated_clusters import ClearKeys


def response(*revisions: int, value: bytes = b"v", stamped: bool = True) -> bytes:
    """Returns a WatchResponse with an event for each item. Revision N was written in second N."""
    return rpc_pb2.WatchResponse(
        events=[
            kv_pb2.Event(
                kv=kv_pb2.KeyValue(
                    key=b"k",
                    value=value,
                    mod_revision=revision,
                    lease=revision,
                    stamp=kv_pb2.Stamp(time_ms=revision * 1000)
                    if stamped and revision not in revisions[:at]
                    else None,
                )
            )
            for at, revision in enumerate(revisions)
        ],
    ).SerializeToString()


def add_file(
    archive: Archive, first: int, last: int, timeline: str = TIMELINE, value: bytes = b"v"
) -> ChangeFile:
    return add_changes(archive, first, range(first * 1000, last * 1000 + 1, 1000), timeline, value)


def revisions(archive: Archive, **wanted: int) -> list[int]:
    """Returns the snapshot's revision, and those of the changes that a restore would import."""
    point = choose(archive, **wanted)  # type: ignore[arg-type]
    archive.verify(point.snapshot)
    return [
        point.snapshot.revision,
        *(event.kv.mod_revision for batch in point.changes() for event in batch.events()),
    ]


@pytest.fixture
def archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Archive:
    monkeypatch.setattr("os.fsync", lambda fd: None)
    return Archive(Folder(str(tmp_path)))


def test_only_whole_revisions_are_taken() -> None:
    events = ChangeBuffer(5, keep_first=False)
    events.add(response(5, 6, 7, 7), True, 0)
    data, *rest = events.take()
    assert (WatchResult.decode(data), rest) == (WatchResult.decode(response(6)), [6000, 6000, {6}])
    events.add(response(7), True, 0)
    events.pass_first()
    assert (events.last, events.size) == (6, 0)
    events.add(response(7), False, 0)
    assert events.take() == (response(7, 7, 7, 7), 7000, 7000, {7}) and events.last == 7
    with pytest.raises(StoreReplacedError, match="revision 9 follows 7"):
        events.add(response(9), False, 0)
    with pytest.raises(DecodeError, match="an event is malformed"):
        events.add(response(8)[:-1], False, 0)


@pytest.mark.parametrize("stamped", [True, False])
def test_fragments_change_neither_a_file_nor_a_fingerprint(stamped: bool) -> None:
    whole, split = ChangeBuffer(5, True), ChangeBuffer(5, True)
    whole.add(response(5, 5, 5, 5, stamped=stamped), False, 5000)
    for fragment in True, False:
        split.add(response(5, 5, stamped=stamped), fragment, 5000)
    assert (split.closing, split.stamped) == (whole.closing, stamped)
    assert split.take()[0] == whole.take()[0] == response(5, 5, 5, 5)


@pytest.mark.parametrize("time_ms", [800, 10**9])
def test_the_clock_does_not_jump_inside_a_file(time_ms: int) -> None:
    events = ChangeBuffer(5, keep_first=True)
    events.add(response(5, stamped=False), False, 900)
    with pytest.raises(UnavailableError, match="jumps at revision 6"):
        events.add(response(6, stamped=False), False, time_ms)
    stored = rpc_pb2.WatchResponse.FromString(events.take()[0]).events
    assert [event.kv.stamp.time_ms for event in stored] == [900] and events.last == 5


def test_the_public_fingerprint_says_nothing_about_a_value() -> None:
    first, other = ChangeBuffer(5, True), ChangeBuffer(5, True)
    first.add(response(5, value=b"yes"), False, 0)
    other.add(response(5, value=b"no"), False, 0)
    assert first.opening and other.opening
    assert first.opening[0] != other.opening[0] and first.opening[1] == other.opening[1]


@pytest.mark.parametrize("last", [5, 9])
def test_files_of_two_clusters_are_not_mixed(archive: Archive, last: int) -> None:
    add_snapshot(archive, 1, 1000)
    add_file(archive, 1, last)
    add_file(archive, 3, 8, value=b"other")
    with pytest.raises(CorruptionError, match=f"disagree about the revisions 3 to {min(last, 8)}"):
        revisions(archive)


@pytest.mark.parametrize("first", [1, 3], ids=["the same revisions", "an overlap"])
def test_equal_crcs_do_not_make_files_equal(archive: Archive, first: int) -> None:
    value, other_value = SAME_CRC_VALUES
    add_snapshot(archive, 1, 1000)
    add_file(archive, 1, 5, value=value)
    add_file(archive, first, 5, value=other_value)
    with pytest.raises(CorruptionError, match=f"disagree about the revisions {first} to 5"):
        revisions(archive)


@pytest.mark.parametrize("stamped", [True, False])
@pytest.mark.parametrize("value", [b"v", b"other"])
def test_a_sync_point_is_checked_inside_another_archivers_file(
    archive: Archive, value: bytes, stamped: bool
) -> None:
    events = ChangeBuffer(3, True, ignore_stamps=not stamped)
    events.add(events_at(3, [3000], value), False, 0)
    snapshot = add_snapshot(archive, 2, 2000)
    write_record(archive.storage, SyncPoint(snapshot.name, 3, events.closing[0]))
    add_file(archive, 1, 5)
    assert run(["backup", "verify", "--archive", archive.storage.location]) == (value != b"v")
    if value != b"v":
        with pytest.raises(CorruptionError, match="don't continue this backup"):
            choose(archive).download(archive, "")


def test_a_copys_snapshot_from_release_0_1_is_not_continued(archive: Archive) -> None:
    add_file(archive, 1, 5)
    add_file(archive, 3, 3, value=b"of the copy")
    add_snapshot(archive, 3, 3000)
    with pytest.raises(CorruptionError, match="disagree"):
        choose(archive).download(archive, "")


def test_a_missing_or_corrupt_file_is_never_skipped(archive: Archive, tmp_path: Path) -> None:
    add_snapshot(archive, 1, 1000)
    files = [add_file(archive, first, first + 2) for first in (1, 4, 7)]
    path, (period,) = tmp_path / files[1].name, list_recovery_windows(archive)
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(CorruptionError, match="checksum"):
        period.reader.verify(2, 9)
    path.unlink()
    with pytest.raises(NotArchivedError, match="revision 4 has just been removed"):
        period.reader.verify(2, 9)
    assert run(["backup", "verify", "--archive", str(tmp_path)]) == 1


@pytest.mark.parametrize("timeline", [TIMELINE, "0002-c"])
def test_verify_finds_a_timeline_whose_only_manifest_is_gone(
    archive: Archive, capfd: pytest.CaptureFixture[str], timeline: str
) -> None:
    verify = ["backup", "verify", "--archive", archive.storage.location]
    snapshots = {}
    for name, revision in (TIMELINE, 1), ("0002-c", 8):
        snapshots[name] = add_snapshot(archive, revision, revision * 1000, name)
        add_file(archive, revision, revision + 1, name)
    assert run(verify) == 0
    archive.remove(snapshots.pop(timeline))
    assert run(verify) == 1
    assert f"{timeline}: its changes can't be restored" in capfd.readouterr().err
    (other,) = snapshots
    assert run([*verify, other]) == 0
    list(expire(archive, 1000, ClockReadings(60_000, 60_000)))
    assert run(verify) == (0 if timeline == TIMELINE else 1)  # The newest never expires.


def test_prune_needs_no_space(
    archive: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for revision in 1, 2, 3:
        add_file(archive, revision, revision)
        add_snapshot(archive, revision, revision * 1000)
    archive.storage.write(f"changes/{TIMELINE}/merged/.{2:019}-killed.part", b"")
    monkeypatch.setattr(Folder, "write", Mock(side_effect=OSError("No space left")))
    for flags, left in ([], 4), (["--keep=1d", "--dry-run"], 4), (["--keep=1d"], 1):
        assert run(["backup", "prune", f"--archive={tmp_path}", *flags]) == 0
        assert len(list(tmp_path.glob("changes/*/*/*"))) == left
    assert revisions(archive) == [3]


@pytest.mark.parametrize("folder", ["changes", f"changes/{TIMELINE}/small"])
def test_a_folder_may_be_a_link_to_another_volume(
    archive: Archive, tmp_path: Path, folder: str
) -> None:
    add_snapshot(archive, 1, 1000)
    small = add_file(archive, 1, 2)
    merged, stored = encode_merged([(small, archive.storage.read(small.name))])
    archive.storage.write(merged.name, stored)
    add_file(archive, 3, 3)
    (tmp_path / folder).symlink_to((tmp_path / folder).rename(tmp_path / "moved"))
    assert revisions(archive) == [1, 2, 3]
    assert list_timelines(archive.storage) == [TIMELINE]


def test_a_reconnection_lists_only_new_files() -> None:
    archive, steps = Archive(MemoryStorage()), []
    *_, own, newest = (add_file(archive, revision, revision) for revision in range(1, 50))
    chooser = TimelineChooser(archive)
    chooser.remember(Origin("L1-c", TIMELINE, "c"), own.last, Fingerprints(0, 0))
    identify = AsyncMock(return_value=Mock(store_id=0xC, revision=60))
    archive.storage.before = steps.append
    assert asyncio.run(chooser.choose(identify, Mock(), lambda _: [])).tail.name == newest.name
    assert steps.count("name") <= 4
    archive.storage.remove([own.name, newest.name])
    assert asyncio.run(chooser.choose(identify, Mock(), lambda _: [])).tail.last == own.last - 1


@pytest.mark.full
@pytest.mark.parametrize("method", ["read", "read_backward"])
@pytest.mark.parametrize("lost", [1, 2, 3])
def test_a_read_fails_if_a_file_is_pruned_meanwhile(
    archive: Archive, method: str, lost: int
) -> None:
    add_snapshot(archive, 1, 1000)
    files = {revision: add_file(archive, revision, revision) for revision in (1, 2, 3)}
    (window,) = list_recovery_windows(archive)
    read = getattr(window.reader, method)
    assert len(list(read(1, 3))) == 3
    archive.storage.remove([files[lost].name])
    with pytest.raises(NotArchivedError, match=f"revision {lost} has just been removed"):
        list(read(1, 3))


@pytest.mark.full
def test_a_listed_file_that_is_not_found_is_an_error(archive: Archive) -> None:
    reader = ChangeReader(archive, TIMELINE, [add_file(archive, 1, 1)])
    list(reader.read(1, 1))
    archive.storage.read = Mock(side_effect=[FileNotFoundError] * 2)
    with pytest.raises(FileNotFoundError):
        list(reader.read(1, 1))


@pytest.mark.full
@pytest.mark.parametrize("data", [b"", response(2)], ids=["empty", "only events"])
def test_a_file_needs_its_head(archive: Archive, data: bytes) -> None:
    add_snapshot(archive, 1, 1000)
    file = add_file(archive, 1, 2)
    assert revisions(archive) == [1, 2]
    archive.storage.remove([file.name])
    archive.files.write(file.label(), data)
    with pytest.raises(CorruptionError, match="does not begin with its format"):
        revisions(archive)


@pytest.mark.full
def test_a_sync_point_is_checked_without_the_private_key() -> None:
    archive = Archive(MemoryStorage(), ClearKeys(decrypts=False))
    reader = ChangeReader(archive, TIMELINE, [add_file(archive, 1, 5)])
    inside, at_the_end = add_snapshot(archive, 4, 4000), add_snapshot(archive, 5, 5000)
    for snapshot in inside, at_the_end:
        write_record(archive.storage, SyncPoint(snapshot.name, snapshot.revision, fingerprint=7))
    reader.check_snapshot(inside)  # The file's name has only the fingerprint of its end.
    with pytest.raises(CorruptionError, match="don't continue this backup"):
        reader.check_snapshot(at_the_end)


@pytest.mark.full
def test_a_revision_without_events_does_not_continue_a_timeline(archive: Archive) -> None:
    tail = add_file(archive, 1, 5)._replace(fingerprint=7)
    chooser = TimelineChooser(archive)
    chooser.compare(tail, Fingerprints(7, 8), has_stamps=True)
    with pytest.raises(NoEvidenceError, match="revision 5 can't be compared"):
        chooser.compare(tail, Fingerprints(), has_stamps=True)


@pytest.mark.full
def test_a_verification_without_the_private_key_says_so() -> None:
    for decrypts in False, True:
        archive = Archive(MemoryStorage(), ClearKeys(decrypts))
        assert ChangeReader(archive, TIMELINE, [add_file(archive, 1, 5)]).verify(1, 5) == decrypts


@pytest.mark.full
def test_nothing_is_chosen_without_an_intact_backup() -> None:
    with pytest.raises(NotArchivedError, match="no intact backup"):
        only_lineage([])
    with pytest.raises(CorruptionError, match="L1-c has no intact manifest"):
        _newest(Lineage("L1-c"))


@pytest.mark.full
@pytest.mark.parametrize(("stamped", "compared"), [(False, {1, 2}), (True, {2})])
def test_only_files_of_etcd_are_compared_without_their_times(
    archive: Archive, stamped: bool, compared: set[int]
) -> None:
    """After a rollback to etcd, the archive ends with files of kvnode."""
    events = ChangeBuffer(1, keep_first=True)
    events.add(response(1, 2, stamped=stamped), False, 1000)
    data, start_ms, end_ms, _ = events.take()
    file = ChangeFile(TIMELINE, 1, 2, start_ms, end_ms, events.closing[0])
    tail = write_changes(archive, file, data, {})
    assert {point.revision for point in recent_sync_points(archive, tail)} == compared


@pytest.mark.full
@pytest.mark.parametrize(
    ("first", "start_ms", "steps_back"), [(6, 999, True), (6, 1000, False), (5, 999, False)]
)
def test_only_a_file_without_an_overlap_shows_that_the_clock_was_set_back(
    first: int, start_ms: int, steps_back: bool
) -> None:
    before = ChangeFile(TIMELINE, 1, 5, start_ms=0, end_ms=1000 + CLOCK_STEP_MS_MAX, fingerprint=0)
    file = before._replace(first=first, last=9, start_ms=start_ms)
    assert file.steps_back_from(before) == steps_back
