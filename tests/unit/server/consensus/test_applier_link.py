"""Consensus sends entries to the applier before they are committed.

Even if entries are replaced in the log, only committed ones are applied, once each and in order.
"""

import random
from dataclasses import astuple
from types import SimpleNamespace

import pytest

from kvnode.base.limits import QUEUE_BYTES
from kvnode.net.frames import Feed, Frame
from kvnode.raft.types import Entry
from kvnode.server.applier.pending_entries import PendingEntries, split_entries
from kvnode.server.consensus.applier_link import DEFERRED_MAX, ApplierLink


class Harness:
    """A real ApplierLink between a fake log and a fake applier."""

    def __init__(self) -> None:
        self.log: list[Entry] = []
        self.pending = PendingEntries()
        self.applied: list[bytes] = []
        self.frames: list[tuple[int, int]] = []  # commit index and entry count of each frame
        self.last_parts: tuple[bytes, ...] = ()
        self.retries: list[object] = []
        loop = SimpleNamespace(turn_within=self.later)
        self.link = ApplierLink(self, loop)  # type: ignore[arg-type]
        self.peer = self.link.peer = SimpleNamespace(queued_bytes=0)  # type: ignore[assignment]
        self.committed = 0

    @property
    def last_index(self) -> int:
        return len(self.log)

    def entries(self, lo: int, hi: int, _: int) -> list[tuple[int, int, int, bytes]]:
        return [tuple(entry) for entry in self.log[lo - 1 : hi - 1]]  # type: ignore[misc]

    def later(self, *call: object) -> None:
        self.retries.append(call)

    def term(self, index: int) -> int:
        return self.log[index - 1].term

    def send(self, _: object, kind: int, *parts: bytes) -> None:
        assert kind == Frame.FEED
        self.last_parts = parts
        data = b"".join(parts)
        commit, term, entries = astuple(Feed.decode(data))
        assert term == (self.term(commit) if commit else 0)
        self.frames.append((commit, len(split_entries(entries))))
        self.pending.feed(data, len(self.applied))
        batch, _ = self.pending.take(1 << 30)
        self.applied += [bytes(raw[24:]) for _, _, raw in batch]

    def append(self, first: int, term: int, data: list[bytes], small: bool) -> None:
        """Appends the entries of a Ready, replacing the log from index `first` on."""
        new = [Entry(first + i, term, 0, d) for i, d in enumerate(data)]  # type: ignore[arg-type]
        del self.log[first - 1 :]
        self.log += new
        self.link.offer(new, small)

    def feed(self) -> None:
        self.link.feed(self, self.committed)  # type: ignore[arg-type]

    def check(self) -> None:
        self.link.check()
        self.pending.check()
        assert self.applied == [entry.data for entry in self.log[: len(self.applied)]]
        assert len(self.applied) <= self.committed


def test_entries_wait_in_the_log_while_the_applier_holds_too_many() -> None:
    harness = Harness()
    harness.append(1, 1, [bytes(QUEUE_BYTES)], False)
    harness.append(1, 2, [bytes(QUEUE_BYTES)], False)  # a replaced entry no longer counts
    harness.append(2, 2, [b"two"], False)
    harness.committed = 2
    harness.feed()
    assert harness.frames == [(0, 1), (0, 1), (1, 0)] and harness.retries
    harness.link.on_applied(1)
    harness.feed()
    assert harness.applied[1:] == [b"two"]


def test_entries_sent_early_and_then_replaced_are_not_applied() -> None:
    harness = Harness()
    harness.append(1, 1, [b"first"], True)
    harness.append(2, 1, [b"lost a"], True)
    harness.append(3, 1, [b"lost b"], True)
    harness.committed = 1
    harness.feed()
    for index, data in enumerate([b"kept a", b"kept b", b"kept c"], 2):
        harness.append(index, 2, [data], True)
    harness.committed = 4
    harness.feed()
    harness.check()
    assert harness.applied == [b"first", b"kept a", b"kept b", b"kept c"]


