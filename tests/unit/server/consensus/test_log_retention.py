"""How much of the Raft log is retained for lagging members."""

from types import SimpleNamespace
from typing import Any

import pytest

from kvnode.base.integer_types import MemberID
from kvnode.raft.configuration import Configuration
from kvnode.server.consensus import log_retention
from kvnode.server.consensus.catch_up.outgoing_snapshots import OutgoingSnapshots
from kvnode.server.consensus.log_retention import LogRetention
from kvnode.server.consensus.member_links import ABSENT_SECONDS, MemberLinks
from tests.support.in_memory.logs import entries, make, reopen, save
from tests.support.in_memory.memory_disk import MemDisk

KEPT = 1 << 20


class Retention:
    """A log that starts at index 1, and a second member whose progress the test controls."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(log_retention, "TAIL_BYTES", KEPT)
        monkeypatch.setattr(log_retention, "LAGGING_BYTES", KEPT)
        self.sent_from: int | None = None
        self.node: Any = SimpleNamespace(
            id=MemberID(1),
            configuration=Configuration((MemberID(1), MemberID(2))),
            progress={},
        )
        self.now = 100.0
        wal: Any = SimpleNamespace(first_index=1, sizes=lambda _: ())
        loop: Any = self
        members = MemberLinks(loop, lambda: None, lambda _: None, lambda _: None)  # type: ignore[arg-type,return-value]
        self.clock_us = lambda: int(self.now * 1e6)
        members.net = object()  # type: ignore[assignment]
        members.last_seen[2] = self.now
        unused: Any = None
        self.snapshots = OutgoingSnapshots(0, loop, self.node, wal, members, unused, unused)
        monkeypatch.setattr(
            self.snapshots,
            "keep_from",
            lambda keep: keep if self.sent_from is None else min(keep, self.sent_from),
        )
        self.disk: Any = SimpleNamespace(has_ample_space=True)
        self.log = LogRetention(self.node, wal, members, self.snapshots, self.disk)
        self.last = 0

    def append(self, *sizes: int) -> None:
        """Appends the entries of one Ready."""
        self.log.on_appended(self.last + 1, sum(sizes))
        self.last += len(sizes)

    def need(self, index: int) -> None:
        """Makes member 2 need the log from `index` on."""
        self.node.progress[2] = SimpleNamespace(keep_from=lambda: index)

    def kept(self) -> int:
        """Returns how many entries are kept before the last one if all are flushed."""
        self.log.update_limit()
        return self.last - self.log.keep_from(self.last)


def test_a_single_append_may_exceed_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    retention = Retention(monkeypatch)
    retention.append(4 * KEPT)
    retention.append(*[KEPT] * 5)
    for _ in range(10):
        retention.append(10)
    assert retention.kept() <= 15


@pytest.mark.parametrize("behind", ["a member", "a snapshot"])
def test_the_log_is_kept_for_a_lagging_member_up_to_a_limit(
    behind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    retention = Retention(monkeypatch)
    retention.log.tail_bytes = KEPT // 16  # kept even if no member needs it
    retention.log.step_bytes = KEPT // 128
    for _ in range(100):
        retention.append(1000)
    assert retention.kept() < 100
    if behind == "a snapshot":
        retention.sent_from = 10
        assert retention.kept() == 90
    else:
        retention.need(10)
        assert retention.log.keep_from(100) == 10
    for _ in range(3000):
        retention.append(1000)
    most = (KEPT + 2 * retention.log.step_bytes) // 1000
    print(f"\nkept for {behind}: {retention.kept()} entries of 1,000 bytes, bound {most}")
    assert KEPT // 1000 - 20 <= retention.kept() <= most


def test_the_limit_grows_with_the_size_of_a_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise a member would receive one large snapshot after another and never catch up."""
    retention = Retention(monkeypatch)
    retention.append(1000)
    retention.need(1)
    retention.snapshots.catching_up[2] = 10 * KEPT
    retention.snapshots.transfers[2] = None  # type: ignore[assignment]
    for _ in range(15_000):
        retention.append(1000)
        retention.kept()
    assert retention.kept() == retention.last - 1
    retention.disk.has_ample_space = False
    assert retention.kept() <= KEPT // 1000 + 300
    retention.disk.has_ample_space = True
    retention.snapshots.transfers.clear()
    assert retention.kept() == retention.last - 1  # the member now catches up from the log
    retention.now += ABSENT_SECONDS + 1
    assert retention.kept() <= KEPT // 1000 + 300 and not retention.snapshots.catching_up


def test_the_limit_grows_while_a_snapshot_is_created(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the copy of a large database would be too old for the log when it is complete."""
    retention = Retention(monkeypatch)
    retention.need(1)
    retention.snapshots.requested_file, retention.snapshots.database_bytes = 7, 10 * KEPT
    for _ in range(1500):
        retention.append(10_000)
        retention.kept()
    assert retention.kept() == retention.last - 1
    retention.snapshots.requested_file = None
    assert retention.kept() <= KEPT // 10_000 + 30


def test_nothing_is_kept_for_removed_members(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Fast path entries are not counted, so the retained log would grow until the disk is full."""
    retention = Retention(monkeypatch)
    assert retention.log.keep_from(50_000) == 1
    retention.node.configuration = Configuration((MemberID(1),))
    assert retention.log.keep_from(50_000) == 50_000


def test_the_log_is_cut_although_the_member_restarts_before_it_has_written_a_tail(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    tail_bytes, per_run = 20_000, 12
    parts = Retention(monkeypatch)
    monkeypatch.setattr(log_retention, "TAIL_BYTES", tail_bytes)
    disk = MemDisk()
    wal, kept_entries = make(disk), []
    for _ in range(8):
        kept = LogRetention(parts.node, wal, parts.log.members, parts.snapshots, parts.disk)
        for _ in range(per_run):
            save(wal, entries(wal.last_index + 1, 1, size=1000))
            kept.on_appended(wal.last_index, 1000)
            kept.cut(wal.last_index)
        kept_entries.append(wal.last_index - wal.first_index + 1)
        wal.close()
        wal = reopen(disk, known_durable_index=wal.last_index)
    wal.close()
    assert all(15 <= count <= 25 for count in kept_entries[1:]), kept_entries
