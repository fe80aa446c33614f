"""Clusters are copied, emptied, restored and revived in any order, while real archivers run.

The model knows every state that a cluster has had. It judges the backup archive only by restores:

  1. A restore gives a state that a cluster has had, or refuses.
  2. After a minute, the state of each cluster with an archiver can be restored, at least by name.
  3. Such a state is *owed*. It or a later one stays restorable, until the operator gives it up.
  4. A restore without a name passes over no owed state.
  5. Nothing is asked while only one cluster has used the backup archive since the operator's last
  choice.

The only exception is a clone that is mistaken for the original after an interruption: see
`World.excuse_gaps`.
"""

import asyncio
import os
import random
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any, NamedTuple

import pytest

from kvnode.backup import retention, snapshot_backup
from kvnode.backup.capture import ChangeCapture
from kvnode.backup.clocks import ClockReadings
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.change_reader import NotArchivedError
from kvnode.backup.files.changes import list_timelines
from kvnode.backup.restore.lineages import Lineages
from kvnode.backup.restore.restore_point import choose
from kvnode.base.errors import CorruptionError, StoreReplacedError
from kvnode.base.limits import REVISION_BUMP
from kvnode.proto import kv_pb2
from tests.unit.backup.simulated_clusters import (
    DAY,
    ClearKeys,
    Cluster,
    Connection,
    Running,
    Simulation,
    text_of,
)

KEEP = 3 * DAY
KINDS = "format 4", "format 3", "format 3, encrypted", "format 2", "etcd"


class Owed(NamedTuple):
    state: bytes
    revision: int
    id: int


