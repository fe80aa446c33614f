"""A backup archive on mocks of S3, Google Cloud Storage and Azure Blob Storage."""

import io
import json
import random
from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise
from types import SimpleNamespace

import pytest

from kvnode.backup import retention
from kvnode.backup.clocks import ClockReadings
from kvnode.backup.files import storage
from kvnode.backup.files.archive import Archive, Backup, PlainTextError
from kvnode.backup.files.changes import list_files
from kvnode.backup.files.merged_files import HOUR_MS, merge
from kvnode.backup.files.records import Origin, SyncPoint, write_record
from kvnode.backup.files.storage import open_storage
from kvnode.backup.restore.lineages import Lineages
from kvnode.backup.restore.restore_point import choose
from kvnode.base.errors import DiskError
from kvnode.cli.main import run
from tests.support.files.handmade_archives import TIMELINE, add_changes, add_snapshot
from tests.support.servers.object_store import (
    VENDORS,
    ObjectStore,
    Response,
    batch_response,
    error,
    object_store,
)
from tests.unit.backup.simulated_clusters import ClearKeys, Simulation, etcd_with, put

pytestmark = pytest.mark.full

DAY_MS = 24 * HOUR_MS
with_cold_storage = pytest.mark.parametrize("store", ["s3", "az"], indirect=True)


