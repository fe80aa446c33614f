"""Periods, restores and pruning, on archives that are written by hand."""

from __future__ import annotations

import io
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from kvnode._core.codec.changes import ChangeBuffer
from kvnode.backup.archive import Archive, Backup
from kvnode.backup.changes import ChangeFile, last_file, list_timelines, write_changes
from kvnode.backup.choosing import choose
from kvnode.backup.periods import NotArchivedError, list_periods
from kvnode.backup.pruning import prune
from kvnode.backup.storage import Folder
from kvnode.base.errors import CorruptionError, DecodeError, StoreReplacedError
from kvnode.cli.main import run
from kvnode.client.results import WatchResult
from kvnode.drill import verify_period
from kvnode.proto import kv_pb2, rpc_pb2

TIMELINE = "0001-c"


def response(*revisions: int, value: bytes = b"v", stamped: bool = True) -> bytes:
    """Returns a WatchResponse with an event for each item. Revision N was written in second N."""
    return rpc_pb2.WatchResponse(events=[kv_pb2.Event(kv=kv_pb2.KeyValue(
        key=b"k", value=value, mod_revision=one, lease=one,
        stamp=kv_pb2.Stamp(time_ms=one * 1000) if stamped and one not in revisions[:at] else None))
        for at, one in enumerate(revisions)],
    ).SerializeToString()


def add_file(
    archive: Archive, first: int, last: int, timeline: str = TIMELINE, value: bytes = b"v"
) -> ChangeFile:
    file = ChangeFile(timeline, f"2027-01-05T{first // 10:02}", first, last, first * 1000,
                      last * 1000, 0)
    return write_changes(archive, file, response(*range(first, last + 1), value=value), {})


def add_snapshot(
    archive: Archive, revision: int, timeline: str = TIMELINE, taken: int = 0
) -> Backup:
    return archive.add(io.BytesIO(b"x"), Backup(
        taken or revision, timeline[-1:] or "c", revision, 1, 0, 1, "3.7.0", timeline=timeline))


def revisions(archive: Archive, **wanted: int) -> list[int]:
    """Returns the snapshot's revision, and those of the changes that a restore would import."""
    point = choose(archive, **wanted)       # type: ignore[arg-type]
    archive.verify(point.snapshot)
    return [point.snapshot.revision,
            *(event.kv.mod_revision for one in point.changes() for event in one.events())]


