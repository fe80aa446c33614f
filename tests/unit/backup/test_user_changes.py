"""A restore does not bring back users that the archiver has seen change, even if snapshots fail."""

import errno
import random
from collections.abc import Callable, Iterator
from contextlib import closing
from unittest.mock import Mock, patch

import pytest

from kvnode.backup import snapshot_backup
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.change_reader import NotArchivedError
from kvnode.backup.files.records import list_records
from kvnode.backup.restore.restore_point import choose
from tests.unit.backup.simulated_clusters import DAY, Connection, Simulation, etcd_with, put

pytestmark = pytest.mark.full


class Archived:
    """A cluster whose archiver has taken the snapshot `first`."""

    def __init__(self, simulation: Simulation) -> None:
        self.time = simulation
        self.archive = Archive(simulation.storage)
        self.cluster = etcd_with(b"1")
        self.running = simulation.start(self.archive, self.cluster, keep=0)
        simulation.run(20)
        (self.first,) = self.archive.backups()

    def restart_after(self, change: Callable[[], None]) -> None:
        self.time.stop(self.running)
        change()
        self.running = self.time.start(self.archive, self.cluster, keep=0)

    def change_users(self) -> None:
        self.cluster.users += 1

    def snapshot_failures(self) -> float:
        metrics = {metric.name: metric for metric in self.running.archiver.collect()}
        return metrics["kvnode_archive_snapshot_failures"].samples[0].value

    def assert_refused(self, **point: int) -> None:
        with pytest.raises(NotArchivedError, match=r"users or roles changed.* give \S+ --at"):
            choose(self.archive, **point)


@pytest.fixture
def archived(monkeypatch: pytest.MonkeyPatch) -> Iterator[Archived]:
    simulation = Simulation(monkeypatch, random.Random(0))
    with closing(simulation.loop):
        made = Archived(simulation)
        yield made
        simulation.stop(made.running)


def failing_snapshots() -> object:
    return patch.object(
        snapshot_backup, "download", Mock(side_effect=OSError(errno.ENOSPC, "full"))
    )


@pytest.mark.parametrize("writes", [0, 2])
@pytest.mark.parametrize("is_down", [False, True])
def test_users_change_while_snapshots_fail(archived: Archived, writes: int, is_down: bool) -> None:
    archive, time = archived.archive, archived.time
    with failing_snapshots():
        time.skipped += 2 * DAY
        time.run(1200)  # The tries are minutes apart by now.
        before_ms = time.own_ms - 60_000
        assert choose(archive).snapshot == archived.first
        if is_down:
            archived.restart_after(archived.change_users)
        else:
            archived.change_users()
        put(archived.cluster, *[b"later"] * writes)
        time.run(3)
        archived.assert_refused()
        after_ms = time.own_ms
        archived.restart_after(archived.change_users)
        time.run(70)
        assert len(list_records(time.storage).outdated_users) == 1
        assert choose(archive, archived.first.name, revision=2 + writes).revision == 2 + writes
        assert choose(archive, keys_only=True).revision == 2 + writes
    time.run(1200)
    assert choose(archive).snapshot != archived.first
    assert choose(archive, time_ms=before_ms).snapshot == archived.first
    archived.assert_refused(time_ms=after_ms)


def test_the_record_precedes_the_changes_that_were_missed(archived: Archived) -> None:
    def change() -> None:
        archived.change_users()
        put(archived.cluster, b"2")

    with failing_snapshots():
        archived.restart_after(change)
        while choose(archived.archive, keys_only=True).revision == 2:
            archived.time.run(0.01)
        archived.assert_refused()


def test_users_change_during_the_last_snapshot_that_succeeds(archived: Archived) -> None:
    def download(*args: object, **kwargs: object) -> object:
        if archived.cluster.users > 1:
            raise OSError(errno.ENOSPC, "full")
        snapshot = Connection.download(*args, **kwargs)
        archived.change_users()
        return snapshot

    with patch.object(snapshot_backup, "download", download):
        archived.change_users()
        archived.time.run(15)
        assert len(archived.archive.backups()) == 2
        archived.assert_refused()


def test_the_users_of_a_cluster_that_replaces_the_lost_one_do_not_count(archived: Archived) -> None:
    with failing_snapshots():
        vars(archived.cluster).update(vars(etcd_with()), users=9, restarts=1)
        archived.time.run(30)
    assert not list_records(archived.time.storage).outdated_users


def test_failing_snapshots_are_counted_until_one_succeeds(archived: Archived) -> None:
    assert archived.snapshot_failures() == 0
    with failing_snapshots():
        archived.change_users()
        archived.time.run(60)
        assert archived.snapshot_failures() > 1
    archived.time.run(1200)
    assert archived.snapshot_failures() == 0
