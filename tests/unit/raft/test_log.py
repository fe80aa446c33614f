"""Compares `RaftLog` with a plain list of entries, and tests what it keeps in memory."""

from collections.abc import Callable
from itertools import accumulate, count
from random import Random

import pytest

from kvnode.base.limits import MIB
from kvnode.raft.configuration import Configuration, ConfigurationChange, encode_change
from kvnode.raft.errors import LogCompactedError
from kvnode.raft.log import PendingWrite, RaftLog
from kvnode.raft.types import ENTRY_CONFIGURATION, ENTRY_NORMAL, Entry, Snapshot
from tests.unit.raft.memory import MemoryStorage

CHANGE = encode_change(ConfigurationChange(()))


@pytest.mark.parametrize("compacted", range(1, 7))
def test_a_new_term_forgets_the_terms_that_are_compacted(compacted: int) -> None:
    terms = [0, 1, 1, 2, 3, 3, 4, 5]  # by index
    storage = MemoryStorage(Configuration((1,)))
    log = RaftLog(storage, 0, 0, 0, 0)
    for term in terms[1:-1]:
        log.append_own(term, ENTRY_NORMAL, b"")
    storage.list += log.take_unhanded()
    storage.compact(compacted)
    log.append_own(terms[-1], ENTRY_NORMAL, b"")

    kept = terms.index(terms[compacted])
    assert [log.term(index) for index in range(kept, len(terms))] == terms[kept:]
    with pytest.raises(LogCompactedError):
        log.term(kept - 1)