@pytest.fixture(params=VENDORS)
def store(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[ObjectStore]:
    with object_store(request.param, monkeypatch) as store:
        yield store


@pytest.fixture
def archive(store: ObjectStore) -> Archive:
    return Archive(open_storage(store.url))


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Replaces the clock of the requests with one that only their pauses advance."""
    pauses: list[float] = []
    clock = SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses))
    monkeypatch.setattr(storage, "time", clock)
    monkeypatch.setattr(storage, "_SILENT_RETRIES", 0)
    return pauses


def take(archive: Archive, revision: int, day: int, lineage: str = "L1-c") -> Backup:
    """Adds a snapshot backup with its records."""
    backup = add_snapshot(archive, revision, day * DAY_MS, timeline="")
    write_record(archive.storage, Origin(lineage, backup.name, "c"))
    write_record(archive.storage, SyncPoint(backup.name, revision, 0))
    return backup


def files_of(store: ObjectStore, backup: Backup) -> set[str]:
    return {name for name in store.files if backup.name in name}


# --- cold storage ---------------------------------------------------------------------------------


@with_cold_storage
@pytest.mark.parametrize("revision", [5, 6], ids=["idle", "changed"])
def test_an_old_manifest_in_cold_storage_is_in_nobodys_way(
    store: ObjectStore, archive: Archive, revision: int
) -> None:
    old = take(archive, 5, day=1)
    store.cold = files_of(store, old)
    middle, new = take(archive, revision, day=2), take(archive, revision, day=3)
    point = choose(archive)
    assert point.snapshot == new and not point.warnings
    assert retention.keep_last(archive, 1, new) == [middle]
    assert files_of(store, old) == store.cold
    store.cold.clear()
    assert archive.backups() == [old, new] and old.number < middle.number
    assert retention.keep_last(archive, 1, new) == [old]


@with_cold_storage
@pytest.mark.parametrize("suffix", [".json", ".zst"], ids=["manifest", "parts"])
def test_what_is_in_cold_storage_is_listed_as_such(
    store: ObjectStore, archive: Archive, suffix: str, capsys: pytest.CaptureFixture[str]
) -> None:
    old, new = take(archive, 5, day=1), take(archive, 6, day=2)
    store.cold = {name for name in files_of(store, old) if name.endswith(suffix)}
    place = f"--archive={store.url}"
    assert run(["backup", "list", place, "-w", "json"]) == 0
    rows = [row for row in json.loads(capsys.readouterr().out) if row["type"] == "backup"]
    assert {row["name"]: row["archived"] for row in rows} == {old.name: True, new.name: False}
    assert run(["backup", "list", place]) == 0
    (line,) = [line for line in capsys.readouterr().out.splitlines() if "archived" in line]
    assert line.startswith(old.name)
    assert run(["backup", "verify", place, new.name]) == 0
    assert run(["backup", "verify", place]) == 1
    out, err = capsys.readouterr()
    assert out.count(f"{new.name}: intact") == 2
    assert "cold storage" in err and "corrupt" not in err
    assert run(["backup", "restore", place, old.name]) == 1
    assert "cold storage" in capsys.readouterr().err


@with_cold_storage
def test_a_backup_in_cold_storage_may_be_the_newest(store: ObjectStore, archive: Archive) -> None:
    old, new = take(archive, 5, day=2), take(archive, 6, day=1)  # The clock was set back.
    store.cold = {new.manifest_path}
    with pytest.raises(DiskError, match=f"{new.name}.*cold storage.*give {old.name}"):
        choose(archive)
    assert choose(archive, old.name).snapshot == old
    assert Lineages(archive).stored[0].last == 6, "the revision bump must exceed it"


@with_cold_storage
def test_two_backups_of_one_second(store: ObjectStore, archive: Archive) -> None:
    store.cold = {take(archive, 5, day=1).manifest_path}
    new = take(archive, 5, day=1)
    assert choose(archive).snapshot == new


@with_cold_storage
def test_a_retired_lineage_keeps_what_is_in_cold_storage(
    store: ObjectStore, archive: Archive
) -> None:
    cold, warm = take(archive, 5, day=1), take(archive, 6, day=2)
    new = take(archive, 2, day=3, lineage="L2-c")
    (retirement,) = Lineages(archive).retire("L1-c").retirements
    store.written[retirement.path] = 0
    store.cold = files_of(store, cold)
    assert retention.keep_last(archive, 1, new) == [warm]
    assert files_of(store, cold) == store.cold


@with_cold_storage
def test_a_timeline_goes_on_after_its_start_is_in_cold_storage(
    store: ObjectStore, archive: Archive
) -> None:
    """The cluster was idle for a day, so the second snapshot's revision is in a cold file too."""
    add_changes(archive, 1, [DAY_MS])
    add_changes(archive, 2, [DAY_MS])
    old = add_snapshot(archive, 1, DAY_MS)
    store.cold = set(store.files)
    new = add_snapshot(archive, 2, 2 * DAY_MS)
    for revision in 3, 4:
        add_changes(archive, revision, [3 * DAY_MS])
    merge(archive.storage, TIMELINE, 4 * DAY_MS, pytest.fail)
    assert list_files(archive.storage, TIMELINE)[-1].is_merged
    point = choose(archive)
    point.window.reader.check_snapshot(new)
    assert point.snapshot == new and [changes.last for changes in point.changes()] == [3, 4]
    assert not [*retention.prune(archive, 1, ClockReadings(9 * DAY_MS, 9 * DAY_MS))]
    assert files_of(store, old) <= store.cold <= store.files.keys()


@with_cold_storage
def test_cold_storage_does_not_hide_the_encryption(store: ObjectStore, archive: Archive) -> None:
    take(Archive(archive.storage, ClearKeys(decrypts=False)), 5, day=1)
    store.cold = set(store.files)
    with pytest.raises(PlainTextError):
        archive.refuse_plain_text()


@with_cold_storage
def test_an_interrupted_backup_in_cold_storage_is_not_reused(
    store: ObjectStore, archive: Archive
) -> None:
    del store.files[take(archive, 5, day=1).manifest_path]
    store.cold = set(store.files)
    assert archive.verify(take(archive, 5, day=2))


# --- rights ---------------------------------------------------------------------------------------


def test_an_archiver_that_may_not_delete_goes_on_after_a_restart(
    store: ObjectStore, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.may_delete = False
    simulation, cluster = Simulation(monkeypatch, random.Random(0)), etcd_with(b"1")
    with closing(simulation.loop):
        for _ in range(2):
            running = simulation.start(archive, cluster, keep=0)
            simulation.run(5)
            put(cluster, b"2")
            simulation.run(5)
            simulation.stop(running)
            assert choose(archive).revision == cluster.revision


@pytest.mark.parametrize("store", ["gs"], indirect=True)
def test_a_refused_write_succeeds_only_if_its_data_is_there(
    store: ObjectStore, archive: Archive
) -> None:
    store.may_delete = False
    for _ in range(2):  # as after a lost response
        archive.storage.write("file", b"data")
    for data in b"date", b"":
        with pytest.raises(DiskError, match=r"cannot write file.*AccessDenied"):
            archive.storage.write("file", data)
    store.intercept = lambda operation: error(403, "AccessDenied") if operation == "write" else None
    with pytest.raises(DiskError, match=r"cannot write new.*AccessDenied"):
        archive.storage.write("new", b"")


# --- removals -------------------------------------------------------------------------------------


def test_a_missing_file_does_not_end_a_removal(store: ObjectStore, archive: Archive) -> None:
    names = [f"file{number}" for number in range(40)]
    for name in names[1:]:
        store.put(name, b"")
    archive.storage.remove(iter(names))
    assert not store.files


def test_a_refused_removal_is_an_error(store: ObjectStore, archive: Archive) -> None:
    store.put("file", b"")
    store.may_delete = False
    with pytest.raises(DiskError, match="cannot remove"):
        archive.storage.remove(["file"])


def test_a_missing_bucket_is_no_missing_file(store: ObjectStore) -> None:
    with pytest.raises(DiskError, match=r"NoSuchBucket|ContainerNotFound"):
        open_storage(f"{store.vendor}://other").read("file")


# --- throttling -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("store", "operation", "response"),
    [
        *(("s3", name, error(503, "SlowDown")) for name in ("write", "read", "list", "remove")),
        *(("s3", name, error(200, "SlowDown")) for name in ("write", "copy", "remove")),
        ("s3", "copy", error(200, "InternalError")),
        ("gs", "write", error(429, "SlowDown")),
        ("gs", "remove", error(503, "SlowDown")),
        ("az", "write", error(503, "ServerBusy")),
        ("az", "remove", batch_response([503])),
    ],
    indirect=["store"],
    ids=lambda value: str(getattr(value, "status", value)),
)
def test_a_throttled_request_is_repeated_for_a_minute(
    pauses: list[float], store: ObjectStore, archive: Archive, operation: str, response: Response
) -> None:
    bucket = archive.storage
    store.intercept = lambda name: response if name == operation and sum(pauses) < 60 else None
    bucket.write("a", b"data")
    bucket.copy("a", "b")
    bucket.remove(["a"])
    assert bucket.read("b") == b"data" and [*bucket.listing().files] == ["b"]
    assert sum(pauses) >= 60


@pytest.mark.parametrize("store", ["s3"], indirect=True)
def test_the_pauses_grow_with_jitter_and_end(
    pauses: list[float], store: ObjectStore, archive: Archive
) -> None:
    store.intercept = lambda name: error(503, "SlowDown") if name == "write" else None
    with pytest.raises(DiskError, match="503 Service Unavailable: SlowDown"):
        archive.add(io.BytesIO(b"x"), Backup(0, "c", 1, 1, 0, 1, "3.7.0"))
    assert sum(pauses[:-1]) < 75 <= sum(pauses)
    assert all(before <= after for before, after in pairwise(pauses[:5]))
    assert len(set(pauses)) == len(pauses)
