"""What a snapshot backup or an archiver must add to a backup archive, and what it must not."""

import random
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvnode._core.codec.changes import ChangeBuffer
from kvnode.backup import snapshot_backup
from kvnode.backup.files.archive import Archive, PlainTextError
from kvnode.backup.files.change_reader import NotArchivedError
from kvnode.backup.files.changes import (
    ChangeFile,
    last_file,
    list_end,
    list_timelines,
    write_changes,
)
from kvnode.backup.files.storage import open_storage
from kvnode.backup.fingerprints import Fingerprints
from kvnode.backup.restore.restore_point import choose
from kvnode.base.errors import ArgumentError, UnavailableError
from kvnode.cli.main import run
from kvnode.proto import rpc_pb2
from tests.fuzz.fuzz_bolt_reader import with_checksum
from tests.support.files.etcd_databases import database
from tests.unit.backup.simulated_clusters import (
    DAY,
    ClearKeys,
    Connection,
    Simulation,
    WatchConnection,
    etcd_with,
    put,
)

pytestmark = pytest.mark.full


@pytest.fixture
def simulation(monkeypatch: pytest.MonkeyPatch) -> Iterator[Simulation]:
    simulation = Simulation(monkeypatch, random.Random(0))
    with closing(simulation.loop):
        yield simulation


@pytest.mark.parametrize(
    ("location", "reason"),
    [("s3://user:secret@bucket/folder", "can't contain a password"), ("", "specify a folder")],
)
def test_a_wrong_location(location: str, reason: str) -> None:
    with pytest.raises(ArgumentError, match=reason):
        open_storage(location)


def test_the_snapshot_of_a_lagging_member(tmp_path: Path) -> None:
    def download(cluster_revision: int) -> int:
        part = rpc_pb2.SnapshotResponse(blob=with_checksum(database(keys=4)))
        response = rpc_pb2.RangeResponse(header={"revision": cluster_revision})
        client = Mock(snapshot=lambda: [part], range=lambda _: response)
        with open(tmp_path / "scratch", "w+b") as file:
            return snapshot_backup.download(client, file, count_keys=False).revision

    assert download(5) == 5
    with pytest.raises(UnavailableError, match="at revision 5, but the cluster is at 6"):
        download(6)


@pytest.mark.parametrize(
    ("call", "change"),
    [(0, {"revision": 3}), (1, {"revision": 1}), (1, {"store_id": 7}), (2, {"store_id": 7})],
)
def test_a_store_that_is_replaced_during_its_snapshot(
    simulation: Simulation, call: int, change: dict[str, int]
) -> None:
    """A backup asks for the identity before the download, after it, and after its listing."""
    archive, client = Archive(simulation.storage), Connection(simulation, etcd_with(b"1"))
    identities = [client.store_identity() for _ in range(3)]
    vars(identities[call]).update(change)
    client.store_identity = Mock(side_effect=identities)
    with pytest.raises(UnavailableError, match="replaced or upgraded during its snapshot"):
        snapshot_backup.take(client, archive)
    assert not simulation.storage.files
    del client.store_identity
    snapshot_backup.take(client, archive)


@pytest.mark.parametrize("writes", [0, 1])
def test_a_time_at_which_nobody_has_dated_the_changes_of_etcd(
    simulation: Simulation, tmp_path: Path, capsys: pytest.CaptureFixture[str], writes: int
) -> None:
    archive, cluster = Archive(open_storage(str(tmp_path))), etcd_with(b"1")
    times_ms = []

    def run_and_note_the_middle() -> None:
        simulation.run(100)
        times_ms.append(simulation.own_ms)
        simulation.run(100)

    running = simulation.start(archive, cluster, keep=0)
    run_and_note_the_middle()
    simulation.stop(running)
    put(cluster, *[b"unseen"] * writes)
    run_and_note_the_middle()
    running = simulation.start(archive, cluster, keep=0)
    run_and_note_the_middle()
    simulation.stop(running)
    before, during, after = times_ms
    assert choose(archive, time_ms=before).revision == 2
    assert choose(archive, time_ms=after).revision == 2 + writes
    if writes:
        with pytest.raises(NotArchivedError, match="the archiver was not running"):
            choose(archive, time_ms=during)
    else:
        assert choose(archive, time_ms=during).revision == 2
    assert run(["backup", "list", f"--archive={tmp_path}"]) == 0
    assert capsys.readouterr().out.count("\noutage  ") == writes


@pytest.mark.parametrize("changes", [0, 1])
def test_a_point_at_which_no_archiver_has_watched_the_users(
    simulation: Simulation, changes: int
) -> None:
    archive, cluster = Archive(simulation.storage), etcd_with(b"1")
    running = simulation.start(archive, cluster, keep=0)
    simulation.run(20)
    before_ms = simulation.own_ms
    simulation.run(20)
    simulation.stop(running)
    cluster.users += changes
    put(cluster, b"2", b"3")
    simulation.run(2)
    during_ms = simulation.own_ms
    simulation.run(2)
    running = simulation.start(archive, cluster, keep=0)
    simulation.run(100)
    simulation.stop(running)
    first = archive.backups()[0]
    assert choose(archive, time_ms=before_ms).snapshot == first
    assert choose(archive, revision=2).snapshot == first
    assert choose(archive).revision == 4
    for point in {"revision": 3}, {"time_ms": during_ms}:
        assert choose(archive, first.name, **point).snapshot == first
        assert choose(archive, keys_only=True, **point).snapshot == first
        if changes:
            with pytest.raises(NotArchivedError, match=f"roles changed.* give {first.name} --at"):
                choose(archive, **point)
        else:
            assert choose(archive, **point).snapshot == first
    archive.remove(first)
    assert not [name for name in simulation.storage.files if first.name in name]


