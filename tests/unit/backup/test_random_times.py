"""Writes, gaps, wrong clocks, merging and expiry in any order, within one lineage.

The model is the cluster's list of writes. The archive is written by the real buffer, merging and
pruning, without an archiver. Every restore must equal the model or refuse. It may not refuse a
revision that is still to be kept, nor a time of a timeline whose node had a correct clock.
"""

import os
import random
from contextlib import suppress
from typing import NamedTuple

import pytest

from kvnode._core.codec.changes import ChangeBuffer
from kvnode.backup import retention
from kvnode.backup.clocks import ClockReadings
from kvnode.backup.files import merged_files
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.change_reader import NotArchivedError
from kvnode.backup.files.changes import ChangeFile, last_file, list_timelines, write_changes
from kvnode.backup.restore.recovery_windows import snapshots_of
from kvnode.backup.restore.restore_point import RestorePoint, choose
from kvnode.base.errors import CorruptionError, UnavailableError
from tests.support.files.handmade_archives import (
    Killed,
    MemoryStorage,
    add_snapshot,
    events_at,
    kill,
)

MINUTE, DAY = 60_000, 86_400_000
KEEP = 3 * DAY
REFUSED = NotArchivedError, CorruptionError


class Write(NamedTuple):
    """`state` lists the values of all writes up to this one."""

    value: bytes
    state: bytes
    stamp_ms: int
    true_ms: int