def test_a_small_entry_is_sent_with_its_commit_index() -> None:
    harness = Harness()
    harness.append(1, 1, [b"lone"], True)
    harness.feed()
    assert harness.frames == []
    harness.committed = 1
    harness.feed()
    assert harness.frames == [(1, 1)] and harness.applied == [b"lone"]


def test_a_large_entry_is_sent_early_and_small_ones_share_a_frame() -> None:
    harness = Harness()
    harness.append(1, 1, [b"large"], False)
    assert harness.frames == [(0, 1)]
    harness.append(2, 1, [b"small"], True)
    harness.append(3, 1, [b"small too"], True)
    assert harness.frames == [(0, 1)]
    harness.committed = 2
    harness.feed()
    assert harness.frames[1:] == [(2, 2)] and harness.applied == [b"large", b"small"]


def test_the_deferred_entries_are_bounded() -> None:
    harness = Harness()
    for index in range(1, DEFERRED_MAX + 2):
        harness.append(index, 1, [b"small"], True)
    assert harness.frames == [(0, DEFERRED_MAX + 1)] and not harness.link.deferred


def test_a_full_backlog_delays_entries_but_not_the_commit_index() -> None:
    harness = Harness()
    harness.append(1, 1, [b"one"], False)
    harness.peer.queued_bytes = harness.link.queued_bytes_max
    harness.append(2, 1, [b"two"], False)
    harness.committed = 2
    harness.feed()
    assert harness.applied == [b"one"] and len(harness.retries) == 1
    harness.peer.queued_bytes = 0
    harness.feed()
    assert harness.applied == [b"one", b"two"] and len(harness.retries) == 1


def test_entries_sent_early_leave_no_gap() -> None:
    harness = Harness()
    harness.peer.queued_bytes = harness.link.queued_bytes_max
    harness.append(1, 1, [b"one"], False)
    harness.peer.queued_bytes = 0
    harness.append(2, 1, [b"two"], False)
    assert harness.frames == []
    harness.committed = 2
    harness.feed()
    assert harness.frames == [(2, 2)] and harness.applied == [b"one", b"two"]


def test_a_new_applier_receives_the_entries_it_lacks() -> None:
    harness = Harness()
    harness.append(1, 1, [b"one", b"two", b"three"], False)
    harness.committed = 2
    harness.feed()
    harness.pending.clear()
    harness.link.resume_after(2)
    harness.committed = 3
    harness.feed()
    assert harness.applied == [b"one", b"two", b"three"]


@pytest.mark.quick_cases(20)
@pytest.mark.parametrize("seed", range(60))
def test_only_the_committed_log_is_applied(seed: int) -> None:
    rng = random.Random(seed)
    harness, term, count = Harness(), 1, 0
    for _ in range(400):
        what = rng.random()
        if what < 0.55:
            first = len(harness.log) + 1
            if rng.random() < 0.15 and first > harness.committed + 1:
                term += 1
                first = rng.randrange(harness.committed + 1, first + 1)
            data = [b"%d" % (count + i) for i in range(rng.choice([1, 1, 1, 3]))]
            count += len(data)
            harness.append(first, term, data, rng.random() < 0.8)
        elif what > 0.97:
            harness.pending.clear()  # a new applier connects
            harness.link.resume_after(len(harness.applied))
        elif what > 0.9:
            harness.peer.queued_bytes = harness.link.queued_bytes_max - harness.peer.queued_bytes
        elif what < 0.8:
            harness.committed = rng.randint(harness.committed, len(harness.log))
        harness.feed()
        harness.check()
    harness.committed, harness.peer.queued_bytes = len(harness.log), 0
    harness.feed()
    harness.check()
    assert len(harness.applied) == len(harness.log)


def test_an_entry_reaches_the_link_without_a_copy() -> None:
    harness, data = Harness(), bytes(1000)
    harness.append(1, 1, [data], small=False)
    assert harness.last_parts[-1] is data
