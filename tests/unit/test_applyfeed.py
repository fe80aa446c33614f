"""What goes ahead to an applier: whatever is replaced in the log, only what is committed there is
applied, each entry once and in order; through consensus' end of the link."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from kvnode._core.consensus.applyfeed import BACKLOG_BYTES, ApplierLink, ApplyFeed
from kvnode.net.frames import PAIR, Frame, split_entries
from kvnode.raft.types import Entry
from kvnode.server.applier.pending import Pending


class Ends:
    """The log, the link and the applier of one consensus, as far as entries go."""

    def __init__(self) -> None:
        self.log: list[Entry] = []
        self.pending = Pending()
        self.applied: list[bytes] = []
        self.told: list[tuple[int, int]] = []   # border and number of entries of each frame
        self.again: list[object] = []
        self.link = ApplierLink(self, SimpleNamespace(turn_within=self.later), ApplyFeed())   # type: ignore[arg-type]
        self.peer = self.link.peer = SimpleNamespace(backlog=0)   # type: ignore[assignment]
        self.committed = 0

    @property
    def last_index(self) -> int:
        return len(self.log)

    def entries(self, lo: int, hi: int, _: int) -> list[tuple[int, int, int, bytes]]:
        return [tuple(entry) for entry in self.log[lo - 1 : hi - 1]]   # type: ignore[misc]

    def later(self, *call: object) -> None:
        self.again.append(call)

    def term(self, index: int) -> int:
        return self.log[index - 1].term

    def send(self, _: object, kind: int, *parts: bytes) -> None:
        assert kind == Frame.FEED
        data = b"".join(parts)
        self.told.append((PAIR.unpack_from(data)[0], len(split_entries(data, PAIR.size))))
        self.pending.feed(data, len(self.applied))
        batch, _ = self.pending.take(1 << 30)
        self.applied += [bytes(raw[24:]) for _, _, raw in batch]

    def append(self, first: int, term: int, data: list[bytes], small: bool) -> None:
        """A Ready's entries, which replace what is in the log from `first` on."""
        new = [Entry(first + i, term, 0, d) for i, d in enumerate(data)]   # type: ignore[arg-type]
        del self.log[first - 1 :]
        self.log += new
        link = self.link
        link.ahead.persist(new, small, link.fed(), link.send_entries)

    def feed(self) -> None:
        self.link.feed(self, self.committed)   # type: ignore[arg-type]

    def check(self) -> None:
        assert self.applied == [entry.data for entry in self.log[: len(self.applied)]]
        assert len(self.applied) <= self.committed


def test_entries_that_went_ahead_and_were_replaced_are_not_applied() -> None:
    ends = Ends()
    ends.append(1, 1, [b"first"], True)
    ends.append(2, 1, [b"lost a"], True)
    ends.append(3, 1, [b"lost b"], True)
    ends.committed = 1
    ends.feed()
    for index, data in enumerate([b"kept a", b"kept b", b"kept c"], 2):
        ends.append(index, 2, [data], True)
    ends.committed = 4
    ends.feed()
    ends.check()
    assert ends.applied == [b"first", b"kept a", b"kept b", b"kept c"]


def test_a_small_entry_goes_with_its_border() -> None:
    ends = Ends()
    ends.append(1, 1, [b"lone"], True)
    ends.feed()
    assert ends.told == []
    ends.committed = 1
    ends.feed()
    assert ends.told == [(1, 1)] and ends.applied == [b"lone"]


def test_a_large_entry_and_one_behind_another_go_ahead() -> None:
    ends = Ends()
    ends.append(1, 1, [b"large"], False)
    assert ends.told == [(0, 1)]
    ends.append(2, 1, [b"small"], True)
    ends.append(3, 1, [b"small too"], True)
    assert ends.told == [(0, 1)] * 3
    ends.committed = 2
    ends.feed()
    assert ends.told[3:] == [(2, 0)] and ends.applied == [b"large", b"small"]


def test_without_room_entries_wait_and_the_border_does_not() -> None:
    ends = Ends()
    ends.append(1, 1, [b"one"], False)
    ends.peer.backlog = BACKLOG_BYTES
    ends.append(2, 1, [b"two"], False)
    ends.committed = 2
    ends.feed()
    assert ends.applied == [b"one"] and len(ends.again) == 1
    ends.peer.backlog = 0
    ends.feed()
    assert ends.applied == [b"one", b"two"] and len(ends.again) == 1


def test_what_goes_ahead_leaves_no_gap() -> None:
    ends = Ends()
    ends.peer.backlog = BACKLOG_BYTES
    ends.append(1, 1, [b"one"], False)
    ends.peer.backlog = 0
    ends.append(2, 1, [b"two"], False)
    assert ends.told == []
    ends.committed = 2
    ends.feed()
    assert ends.told == [(2, 2)] and ends.applied == [b"one", b"two"]


def test_another_applier_is_sent_what_it_lacks() -> None:
    ends = Ends()
    ends.append(1, 1, [b"one", b"two", b"three"], False)
    ends.committed = 2
    ends.feed()
    ends.pending.clear()
    ends.link.ahead.begin(2)
    ends.committed = 3
    ends.feed()
    assert ends.applied == [b"one", b"two", b"three"]


@pytest.mark.parametrize("seed", range(60))
def test_only_the_committed_log_is_applied(seed: int) -> None:
    rng = random.Random(seed)
    ends, term, count = Ends(), 1, 0
    for _ in range(400):
        what = rng.random()
        if what < 0.55:
            first = len(ends.log) + 1
            if rng.random() < 0.15 and first > ends.committed + 1:
                term += 1
                first = rng.randrange(ends.committed + 1, first + 1)
            data = [b"%d" % (count + i) for i in range(rng.choice([1, 1, 1, 3]))]
            count += len(data)
            ends.append(first, term, data, rng.random() < 0.8)
        elif what > 0.97:
            ends.pending.clear()   # another applier, which greets
            ends.link.ahead.begin(len(ends.applied))
        elif what > 0.9:
            ends.peer.backlog = BACKLOG_BYTES - ends.peer.backlog
        elif what < 0.8:
            ends.committed = rng.randint(ends.committed, len(ends.log))
        ends.feed()
        ends.check()
    ends.committed, ends.peer.backlog = len(ends.log), 0
    ends.feed()
    ends.check()
    assert len(ends.applied) == len(ends.log)