class Follower:
    """A `RaftLog` under random steps, and the list of entries that it should be equal to."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.storage = MemoryStorage(Configuration((1,)))
        self.log = RaftLog(self.storage, 0, 0, 0, 0)
        self.entries = [Entry(0, 0, ENTRY_NORMAL, b"")]  # by index
        self.disk = self.entries.copy()  # also keeps what the storage has compacted
        self.writes: list[tuple[int, list[Entry]]] = []
        self.numbers = count(1)
        self.term = 1

    def receive(self) -> None:
        """Appends some entries that the log has, and then some that extend or replace its end."""
        random, log = self.random, self.log
        kept = random.choice([log.last_index, random.randint(log.committed, log.last_index)])
        if kept < log.last_index or random.random() < 0.3:
            self.term += 1
        known = self.entries[random.randint(log.committed, kept) + 1 : kept + 1]
        new = []
        for index in range(kept + 1, kept + 1 + random.randrange(4)):
            if random.random() < 0.3:
                new.append(Entry(index, self.term, ENTRY_CONFIGURATION, CHANGE))
            else:
                new.append(Entry(index, self.term, ENTRY_NORMAL, bytes(random.randrange(4))))
        if known or new:
            log.append_from(known + new)
        if new:
            self.entries[kept + 1 :] = new

    def start_write(self) -> None:
        number = next(self.numbers)
        pending = [self.disk, *(entries for _, entries in self.writes)]
        entries = self.log.take_unhanded()
        assert not set(entries).intersection(entry for some in pending for entry in some)
        self.writes.append((number, entries))
        self.log.in_flight.append(PendingWrite(number, self.log.handed, 0, 0, 0))

    def finish_write(self) -> None:
        if not self.writes:
            return
        number, entries = self.writes.pop(0)
        for entry in entries:
            self.disk[entry.index :] = [entry]
        self.storage.list = self.disk[self.storage.first_index :]
        assert self.log.persisted_to(number).number == number
        assert self.log.persisted_to(number) is None

    def commit(self) -> None:
        log = self.log
        committed, index = log.committed, self.random.randint(0, log.last_index)
        log.commit_to(index)
        assert log.committed == max(committed, index)
        while log.changes and log.changes[0][0] <= index:
            log.changes.popleft()

    def trim(self) -> None:
        log = self.log
        keep_after, bytes_max = self.random.randint(0, log.last_index), self.random.randrange(12)
        tail = log.tail.copy()
        while tail and tail[0].index <= log.persisted:
            if tail[0].index > keep_after and sum(len(entry.data) for entry in tail) <= bytes_max:
                break
            del tail[0]
        log.trim(keep_after, bytes_max)
        assert log.tail == tail

    def compact(self) -> None:
        self.storage.compact(self.random.randint(0, min(self.log.committed, self.log.persisted)))

    def restart(self) -> None:
        self.log = RaftLog(self.storage, 0, 0, min(self.log.committed, self.log.persisted), 0)
        self.entries = self.disk.copy()
        self.writes = []

    def step(self) -> None:
        frequent = [self.receive, self.start_write, self.finish_write]
        self.random.choice([*frequent * 3, self.commit, self.trim, self.compact, self.restart])()

    def check(self) -> None:
        log, entries, random = self.log, self.entries, self.random
        log.check()
        assert (log.last_index, log.last_term) == entries[-1][:2]
        assert log.persisted == max(entry.index for entry in set(entries) & set(self.disk))
        changes = [entry.index for entry in entries if entry.type == ENTRY_CONFIGURATION]
        assert [index for index, _ in log.changes] == [i for i in changes if i > log.committed]
        first = self.storage.first_index
        assert all(log.term(entry.index) == entry.term for entry in entries[first - 1 :])

        lo, bytes_max = random.randint(first, log.last_index + 1), random.randrange(12)
        available = entries[lo : log.tail_first if lo < log.tail_first else None]
        sizes = accumulate(len(entry.data) for entry in available)
        fitting = sum(size <= bytes_max for size in sizes)
        assert log.entries(lo, bytes_max) == available[: max(fitting, 1)]

        index, term = random.randint(0, log.last_index + 2), random.randint(0, self.term)
        expected = max(entry[:2] for entry in entries[: index + 1] if entry.term <= term)
        found = log.last_not_above(index, term)
        if found != expected:  # the search has stopped at a compacted entry
            assert expected[0] <= found[0] < first - 1 and found[1] == 0


@pytest.mark.full
def test_the_log_behaves_like_a_list() -> None:
    for seed in range(100):
        follower = Follower(seed)
        for _ in range(60):
            follower.step()
            follower.check()


@pytest.mark.full
def test_a_start_finds_each_uncommitted_change_once() -> None:
    """The log is read in pieces of 1 MiB."""
    large = encode_change(ConfigurationChange((), context=bytes(MIB)))
    storage = MemoryStorage(Configuration((1,)))
    storage.list = [Entry(index, 1, ENTRY_CONFIGURATION, large) for index in (1, 2, 3)]
    assert [index for index, _ in RaftLog(storage, 0, 0, 1, 0).changes] == [2, 3]


@pytest.mark.full
@pytest.mark.parametrize(
    ("invariant", "misuse"),
    [
        ("L1: no entry", lambda log: log.term(4)),
        ("L1: gap", lambda log: log.append_from([Entry(5, 2, ENTRY_NORMAL, b"")])),
        ("L1: terms", lambda log: log.append_own(1, ENTRY_NORMAL, b"")),
        ("L2", lambda log: log.append_from([Entry(2, 3, ENTRY_NORMAL, b"")])),
        ("L4: commit", lambda log: log.commit_to(4)),
        ("L4: snapshot", lambda log: log.restore(Snapshot(2, 3, Configuration((1,)), 1))),
    ],
)
def test_a_broken_invariant_fails_an_assertion(
    invariant: str, misuse: Callable[[RaftLog], object]
) -> None:
    storage = MemoryStorage(Configuration((1,)))
    storage.list = [Entry(index, 2, ENTRY_NORMAL, b"") for index in (1, 2, 3)]
    with pytest.raises(AssertionError, match=invariant):
        misuse(RaftLog(storage, 0, 0, committed=2, applied=0))