def check_every_listed_time(archive: Archive) -> None:
    for period in list_periods(archive):
        for time_ms in {*range(period.start_ms, period.end_ms, 4500), period.end_ms}:
            found = revisions(archive, time_ms=time_ms)
            assert found == list(range(found[0], time_ms // 1000 + 1))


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
    with pytest.raises(DecodeError):
        events.add(response(8)[:-1], False, 0)


@pytest.mark.parametrize("stamped", [True, False])
def test_fragments_change_neither_a_file_nor_a_fingerprint(stamped: bool) -> None:
    whole, split = ChangeBuffer(5, True), ChangeBuffer(5, True)
    whole.add(response(5, 5, 5, 5, stamped=stamped), False, 5000)
    for fragment in True, False:
        split.add(response(5, 5, stamped=stamped), fragment, 5000)
    assert (split.closing, split.stamped) == (whole.closing, stamped)
    assert split.take()[0] == whole.take()[0] == response(5, 5, 5, 5)


def test_times_of_arrival_never_go_back() -> None:
    events = ChangeBuffer(5, keep_first=True)
    events.add(response(5, stamped=False), False, 900)
    events.add(response(6, stamped=False), False, 800)
    stored = rpc_pb2.WatchResponse.FromString(events.take()[0]).events
    assert [event.kv.stamp.time_ms for event in stored] == [900, 900]


def test_the_public_fingerprint_says_nothing_about_a_value() -> None:
    one, other = ChangeBuffer(5, True), ChangeBuffer(5, True)
    one.add(response(5, value=b"yes"), False, 0)
    other.add(response(5, value=b"no"), False, 0)
    assert one.opening and other.opening
    assert one.opening[0] != other.opening[0] and one.opening[1] == other.opening[1]


def test_files_overlap_and_the_snapshot_is_newer_than_the_first_ones(archive: Archive) -> None:
    for span in (1, 3), (4, 9), (10, 16), (2, 7), (8, 12), (13, 13), (14, 25), (17, 18):
        add_file(archive, *span)
    add_snapshot(archive, 8)
    (period,) = list_periods(archive)
    assert (period.first, period.last, period.end_ms) == (8, 25, 25_000)
    for revision in range(8, 26):
        assert revisions(archive, revision=revision) == list(range(8, revision + 1))
    check_every_listed_time(archive)
    for time_ms, why in (7999, "it begins at"), (25_001, "it ends at"):
        with pytest.raises(NotArchivedError, match=why):
            choose(archive, time_ms=time_ms)


def test_files_of_two_clusters_are_not_mixed(archive: Archive) -> None:
    add_snapshot(archive, 1)
    add_file(archive, 1, 5)
    add_file(archive, 3, 8, value=b"other")
    with pytest.raises(CorruptionError, match="disagree about revision 5"):
        revisions(archive)


def test_a_missing_or_damaged_file_is_never_skipped(archive: Archive, tmp_path: Path) -> None:
    add_snapshot(archive, 1)
    files = [add_file(archive, first, first + 2) for first in (1, 4, 7)]
    path, (period,) = tmp_path / files[1].name, list_periods(archive)
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(CorruptionError, match="checksum"):
        verify_period(period)
    path.unlink()
    with pytest.raises(NotArchivedError, match="revision 4 has just been removed"):
        verify_period(period)
    for check in (lambda: choose(archive)), (lambda: verify_period(list_periods(archive)[0])):
        with pytest.raises(CorruptionError,
                           match="revisions 4 to 6 of timeline 0001-c are missing"):
            check()
    with pytest.raises(NotArchivedError):
        choose(archive, revision=8)
    assert revisions(archive, revision=3) == [1, 2, 3]


def test_a_snapshot_does_not_hide_the_changes_after_it(archive: Archive, tmp_path: Path) -> None:
    """The archiver's clock is ahead of the cluster's. Then the snapshot's own file gets lost."""
    add_snapshot(archive, 1)
    snapshot = add_snapshot(archive, 4, taken=100)
    files = [add_file(archive, first, first + 2) for first in (1, 4, 7)]
    assert revisions(archive) == list(range(4, 10))
    for file in files[:2]:
        (tmp_path / file.name).unlink()
    with pytest.raises(CorruptionError, match=f"continue backup {snapshot.name} are missing"):
        choose(archive)
    assert run(["backup", "verify", "--archive", str(tmp_path)]) == 1
    assert choose(archive, snapshot.name).revision == 4


def test_a_named_snapshot_is_not_restored_for_an_earlier_time(archive: Archive) -> None:
    """The download began in second 5, and the snapshot has the revision of second 7."""
    add_snapshot(archive, 1)
    name = add_snapshot(archive, 7, taken=5).name
    for first in 1, 4, 7:
        add_file(archive, first, first + 2)
    assert revisions(archive, time_ms=6500) == list(range(1, 7))
    assert choose(archive, name, time_ms=7500).revision == 7
    with pytest.raises(NotArchivedError, match="is later than"):
        choose(archive, name, time_ms=6500)


def add_minutes(archive: Archive, *files: tuple[int, ...]) -> None:
    """Adds files, each given as its hour in 1970 and the minutes of its revisions."""
    add_snapshot(archive, last := 1)
    write_changes(archive, ChangeFile(TIMELINE, "1970-01-01T00", 1, 1, 0, 0, 0), b"", {})
    for hour, *minutes in files:
        events = [kv_pb2.Event(kv={"mod_revision": at, "stamp": {"time_ms": minute * 60_000}})
                  for at, minute in enumerate(minutes, last + 1)]
        file = ChangeFile(TIMELINE, f"1970-01-01T{hour:02}", last + 1, last := last + len(events),
                          minutes[0] * 60_000, minutes[-1] * 60_000, 0)
        write_changes(archive, file, rpc_pb2.WatchResponse(events=events).SerializeToString(), {})


@pytest.mark.parametrize("files", [
    [(0, 10), (0, 30), (0, 50), (0, 20), (0, 55)], [(0, 10), (0, 30), (0, 50, 20), (0, 55)],
    [(0, 10, 30, 50, 20, 55)]])
def test_a_time_that_occurred_twice_is_refused(
    archive: Archive, files: list[tuple[int, ...]]
) -> None:
    """The leader's clock was set back from minute 50 to 20."""
    add_minutes(archive, *files)
    for minute, revision in (15, 2), (52, 5), (55, 6):
        assert choose(archive, time_ms=minute * 60_000).revision == revision
    with pytest.raises(NotArchivedError, match="clock was set back"):
        choose(archive, time_ms=35 * 60_000)


def test_a_clock_that_was_far_ahead_spoils_only_its_hour(
    archive: Archive, capfd: pytest.CaptureFixture[str]
) -> None:
    add_minutes(archive, (0, 10), (1, 10**6), (1, 70), (1, 80), (2, 140))
    assert choose(archive, time_ms=130 * 60_000).revision == 5
    for minute, why in (75, "clock was set back"), (141, "it ends at"):
        with pytest.raises(NotArchivedError, match=why):
            choose(archive, time_ms=minute * 60_000)
    assert run(["backup", "list", "--archive", archive.storage.place]) == 0
    assert re.search("twice .*T01:10.* to .*T02:00", capfd.readouterr().out)


def test_a_newer_timeline_without_a_snapshot_is_not_passed_over(archive: Archive) -> None:
    add_snapshot(archive, 1)
    add_file(archive, 1, 1)
    add_file(archive, 2, 3)
    add_file(archive, 8, 9, "0002-c")
    with pytest.raises(CorruptionError, match=r"0002-c .* no intact snapshot.* name 0001-c"):
        choose(archive)
    assert choose(archive, TIMELINE).revision == 3


@pytest.mark.parametrize("timeline", [TIMELINE, "0002-c"])
def test_verify_finds_a_timeline_whose_only_manifest_is_gone(
    archive: Archive, capfd: pytest.CaptureFixture[str], timeline: str
) -> None:
    verify = ["backup", "verify", "--archive", archive.storage.place]
    snapshots = {}
    for name, revision in (TIMELINE, 1), ("0002-c", 8):
        snapshots[name] = add_snapshot(archive, revision, name)
        add_file(archive, revision, revision + 1, name)
    assert run(verify) == 0
    archive.storage.remove([f"{snapshots.pop(timeline).name}.json"])
    assert run(verify) == 1
    assert f"{timeline}: its changes can't be restored" in capfd.readouterr().err
    (other,) = snapshots
    assert run([*verify, other]) == 0
    list(prune(archive, other, 1000, 60_000))       # It expires, but its files stay for a while.
    assert last_file(archive.storage, timeline) and run(verify) == 0


def test_two_clusters_at_once_need_a_name(archive: Archive) -> None:
    for timeline in TIMELINE, "0002-d":
        add_snapshot(archive, 1, timeline)
        add_file(archive, 1, 1, timeline)
        add_file(archive, 2, 5, timeline)
    for wanted in {}, {"revision": 3}, {"time_ms": 3000}:
        with pytest.raises(NotArchivedError, match="several"):
            revisions(archive, **wanted)
    assert choose(archive, "0002-d", time_ms=3000).snapshot.cluster == "d"


class Interleaved(Folder):
    """Calls `between` before each change."""

    def __init__(self, path: str, between: Callable[[], object]) -> None:
        super().__init__(path)
        self.between = between

    def write(self, name: str, data: bytes) -> None:
        self.between()
        super().write(name, data)

    def remove(self, names: object) -> None:
        for name in list(names):    # type: ignore[call-overload]
            self.between()
            super().remove([name])


def test_every_listed_time_restores_during_and_after_pruning(archive: Archive) -> None:
    current = "0002-c"
    plain = add_snapshot(archive, 1, "")
    for timeline, firsts, snapshots in (TIMELINE, (1, 5), (2,)), (current, range(11, 50, 6),
                                                                  (12, 20, 28, 45)):
        for first in firsts:
            add_file(archive, first, first + (3 if timeline == TIMELINE else 5), timeline)
        for revision in snapshots:
            add_snapshot(archive, revision, timeline)
    pruner = Archive(Interleaved(archive.storage.place, lambda: check_every_listed_time(archive)))
    begun = choose(archive, revision=19)
    assert list(prune(pruner, current, 20_000, 52_000)) == []
    (period,) = list_periods(archive)
    assert (period.first, period.last) == (28, 52) and period.start_ms <= 32_000
    assert [one.last for one in begun.changes()] == [16, 19]        # a restore that had begun
    assert len(list(prune(pruner, current, 10_000, 62_000))) == 5
    assert [one.revision for one in archive.backups()] == [plain.revision, 28, 45]
    with pytest.raises(NotArchivedError, match="has just been removed"):
        list(begun.changes())
    for now_ms in 10**6, 10**7:     # the current timeline always stays
        list(prune(pruner, current, 10_000, now_ms))
    assert list_timelines(archive.storage) == [current]
    assert revisions(archive) == list(range(45, 53))
    assert archive.keep(1, add_snapshot(archive, 60, "")) == [plain]


def test_the_snapshots_of_an_idle_cluster_are_pruned(archive: Archive) -> None:
    tail = add_file(archive, 1, 1)
    for taken in 10, 20, 30:
        add_snapshot(archive, 1, taken=taken)
    for now_ms in 30_000, 35_000:
        list(prune(archive, TIMELINE, 5000, now_ms))
    assert [one.taken for one in archive.backups()] == [20, 30]
    assert last_file(archive.storage, TIMELINE) == tail