class World:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.archive = Archive(storage := MemoryStorage())
        self.storage = storage
        self.true_ms = 1000 * DAY
        self.own_error = self.node_error = 0
        self.archived: dict[str, dict[int, Write]] = {}  # by timeline
        self.first_snapshot: dict[str, tuple[int, int]] = {}  # its revision and true time
        self.misdated: set[str] = set()
        self.kept = 0
        self.writes: dict[int, Write] = {}
        self.compacted = 1
        self.timeline = ""
        self.add_write(1, b"start")

    @property
    def clocks(self) -> ClockReadings:
        return ClockReadings(self.true_ms + self.own_error, self.true_ms + self.node_error)

    def add_write(self, revision: int, state: bytes) -> None:
        self.true_ms += 2 * MINUTE
        value = self.rng.randbytes(4)
        self.writes[revision] = Write(value, state + value, self.clocks.other_ms, self.true_ms)

    # --- what can happen --------------------------------------------------------------------------

    def write(self) -> None:
        for _ in range(self.rng.randint(1, 3)):
            last = max(self.writes)
            self.add_write(last + 1, self.writes[last].state)
        if self.rng.random() < 0.8:
            self.follow()

    def wait(self) -> None:
        self.true_ms += self.rng.choice([30 * MINUTE, DAY // 2, 2 * DAY])

    def set_clock(self) -> None:
        error = self.rng.choice([0, 0, 10 * MINUTE, -10 * MINUTE, 40 * DAY, -40 * DAY])
        self.own_error, self.node_error = self.rng.choice([(error, 0), (0, error)])

    def compact(self) -> None:
        self.compacted = max(self.writes)

    def follow(self) -> None:
        """Archives all writes. Sometimes a second archiver writes some of them again."""
        newest = max(self.writes)
        last = 0
        while last < newest:
            tail = last_file(self.storage, self.timeline)
            if tail is None or tail.last < self.compacted:
                self.timeline = f"{len(self.archived) + 1:04}-c"
                tail = ChangeFile(self.timeline, newest, newest, 0, 0, 0)
            last = self.capture(tail)
            if self.rng.random() < 0.2:
                last = max(last, self.capture(tail))
        if not snapshots_of(self.timeline, self.archive.backups()):  # A pruning removed them.
            self.first_snapshot.pop(self.timeline, None)
        if self.timeline not in self.first_snapshot and self.rng.random() < 0.9:
            self.snapshot()

    def capture(self, tail: ChangeFile) -> int:
        """Writes one file, and returns its last revision."""
        events = ChangeBuffer(tail.last, keep_first=not tail.name)
        with suppress(UnavailableError, KeyError):
            for revision in range(tail.last, tail.last + self.rng.randint(2, 5)):
                write = self.writes[revision]
                events.add(events_at(revision, [write.stamp_ms], write.value), False, 0)
        data, start_ms, end_ms, _ = events.take()
        now_ms = self.clocks.other_ms
        file = ChangeFile(
            tail.timeline,
            tail.last + bool(tail.name),
            events.last,
            start_ms or now_ms,
            end_ms or now_ms,
            events.closing[0],
        )
        write_changes(self.archive, file, data, {})
        new = {revision: self.writes[revision] for revision in range(tail.last, events.last + 1)}
        self.archived.setdefault(tail.timeline, {}).update(new)
        if self.node_error or any(write.stamp_ms != write.true_ms for write in new.values()):
            self.misdated.add(tail.timeline)
        return events.last

    def snapshot(self) -> None:
        last = max(self.writes)
        self.first_snapshot.setdefault(self.timeline, (last, self.true_ms))
        add_snapshot(
            self.archive,
            last,
            self.clocks.other_ms,
            self.timeline,
            self.clocks.own_ms,
            self.writes[last].state,
        )

    def take_snapshot(self) -> None:
        self.follow()
        self.snapshot()

    def merge(self) -> None:
        for timeline in list_timelines(self.storage):
            merged_files.merge(self.storage, timeline, self.clocks.other_ms, pytest.fail)
            merged_files.remove_merged(self.storage, timeline)

    def expire(self, keep_ms: int = KEEP) -> None:
        list(retention.expire(self.archive, keep_ms, self.clocks))

    def mistype_keep(self) -> None:
        for keep_ms in 3 * MINUTE, 3 * MINUTE, KEEP:
            self.true_ms += 60 * MINUTE
            self.expire(keep_ms)

    def prune(self) -> None:
        list(retention.prune(self.archive, self.rng.choice([0, KEEP]), self.clocks))

    def be_killed(self) -> None:
        """Kills a merge or a pruning, just before one of its first changes."""
        left = iter(range(self.rng.randrange(6), -1, -1))
        self.storage.before = lambda kind: kind in ("write", "remove") and (next(left) or kill())
        with suppress(Killed):
            self.rng.choice([self.merge, self.expire, self.prune])()
        self.storage.before = lambda kind: None

    def step(self) -> None:
        weights = {
            self.write: 14,
            self.wait: 5,
            self.take_snapshot: 5,
            self.set_clock: 2,
            self.merge: 3,
            self.expire: 3,
            self.be_killed: 3,
            self.prune: 1,
            self.compact: 3,
            self.mistype_keep: 1,
        }
        (action,) = self.rng.choices(list(weights), list(weights.values()))
        action()

    # --- checks -----------------------------------------------------------------------------------

    def check(self, point: RestorePoint) -> bytes:
        values = [event.kv.value for batch in point.changes() for event in batch.events()]
        state = b"".join([*self.archive.read(point.snapshot), *values])
        assert state == self.archived[point.snapshot.timeline][point.revision].state
        return state

    def check_newest(self) -> None:
        try:
            point = choose(self.archive)
        except REFUSED:
            assert len(self.archived) > 1 or not self.first_snapshot
            return
        self.check(point)
        assert point.snapshot.timeline == max(self.archived)
        assert point.revision == max(
            max(self.archived[timeline]) for timeline in self.first_snapshot
        )

    def check_the_past(self) -> None:
        timeline = self.rng.choice(list(self.first_snapshot)[-3:])
        first, first_ms = self.first_snapshot[timeline]
        revision, write = self.rng.choice(list(self.archived[timeline].items())[-25:])
        is_kept = revision > first and write.true_ms >= max(first_ms, self.true_ms - KEEP + 1)
        if write.stamp_ms < write.true_ms and timeline != max(self.archived):
            is_kept = False  # Only the node's clock dates the end of a timeline.
        if is_kept:
            self.check(point := choose(self.archive, timeline, revision))
            assert point.revision == revision
            assert choose(self.archive, revision=revision).window  # It has not expired.
            self.kept += 1
            if timeline not in self.misdated:
                assert choose(self.archive, timeline, time_ms=write.true_ms).revision == revision
        time_ms = write.stamp_ms + self.rng.choice([0, -1, MINUTE, 7 * MINUTE])
        try:
            point = choose(self.archive, time_ms=time_ms)
        except NotArchivedError:
            return
        self.check(point)
        # Exactly the writes up to that time are restored. Leaps of the clock don't count.
        for revision, write in self.archived[point.snapshot.timeline].items():
            is_near = abs(write.stamp_ms - time_ms) < DAY // 2
            if revision == point.revision or (revision >= point.window.first and is_near):
                assert (write.stamp_ms <= time_ms) == (revision <= point.revision)


def play(seed: int, steps: int) -> int:
    """Returns how many revisions had to be restored."""
    print("seed", seed)
    world = World(seed)
    for _ in range(steps):
        world.step()
        world.check_newest()
        if world.first_snapshot:
            world.check_the_past()
    return world.kept


@pytest.mark.full
@pytest.mark.parametrize("seeds", [1, pytest.param(60, marks=pytest.mark.slow(seconds=60))])
def test_every_restore_equals_the_model_or_refuses(seeds: int) -> None:
    first = int(os.environ.get("KVNODE_SEED", "0")) * 1000
    assert sum(play(seed, 120) for seed in range(first, first + seeds)) > 0