class World:
    def __init__(self, patch: pytest.MonkeyPatch, kind: str, seed: int = 0) -> None:
        self.kind = kind
        self.rng = random.Random(seed)
        self.time = Simulation(patch, self.rng)
        self.storage = self.time.storage
        self.writer = Archive(self.storage, ClearKeys(False) if "encrypted" in kind else None)
        self.reader = Archive(self.storage, ClearKeys(True))
        self.first = Cluster(0xC, self.new_id(), has_stamps=kind != "etcd")
        self.clusters: list[Cluster] = []
        self.add(self.first)
        self.running: list[Running] = []
        self.states = {b""}
        self.given_up: set[bytes] = set()
        self.owed: dict[Cluster, Owed] = {}
        self.writers: set[Cluster] = set()  # those since the operator's last choice

    def close(self) -> None:
        for cluster in self.clusters:
            self.stop(cluster)
        self.time.loop.close()

    def new_id(self) -> int:
        return self.rng.getrandbits(32) if self.kind not in ("format 2", "etcd") else 0

    def add(self, cluster: Cluster) -> Cluster:
        cluster.format = 4 if "4" in self.kind else 3
        self.clusters.append(cluster)
        return cluster

    # --- what can happen to a cluster -------------------------------------------------------------

    def change(self, cluster: Cluster, count: int = 1) -> None:
        """Puts, deletes, uses a lease, or does several of these in one revision."""
        for _ in range(count):
            self.time.run(0.002)
            # Only stamps can tell equal changes apart.
            key = b"k" if cluster.has_stamps else self.rng.randbytes(3).hex().encode()
            kv: dict[str, Any] = {"key": key, "mod_revision": cluster.revision + 1}
            if cluster.has_stamps:
                kv["stamp"] = {"time_ms": self.time.node_ms}
            put = kv | {"value": self.rng.randbytes(2).hex().encode(), "version": 1}
            kinds = [{"kv": put}, {"kv": put | {"lease": 7}}, {"kv": kv, "type": "DELETE"}]
            events = [
                kv_pb2.Event(**fields) for fields in self.rng.sample(kinds, self.rng.randint(1, 2))
            ]
            self.commit(cluster, events)

    def commit(self, cluster: Cluster, events: list[kv_pb2.Event]) -> None:
        cluster.revision += 1
        cluster.events[cluster.revision] = events
        cluster.state += b"".join(text_of(event.kv) for event in events)
        self.states.add(cluster.state)

    def change_all(self, _: Cluster) -> None:
        for cluster in self.clusters:
            self.change(cluster)

    def change_users(self, cluster: Cluster) -> None:
        cluster.users += 1

    def compact(self, cluster: Cluster) -> None:
        cluster.compacted = cluster.revision

    def break_watches(self, cluster: Cluster) -> None:
        cluster.restarts += 1

    def upgrade(self, cluster: Cluster) -> None:
        if cluster.has_stamps and not cluster.store_id:
            cluster.store_id = self.rng.getrandbits(32)
            cluster.from_upgrade = True

    def copy(self, cluster: Cluster) -> Cluster:
        return self.add(replace(cluster, events=dict(cluster.events)))

    def empty(self, cluster: Cluster) -> Cluster:
        self.stop(cluster)
        return self.add(Cluster(cluster.cluster_id, self.new_id(), cluster.has_stamps))

    def restore(self, cluster: Cluster) -> Cluster:
        """In format 3, this may also be a recovery, which keeps the cluster ID."""
        made = Cluster(self.rng.getrandbits(32), self.new_id(), cluster.has_stamps)
        if made.store_id and self.rng.random() < 0.5:
            made.cluster_id = cluster.cluster_id
        made.state = cluster.state
        made.revision = made.compacted = cluster.revision + REVISION_BUMP
        return self.add(made)

    # --- what can happen to the archive -----------------------------------------------------------

    def start(self, cluster: Cluster) -> Cluster:
        """Starts an archiver. That may be the cluster's second one, or revive an old cluster."""
        if len(self.running) == 3:
            self.time.stop(self.running.pop(0))
        self.running.append(self.time.start(self.writer, cluster, KEEP))
        self.writers.add(cluster)
        return cluster

    def stop(self, cluster: Cluster) -> None:
        for running in [process for process in self.running if process.cluster is cluster]:
            self.running.remove(running)
            self.time.stop(running)

    def back_up(self, cluster: Cluster) -> None:
        backup = snapshot_backup.take(Connection(self.time, cluster), self.writer)
        retention.keep_last(self.writer, 2, backup)
        self.writers.add(cluster)
        self.owe(cluster)
        if self.running:
            self.settle(cluster)  # An archiver has a minute to notice the backup.

    def pass_days(self, _: Cluster) -> None:
        self.time.skipped += 2 * KEEP

    def set_clock(self, _: Cluster) -> None:
        errors = [0, 0, 600, -600, 40 * DAY, -40 * DAY]
        self.time.own_error, self.time.node_error = self.rng.choices(errors, k=2)

    def prune(self, _: Cluster) -> None:
        now = ClockReadings(self.time.own_ms, self.time.node_ms)
        for keep_ms in 0, KEEP * 1000:
            print(*retention.prune(self.writer, keep_ms, now), sep="\n")

    def prefer(self, cluster: Cluster) -> None:
        """The operator stops the other archivers, and retires all lineages but this cluster's."""
        for other in self.clusters:
            self.stop(other)
        self.start(cluster)
        self.settle(cluster)
        before = cluster.state
        while cluster.state == before or cluster.state.endswith(b"= "):  # until it is unique
            self.change(cluster)
        self.time.run(10)
        self.retire_all_but(cluster.state)
        self.owed.clear()
        self.given_up = self.states - {cluster.state}
        self.writers = {cluster}
        self.settle(cluster)

    def retire_all_but(self, state: bytes) -> None:
        for lineage in Lineages(self.writer).unretired:
            if self.restored(lineage.name) != state:
                Lineages(self.writer).retire(lineage.name)

    def settle(self, _: Cluster) -> None:
        self.time.run(70)  # a minute to notice, and the time for a snapshot
        restorable = set(self.restorable())
        for running in self.running:
            assert running.cluster.state in restorable, "a running cluster can't be restored"
            assert running.archiver.lag() < 10
            self.owe(running.cluster)
        if len(self.writers) == 1 and self.running:
            assert self.restored() == self.running[0].cluster.state, "a needless question"
        self.check()

    def step(self) -> None:
        weights: dict[Callable[[Cluster], Cluster | None], float] = {
            self.change: 8,
            self.change_all: 4,
            self.settle: 4,
            self.start: 3,
            self.stop: 2,
            self.pass_days: 2,
            self.prune: 2,
            self.set_clock: 1,
            self.change_users: 1,
            self.back_up: 1,
            self.copy: 1,
            self.break_watches: 1,
            self.compact: 0.5,
            self.prefer: 0.5,
            self.empty: 0.5,
            self.restore: 0.5,
            self.upgrade: 0.5,
        }
        (action,) = self.rng.choices(list(weights), list(weights.values()))
        cluster = self.rng.choice(self.clusters)
        print(f"{self.time.seconds:.1f} {id(cluster):x} at {cluster.revision}: {action.__name__}")
        made = action(cluster)
        if made not in (None, cluster) and self.rng.random() < 0.7:
            self.start(made)
        self.time.run(self.rng.choice([0, 0.5, 3]))
        self.check()

    # --- checks -----------------------------------------------------------------------------------

    def owe(self, cluster: Cluster) -> None:
        id = cluster.store_id or cluster.cluster_id
        if cluster.state not in self.given_up:
            self.owed[cluster] = Owed(cluster.state, cluster.revision, id)

    def excuse_gaps(self) -> None:
        """Clusters with one ID can be confused, once compaction has removed the evidence."""
        for other in self.writers:
            ids = [other.store_id or other.cluster_id, other.from_upgrade and other.cluster_id]
            for cluster, owed in list(self.owed.items()):
                has_gap = max(other.compacted, cluster.compacted) >= owed.revision
                has_not_fallen = other.revision >= owed.revision
                if other is not cluster and owed.id in ids and has_gap and has_not_fallen:
                    del self.owed[cluster]

    def restored(
        self, name: str = "", revision: int = 0, time_ms: int | None = None
    ) -> bytes | None:
        with suppress(NotArchivedError, CorruptionError):
            point = choose(self.reader, name, revision, time_ms)
            state = point.download(self.reader, "")
            state += b"".join(
                text_of(event.kv) for batch in point.changes() for event in batch.events()
            )
            assert state in self.states, "a state that never existed"
            return state
        return None

    def restorable(self) -> Iterator[bytes]:
        plain = [backup.name for backup in self.reader.backups() if not backup.timeline]
        for name in list_timelines(self.storage) + plain:
            if (state := self.restored(name)) is not None:
                yield state

    def check(self) -> None:
        self.excuse_gaps()
        default = self.restored()
        names = [*list_timelines(self.storage), *(backup.name for backup in self.reader.backups())]
        for owed in self.owed.values():
            found = (self.restored(name, at) for at in (0, owed.revision) for name in names)
            assert any(state is not None and state.startswith(owed.state) for state in found), (
                "data is lost"
            )
            assert default is None or default.startswith(owed.state), "another history is taken"
        name = self.rng.choice(["", *names])
        self.restored(name, max(0, self.rng.choice(self.clusters).revision - self.rng.randrange(4)))
        self.restored(name, time_ms=self.time.node_ms - self.rng.randrange(100_000))