def test_plain_text_in_an_encrypted_archive(simulation: Simulation) -> None:
    cluster = replace(etcd_with(b"1"), state=b"secret")
    client = Connection(simulation, cluster)
    for _ in range(2):
        snapshot_backup.take(client, Archive(simulation.storage, ClearKeys(decrypts=False)))
    without_keys, before = Archive(simulation.storage), dict(simulation.storage.files)
    with pytest.raises(PlainTextError):
        snapshot_backup.take(client, without_keys)
    running = simulation.start(without_keys, cluster, keep=0)
    simulation.run(5)
    assert isinstance(running.task.exception(), PlainTextError)
    assert simulation.storage.files == before


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"header": {"cluster_id": 0xC}}, ""),
        ({"header": {"cluster_id": 0xD}}, "the cluster ID is now d"),
        ({"canceled": True, "compact_revision": 9}, "compacted"),
    ],
)
def test_a_watch_that_is_cancelled_or_reaches_another_cluster(
    simulation: Simulation,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    fields: dict[str, object],
    reason: str,
) -> None:
    async def receive(self: WatchConnection) -> bytes:
        return await real_receive(self) + rpc_pb2.WatchResponse(**fields).SerializeToString()

    real_receive = WatchConnection.receive
    monkeypatch.setattr(WatchConnection, "receive", receive)
    running = simulation.start(Archive(simulation.storage), etcd_with(b"1"), keep=0)
    simulation.run(5)
    simulation.stop(running)
    assert reason in capsys.readouterr().out
    assert list_timelines(simulation.storage) == ([] if reason else ["0001-c"])


@pytest.mark.parametrize(
    ("value", "is_encrypted", "reason"),
    [(b"2", False, ""), (b"other", False, "revision 3"), (b"2", True, "can't compare another")],
)
def test_changes_of_a_copy_of_etcd_that_end_in_the_same_way(
    simulation: Simulation,
    capsys: pytest.CaptureFixture[str],
    value: bytes,
    is_encrypted: bool,
    reason: str,
) -> None:
    archive = Archive(simulation.storage, ClearKeys(decrypts=False) if is_encrypted else None)
    cluster, copy = etcd_with(b"1"), etcd_with(b"1", value, b"3")
    running = simulation.start(archive, cluster, keep=0)
    simulation.run(30)
    put(cluster, b"2", b"3")
    response = rpc_pb2.WatchResponse(events=copy.events[3] + copy.events[4])
    events = ChangeBuffer(3, keep_first=True)
    events.add(response.SerializeToString(), False, simulation.own_ms)
    data, start_ms, end_ms, _ = events.take()
    fingerprint = Fingerprints(*events.closing).for_names_in(archive)
    write_changes(archive, ChangeFile("0001-c", 3, 4, start_ms, end_ms, fingerprint), data, {})
    simulation.run(10)
    simulation.stop(running)
    assert reason in capsys.readouterr().out
    assert list_timelines(simulation.storage)[-1] == ("0002-c" if reason else "0001-c")


@pytest.mark.parametrize(
    ("writes", "compacted", "marked"), [(0, 1, []), (1, 1, [4]), (2, 3, [5]), (2, 4, [])]
)
def test_a_snapshot_ahead_of_the_changes_leaves_a_revision_marker(
    simulation: Simulation, writes: int, compacted: int, marked: list[int]
) -> None:
    """The archived changes end at revision 3."""
    archive, cluster = Archive(simulation.storage), replace(etcd_with(b"1", b"2"), store_id=7)
    running = simulation.start(archive, cluster, keep=0)
    simulation.run(10)
    simulation.stop(running)
    put(cluster, *[b"later"] * writes)
    cluster.compacted = compacted
    snapshot_backup.take(Connection(simulation, cluster), archive)
    (timeline,) = list_timelines(simulation.storage)
    _, markers = list_end(simulation.storage, last_file(simulation.storage, timeline))
    assert [marker.revision for marker in markers] == marked


@pytest.mark.parametrize(
    ("days", "users", "snapshots"),
    [(0.9, 0, 1), (1.1, 0, 2), (-0.9, 0, 1), (-1.1, 0, 2), (0, 1, 2)],
)
def test_a_snapshot_is_due_after_a_day_in_either_direction_or_a_new_user(
    simulation: Simulation, days: float, users: int, snapshots: int
) -> None:
    archive, cluster = Archive(simulation.storage), etcd_with(b"1")
    running = simulation.start(archive, cluster, keep=0)
    simulation.run(10)
    simulation.skipped += days * DAY
    cluster.users = users
    put(cluster, b"2")
    simulation.run(90)
    simulation.stop(running)
    assert len(archive.backups()) == snapshots
