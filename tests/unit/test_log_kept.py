"""How far back the log is kept for members that are behind."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvnode.base.ids import MemberID
from kvnode.raft.configuration import Configuration
from kvnode.server.consensus import keptlog
from kvnode.server.consensus.keptlog import KeptLog
from kvnode.server.consensus.memberlinks import MemberLinks
from kvnode.server.consensus.snapshots import SILENT_SECONDS, SnapshotTransfers

KEPT = 1 << 20


class Keeping:
    """A log that begins at 1, and members that need what they are said to need."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(keptlog, "TAIL_BYTES", KEPT)
        monkeypatch.setattr(keptlog, "BEHIND_BYTES", KEPT)
        self.sent_from: int | None = None
        self.node: Any = SimpleNamespace(
            id=MemberID(1), configuration=Configuration((MemberID(1), MemberID(2))),
            progress={},
        )
        self.now = 100.0
        wal: Any = SimpleNamespace(first_index=1)
        start: Any = SimpleNamespace(config=SimpleNamespace(snapshot_send_rate_bytes=0))
        loop: Any = self
        members = MemberLinks(loop, lambda: None, lambda _: None)   # type: ignore[arg-type,return-value]
        self.clock_us = lambda: int(self.now * 1e6)
        members.net = object()   # type: ignore[assignment]
        members.last_seen[2] = self.now
        nobody: Any = None
        self.snapshots = SnapshotTransfers(
            start, loop, self.node, wal, members, nobody, nobody, nobody)
        monkeypatch.setattr(self.snapshots, "keep_from", lambda keep: (
            keep if self.sent_from is None else min(keep, self.sent_from)))
        self.disk: Any = SimpleNamespace(roomy=True)
        self.log = KeptLog(self.node, wal, members, self.snapshots, self.disk)
        self.last = 0

    def append(self, *sizes: int) -> None:
        """One Ready's entries."""
        self.log.on_appended(self.last + 1, sum(sizes))
        self.last += len(sizes)

    def need(self, index: int) -> None:
        """Make member 2 need the log from `index` on."""
        self.node.progress[2] = SimpleNamespace(keep_from=lambda: index)

    def kept(self) -> int:
        """Entries kept below the last one when the checkpoint is at the end."""
        return self.last - self.log.keep_from(self.last)


def test_entries_beyond_the_bound_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    keeping = Keeping(monkeypatch)
    keeping.append(4 * KEPT)
    keeping.append(*[KEPT] * 5)
    for _ in range(10):
        keeping.append(10)
    assert keeping.kept() <= 15


@pytest.mark.parametrize("behind", ["a member", "a snapshot"])
def test_the_log_is_kept_for_who_is_behind_within_its_bound(
    behind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    keeping = Keeping(monkeypatch)
    keeping.log.tail_bytes = KEPT // 16      # what is kept for nobody in particular
    keeping.log.mark_bytes = KEPT // 128
    for _ in range(100):
        keeping.append(1000)
    assert keeping.kept() < 100
    if behind == "a snapshot":
        keeping.sent_from = 10
        assert keeping.kept() == 90
    else:
        keeping.need(10)
        assert keeping.log.keep_from(100) == 10
    for _ in range(3000):
        keeping.append(1000)
    most = (KEPT + 2 * keeping.log.mark_bytes) // 1000
    print(f"\nkept for {behind}: {keeping.kept()} entries of 1,000 bytes, bound {most}")
    assert KEPT // 1000 - 20 <= keeping.kept() <= most


def test_the_log_is_kept_for_as_much_as_a_large_snapshot_takes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With less a member would be sent one large file after another, and never catch up."""
    keeping = Keeping(monkeypatch)
    keeping.append(1000)
    keeping.need(1)
    keeping.snapshots.fed[2] = 10 * KEPT
    keeping.snapshots.transfers[2] = None   # type: ignore[assignment]
    for _ in range(15_000):
        keeping.append(1000)
        keeping.kept()
    assert keeping.kept() == keeping.last - 1
    keeping.disk.roomy = False
    assert keeping.kept() <= KEPT // 1000 + 300
    keeping.disk.roomy = True
    keeping.snapshots.transfers.clear()
    assert keeping.kept() == keeping.last - 1   # it is sent the log now
    keeping.now += SILENT_SECONDS + 1
    assert keeping.kept() <= KEPT // 1000 + 300 and not keeping.snapshots.fed


def test_nothing_is_kept_for_others_that_are_members_no_more(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Entries of the fast lane are not counted: what is kept would grow until the disk is full."""
    keeping = Keeping(monkeypatch)
    assert keeping.log.keep_from(50_000) == 1
    keeping.node.configuration = Configuration((MemberID(1),))
    assert keeping.log.keep_from(50_000) == 50_000