@pytest.mark.full
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seeds", [1, pytest.param(30, marks=pytest.mark.slow(seconds=30))])
def test_the_rules_hold_in_any_order(
    kind: str, seeds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = int(os.environ.get("KVNODE_SEED", "0")) * 1000 + KINDS.index(kind) * 100
    for seed in range(first, first + seeds):
        print("seed", seed)
        with closing(World(monkeypatch, kind, seed)) as world:
            (world.back_up if seed % 3 == 2 else world.start)(world.first)
            for _ in range(40):
                world.step()


# --- chosen orders of the same steps --------------------------------------------------------------


@pytest.fixture(
    params=[
        KINDS[0],
        *(pytest.param(kind, marks=pytest.mark.slow(seconds=1)) for kind in KINDS[1:]),
    ]
)
def world(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    """The first cluster has three changes, which its archiver has stored."""
    with closing(World(monkeypatch, request.param)) as world:
        world.change(world.start(world.first), 3)
        world.settle(world.first)
        yield world


def test_an_emptied_cluster_overtakes_the_lost_one(world: World) -> None:
    empty = world.start(world.empty(world.first))
    world.time.run(5)
    world.change(empty, 5)
    for action in world.pass_days, world.settle, world.pass_days, world.prune, world.settle:
        action(empty)


def test_a_restore_test_uses_the_archive(world: World) -> None:
    restore_test = world.start(world.restore(world.first))
    world.change_all(restore_test)
    world.time.run(10)
    world.stop(restore_test)
    world.settle(world.first)
    assert lineages_metric(world) == 2
    world.retire_all_but(world.first.state)
    world.time.run(60)
    assert lineages_metric(world) == 1 and world.restored() == world.first.state


def test_a_retired_copy_does_not_take_over_its_idle_original(world: World) -> None:
    copy = world.start(world.copy(world.first))
    world.change(copy)
    world.settle(copy)
    world.stop(copy)
    world.stop(world.first)
    world.retire_all_but(world.first.state)
    assert world.restored() == world.first.state
    world.change(world.start(copy))
    world.time.run(10)
    assert world.restored() is None


def test_a_snapshot_from_another_endpoint_is_refused(world: World) -> None:
    copy = world.copy(world.first)
    world.stop(world.first)
    world.change_all(copy)
    world.change_users(copy)
    world.start(world.first)
    world.running[0].archiver._connect = lambda _: Connection(world.time, copy)
    world.time.run(10)
    world.change(world.first)
    world.time.run(3)
    assert world.restored() == world.first.state


def newest_states(world: World) -> list[bytes | None]:
    return [world.restored(lineage.name) for lineage in Lineages(world.reader).unretired]


@pytest.mark.parametrize("has_timeline", [False, True])
def test_a_copy_does_not_continue_past_a_snapshot_backup(world: World, has_timeline: bool) -> None:
    world.stop(world.first)
    if not has_timeline:
        world.storage.files.clear()
    copy = world.copy(world.first)
    world.change_all(copy)
    world.back_up(world.first)
    world.change(copy)
    for cluster in copy, world.first:
        world.start(cluster)
        world.time.run(10)
        assert newest_states(world) == [world.first.state, copy.state]


def test_a_running_copy_does_not_write_past_a_snapshot_backup(world: World) -> None:
    world.stop(world.first)
    copy = world.start(world.copy(world.first))
    world.time.run(10)
    world.change(world.first)
    snapshot_backup.take(Connection(world.time, world.first), world.writer)
    world.change(copy, 2)
    world.time.run(10)
    assert newest_states(world) == [world.first.state, copy.state]
    world.retire_all_but(copy.state)
    world.pass_days(copy)
    world.prune(copy)
    assert len(list_timelines(world.storage)) == 1


def test_a_restart_follows_two_writes_at_the_same_moment(world: World) -> None:
    world.stop(world.first)
    copy = world.copy(world.first)
    before, written = dict(world.storage.files), {}
    for count, cluster in enumerate([copy, world.first], 1):  # Neither sees the other's file.
        world.change(world.start(cluster), count)
        world.time.run(3)
        world.stop(cluster)
        written |= {name: data for name, data in world.storage.files.items() if "/small/" in name}
        world.storage.files = dict(before)
    world.storage.files |= written
    world.settle(world.start(world.first))
    assert lineages_metric(world) == 2


@pytest.mark.parametrize("how", ["start", "back_up", "reconnect"])
def test_a_copy_of_etcd_makes_the_same_last_changes(
    how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(World(monkeypatch, "etcd")) as world:
        first = world.start(world.first)
        world.time.run(5)
        copy = world.copy(first)
        world.change_all(copy)
        for _ in range(3):
            world.change(first)
            world.commit(copy, first.events[first.revision])
        world.time.run(5)
        world.change(copy)
        states = [first.state, copy.state]
        if how == "reconnect":
            vars(first).update(vars(copy))
            world.break_watches(first)
        else:
            world.stop(first)
            getattr(world, how)(copy)
        world.time.run(10)
        assert newest_states(world) == states


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("kind", KINDS)
def test_one_cluster_causes_no_ambiguity(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Archivers and backups come and go, and a call to the storage takes up to 5 s."""
    first = int(os.environ.get("KVNODE_SEED", "0")) * 1000 + KINDS.index(kind) * 100
    for seed in range(first, first + 10):
        print("seed", seed)
        with closing(World(monkeypatch, kind, seed)) as world:
            cluster = world.first
            actions = [world.start, world.start, world.stop, world.break_watches, world.compact]
            actions += [world.upgrade, world.pass_days, world.prune, world.set_clock]
            world.time.call_seconds_max = world.rng.choice([0.2, 1, 5])
            for action in world.rng.choices(actions, k=60):
                world.change(cluster, world.rng.randrange(3))
                if world.rng.random() < 0.1:
                    snapshot_backup.take(Connection(world.time, cluster), world.writer)
                action(cluster)
                world.time.run(world.rng.choice([0, 1, 3, 20]))
                assert len(Lineages(world.reader).stored) <= 1
            world.time.call_seconds_max = 0.2
            world.settle(world.start(cluster))
            assert not any(process.archiver.losses for process in world.running)


def lineages_metric(world: World) -> float:
    metrics = {metric.name: metric for metric in world.running[0].archiver.collect()}
    return metrics["kvnode_archive_lineages"].samples[0].value


@pytest.mark.parametrize("takes_snapshot", [False, True])
def test_a_copy_writes_the_same_revision(world: World, takes_snapshot: bool) -> None:
    copy = world.start(world.copy(world.first))
    world.time.run(5)
    world.change_all(copy)
    if takes_snapshot:
        world.change_users(copy)
    world.time.run(15)
    world.stop(copy)
    world.change(world.first)
    world.settle(world.first)


def test_a_retired_cluster_returns_with_a_wrong_clock(world: World) -> None:
    old = world.first
    world.prefer(world.restore(old))
    world.pass_days(old)
    world.settle(old)
    assert world.storage.listing("expired").files
    world.stop(world.clusters[-1])
    world.time.own_error = world.time.node_error = -40 * DAY
    world.change(world.start(old))
    world.time.run(5)
    world.stop(old)
    world.owe(old)
    world.time.own_error = world.time.node_error = 0
    world.prune(old)
    world.check()


def test_two_archivers_continue_an_archive_of_0_1_through_the_upgrade(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with closing(World(monkeypatch, "format 2")) as world:
        cluster = world.start(world.first)
        world.settle(cluster)
        world.stop(cluster)
        world.storage.remove([name for name, data in world.storage.files.items() if not data])
        for action in world.start, world.start, world.upgrade:
            action(cluster)
            world.change(cluster, 2)
            world.time.run(3)
        world.settle(cluster)
        assert list_timelines(world.storage) == ["0001-c"] and len(world.reader.backups()) == 1


def test_two_writers_begin_an_archive_around_the_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(World(monkeypatch, "format 2")) as world:
        world.back_up(world.first)
        delayed = dict(world.storage.files)
        world.storage.files.clear()
        world.upgrade(world.first)
        world.change(world.start(world.first))
        world.time.run(10)
        world.storage.files |= delayed
        world.settle(world.first)


def test_an_archiver_stops_although_its_last_write_is_contradicted(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def contradict(*_: Any, **__: Any) -> None:
        await asyncio.sleep(3)
        raise StoreReplacedError("a copy has archived this revision")

    monkeypatch.setattr(ChangeCapture, "_append", contradict)
    world.change(world.first)
    world.time.run(2)
    world.stop(world.first)


def test_snapshot_backups_count_within_their_lineage(world: World) -> None:
    cluster = world.first
    world.stop(cluster)
    world.storage.files.clear()
    for night in range(30):
        world.change(cluster, night % 3)
        if night % 4 == 0:
            world.compact(cluster)
        if night == 10:
            world.upgrade(cluster)
        world.back_up(cluster)
        assert world.restored() == cluster.state
    empty = world.empty(cluster)
    world.change(empty, 40)
    for _ in range(3):
        world.back_up(empty)
    assert list(world.restorable())[1:] == [cluster.state, empty.state, empty.state]
    assert world.restored() is None


@pytest.mark.parametrize("minutes", [10, pytest.param(24 * 60, marks=pytest.mark.slow(seconds=30))])
def test_an_idle_archiver_makes_few_requests(minutes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(World(monkeypatch, "format 3")) as world:
        for _ in range(30):
            snapshot_backup.take(Connection(world.time, world.first), world.writer)
        world.settle(world.start(world.first))
        steps: list[str] = []
        world.storage.before = steps.append
        world.time.run(minutes * 60)
        requests = (len(steps) - steps.count("name")) / minutes
        print(f"{requests:.2f} requests a minute")
        assert requests <= 6 and world.running[0].archiver.lag() < 5
        assert world.restored(time_ms=world.time.node_ms - 60_000) is not None
        world.change(world.first)
        world.time.run(3)
        assert world.restored() == world.first.state


@pytest.mark.parametrize("follows", [False, True])
@pytest.mark.parametrize("has_compacted", [False, True])
def test_a_copy_that_takes_turns_with_its_original_gets_its_own_lineage(
    monkeypatch: pytest.MonkeyPatch, follows: bool, has_compacted: bool
) -> None:
    """Without a compaction, they differ only in their users."""

    def take_turn(cluster: Cluster, count: int) -> None:
        if has_compacted:
            world.change(cluster, count)
            world.compact(cluster)
        cluster.users += count
        if follows:
            world.start(cluster)
            world.time.run(10)
            world.stop(cluster)
        else:
            world.back_up(cluster)

    with closing(World(monkeypatch, "format 4")) as world:
        world.change(world.first)
        take_turn(world.first, 1)
        copy = world.copy(world.first)
        take_turn(world.first, 2)
        assert world.restored() == world.first.state
        take_turn(copy, 5)
        take_turn(world.first, 9)
        take_turn(copy, 9)
        assert newest_states(world) == [world.first.state, copy.state]
        assert world.restored() is None


def test_a_running_archiver_leaves_a_lineage_with_the_backup_of_a_copy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with closing(World(monkeypatch, "format 4")) as world:
        world.change(world.start(world.first))
        world.time.run(10)
        copy = world.copy(world.first)
        world.change_users(copy)
        world.back_up(copy)
        world.time.run(70)
        assert lineages_metric(world) == 2 and world.restored() is None


@pytest.mark.parametrize("others", [1, 256])
def test_backups_that_are_in_no_archive_do_not_end_the_lineage(
    monkeypatch: pytest.MonkeyPatch, others: int
) -> None:
    """They were interrupted, or are in another archive. 256 push out the name of the first."""
    with closing(World(monkeypatch, "format 4")) as world:
        world.back_up(world.first)
        names = [*world.first.backups, *(b"2028-%d" % number for number in range(others))]
        world.first.backups = tuple(names[-256:])
        world.back_up(world.first)
        assert len(Lineages(world.reader).stored) == 1
