"""Tests the WAL on a simulated disk: rotation, recycling, conflicts, cuts, snapshots and faults.

See test_corruption.py and test_recovery.py for recovery, test_space.py for the reservation of
space, and test_disk.py for the real disk.
"""

import errno
from itertools import combinations
from random import Random
from unittest.mock import Mock, patch

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from kvnode.base.errors import ConfigError, CorruptionError
from kvnode.storage.wal.disk import LogFailedError, NoSpaceError
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.state import LogState
from tests.oracle.wal_records import ListLog
from tests.support.in_memory.logs import all_entries, entries, make, reopen, save, sync
from tests.support.in_memory.memory_disk import MemDisk


def test_vote_survives_three_rounds_of_recycling() -> None:
    """The only hard state record gets overwritten, but each segment head carries a copy."""
    disk = MemDisk()
    log = make(disk)
    log.save_hard_state(7, 2, 0)
    log.save_configuration(b"voters 1 2 3", 1)
    names: set[str] = set()
    used = set()
    index = 1
    while len(names) < 12:
        save(log, entries(index, 3))
        index += 3
        names.update(n for n in disk.listdir("/wal") if n.endswith(".wal"))
        log.cut(index - 5)
        used.add(id(log.segments[-1].handle and disk.handles[log.segments[-1].handle]))
    assert len(used) <= 4, "segments must be recycled"
    assert log.state.term == 7 and len(log.segments) <= 3
    disk = disk.crash()
    log = reopen(disk, known_durable_index=index - 1)
    assert (log.state.term, log.state.vote, log.state.configuration) == (7, 2, b"voters 1 2 3")
    assert log.last_index == index - 1
    log.close()


@pytest.mark.parametrize(("entry_bytes", "zero_filled"), [(1000, 6), (30_000, 0)])
def test_a_growing_wal_zero_fills_only_for_small_writes(entry_bytes: int, zero_filled: int) -> None:
    disk = MemDisk()
    log = Log.create(disk, "/wal", LogState(1, 2), segment_bytes=1 << 17)
    before = disk.calls["fill_zeros"]
    while len(log.segments) < 7:
        save(log, [(log.last_index + 1, 1, 0, bytes(entry_bytes))])
        assert log.spares.expected() == 1
    assert disk.calls["fill_zeros"] - before == zero_filled
    written = all_entries(log)
    assert all_entries(reopen(disk.crash(), known_durable_index=log.last_index)) == written


def test_entries_are_durable_only_once_their_ticket_completes() -> None:
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.append(entries(1, 4))
    ticket = log.submit()
    assert log.completed() < ticket and log.durable_index == 0
    assert all_entries(log) == entries(1, 4), "entries in flight must be readable"
    log.append(entries(5, 20))
    assert all_entries(log) == entries(1, 24), "entries must be readable across a rotation"
    disk.writers[-1].step()
    assert log.completed() > ticket and log.durable_index == 24
    log.append(entries(10, 1, term=2))
    assert log.durable_index == 9 and log.last_index == 10
    log.append(entries(11, 1, term=2))
    log.submit()
    assert log.durable_index == 9
    log.append(entries(11, 1, term=3))
    disk.writers[-1].step()
    log.completed()
    assert log.durable_index == 10, "entry 11 is durable for term 2 but not for term 3"
    log.submit()
    disk.writers[-1].step()
    log.completed()
    assert log.durable_index == 11 and log.term(11) == 3


def test_replacing_an_entry_does_not_make_those_before_it_durable() -> None:
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.append(entries(1, 2))
    log.submit()
    log.append(entries(3, 4))
    log.append(entries(6, 1, term=2))
    assert log.durable_index == 0
    disk.writers[-1].step()
    log.completed()
    assert log.durable_index == 2


def test_submit_blocks_only_if_the_caller_asks_for_it() -> None:
    log = make(MemDisk())
    log.writer = writer = Mock(wraps=log.writer)
    log.append(entries(1, 1))
    log.submit()
    log.append(entries(2, 1))
    log.submit(here=True)
    assert [call.args[-1] for call in writer.submit.call_args_list] == [False, True]


def test_any_range_is_readable_while_some_of_it_is_in_flight() -> None:
    disk = MemDisk(lazy=True)
    log = make(disk)
    written = entries(1, 16)
    log.append(written[:4])
    sync(log, disk)
    for first in range(4, 16, 2):
        log.append(written[first : first + 2])
        log.submit()
    assert len(log.segments) == 2
    for lo, hi in combinations(range(1, 18), 2):
        assert log.entries(lo, hi, 1 << 20) == written[lo - 1 : hi - 1]


def test_a_read_takes_no_more_from_the_disk_than_its_records() -> None:
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.append(entries(1, 4, size=8))
    sync(log, disk)
    log.append(entries(5, 1, size=8))
    with patch.object(disk, "read", wraps=disk.read) as read:
        log.entries(2, 3, 1000)
        log.entries(5, 6, 1000)
    assert [call.args[2] for call in read.call_args_list] == [56]


def test_sizes_covers_every_entry_once() -> None:
    log = make(MemDisk())
    save(log, entries(1, 6, size=8))
    assert list(log.sizes(16)) == list(log.sizes(23)) == [(1, 112), (3, 112), (5, 112)]


def test_entries_respects_the_byte_limit() -> None:
    log = make(MemDisk())
    save(log, entries(1, 30, size=100))
    assert len(log.entries(1, 31, 1)) == 1
    assert [e[0] for e in log.entries(5, 31, 350)] == [5, 6, 7]
    assert log.entries(5, 9, 1 << 20) == entries(5, 4, size=100)
    for lo, hi in ((5, 32), (5, 5), (0, 5)):
        with pytest.raises(AssertionError):
            log.entries(lo, hi, 1)


def test_entries_may_reach_the_byte_limit_but_not_exceed_it() -> None:
    log = make(MemDisk())
    sizes = range(100, 1000, 100)
    save(log, [(index, 1, 0, bytes(size)) for index, size in enumerate(sizes, 1)])
    assert len(log.segments) == 2
    for count in range(2, 10):
        limit = sum(sizes[:count])
        assert len(log.entries(1, 10, limit)) == count
        assert len(log.entries(1, 10, limit - 1)) == count - 1


def test_record_larger_than_a_segment() -> None:
    disk = MemDisk()
    log = make(disk)
    big = [(1, 1, 0, b"a" * 10), (2, 1, 0, b"b" * 9000), (3, 1, 0, b"c" * 20_000), (4, 1, 0, b"")]
    save(log, big)
    save(log, entries(5, 40))
    assert all_entries(log) == big + entries(5, 40)
    log = reopen(disk.crash())
    assert all_entries(log) == big + entries(5, 40)
    log.cut(40)
    assert log.first_index <= 40 < log.last_index


def test_cut_keeps_the_entry_itself_and_its_term() -> None:
    disk = MemDisk()
    log = make(disk)
    save(log, entries(1, 60))
    for index in range(1, 61):
        log.cut(index)
        assert log.first_index <= index and log.term(index) == 1
    assert log.first_index > 40
    log = reopen(disk.crash(), known_durable_index=60)
    assert log.term(60) == 1 and log.term(log.first_index - 1) == 1
    with pytest.raises(CorruptionError, match="the store ends at"):
        reopen(disk.crash(), known_durable_index=3)
    with pytest.raises(AssertionError):
        log.cut(61)


def test_cut_removes_exactly_the_segments_before_that_of_the_entry() -> None:
    log = make(MemDisk())
    save(log, entries(1, 3, size=3000))
    assert [(log.cut(index), log.first_index) for index in (0, 1, 2)] == [(0, 1), (0, 1), (1, 2)]
    assert all_entries(log) == entries(2, 2, size=3000)


def test_a_head_has_the_term_of_the_entry_before_it() -> None:
    disk = MemDisk()
    log = make(disk)
    save(log, [(index, index, 0, bytes(300)) for index in range(1, 31)])
    assert log.cut(30)
    log = reopen(disk.crash(), known_durable_index=30)
    assert log.term(log.first_index - 1) == log.first_index - 1


def test_a_restarted_wal_can_be_cut_before_its_first_write() -> None:
    """On a full disk, there may be no write until a cut has made room."""
    disk = MemDisk()
    save(make(disk), entries(1, 15))
    assert reopen(disk.crash()).cut(15) == 1


def test_an_unknown_term_stays_unknown_in_the_next_head() -> None:
    disk = MemDisk()
    log = Log.create(disk, "/wal", LogState(1, 2, commit=5, snapshot_index=5), segment_bytes=4096)
    while len(log.segments) == 1:
        log.save_hard_state(3, 1, 5)
    sync(log, disk)
    assert log.cut(5) == 1
    assert reopen(disk.crash()).table.term(5) is None


def test_the_term_of_the_snapshot_is_known_after_a_cut() -> None:
    log = make(MemDisk())
    log.save_snapshot(10, 3, b"", 0, "g")
    save(log, entries(11, 40, term=4))
    log.cut(50)
    assert (log.term(10), log.term(11)) == (3, None)


@pytest.mark.parametrize("later_entries", [0, 30])
def test_the_whole_state_survives_a_restart(later_entries: int) -> None:
    """It comes from the records, or from a head if their segment was cut."""
    disk = MemDisk()
    log = make(disk)
    save(log, entries(1, 9))
    log.save_snapshot(3, 1, b"old", 2, "g")
    log.save_hard_state(7, 4, 8)
    log.save_configuration(b"new", 6)
    save(log, entries(10, later_entries))
    log.cut(log.last_index)
    state = LogState(0xC1, 0xA1, 7, 4, 8, b"new", 6, 3, 1, "g")
    assert log.state == state
    assert reopen(disk.crash(power=True), known_durable_index=log.last_index).state == state


def test_a_snapshot_of_existing_entries_lowers_no_index() -> None:
    disk = MemDisk()
    log = make(disk)
    log.append(entries(1, 9))
    log.save_hard_state(1, 0, 8)
    sync(log, disk)
    log.save_snapshot(5, 1, b"voters", 4, "g")
    assert (log.durable_index, log.last_index, log.state.commit) == (9, 9, 8)
    sync(log, disk)
    state = reopen(disk.crash()).state
    assert (state.commit, state.configuration_index) == (8, 4)


@pytest.mark.parametrize(("term", "last"), [(2, 3), (3, 5), (4, 3)])
def test_a_snapshot_keeps_later_entries_only_if_its_own_entry_matches(term: int, last: int) -> None:
    disk = MemDisk()
    log = make(disk)
    save(log, [(index, index, 0, b"") for index in range(1, 6)])
    log.save_snapshot(3, term, b"", 0, "g")
    sync(log, disk)
    for wal in (log, reopen(disk.crash())):
        assert (wal.last_index, wal.table.term(3)) == (last, term)


@pytest.mark.parametrize("index", [4, 5])
def test_the_snapshot_index_must_increase(index: int) -> None:
    log = make(MemDisk())
    log.save_snapshot(5, 1, b"", 0, "g")
    with pytest.raises(AssertionError, match="must increase"):
        log.save_snapshot(index, 1, b"", 0, "g")


def test_snapshot_replaces_the_wal() -> None:
    disk = MemDisk()
    log = make(disk)
    save(log, entries(1, 30))
    log.save_snapshot(10, 1, b"conf", 4, "g2")
    assert (log.first_index, log.last_index, log.term(10)) == (11, 30, 1)
    log.save_snapshot(100, 5, b"conf2", 90, "g3")
    assert (log.first_index, log.last_index, log.term(100)) == (101, 100, 5)
    save(log, entries(101, 30, term=5))
    assert log.durable_index == 130 and log.state.commit == 100
    log.cut(100)
    log = reopen(disk.crash(), known_durable_index=20)
    assert (log.first_index, log.last_index, log.term(100)) == (101, 130, 5)
    assert (log.state.generation, log.state.configuration) == ("g3", b"conf2")
    assert all_entries(log) == entries(101, 30, term=5)


def test_snapshot_is_durable_only_once_its_ticket_completes() -> None:
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.append(entries(1, 20))
    log.submit()
    disk.writers[-1].step()
    log.completed()
    log.save_snapshot(15, 9, b"", 0, "g")
    log.submit()
    assert log.last_index == 15 and log.durable_index == 14
    disk.writers[-1].step()
    log.completed()
    assert log.durable_index == 15


def test_a_segment_stays_until_the_next_head_is_durable() -> None:
    """The snapshot record is durable, but its copy in the new segment head is not yet."""
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.save_snapshot(50, 3, b"conf", 49, "g")
    log.submit()
    disk.writers[-1].step()
    log.completed()
    while len(log.segments) == 1:
        log.save_hard_state(3, 1, 50)
    assert log.cut(50) == 0
    log.submit()
    assert log.cut(50) == 0
    assert reopen(disk.crash(), known_durable_index=50).state.generation == "g"
    disk.writers[-1].step()
    log.completed()
    assert log.cut(50) == 1
    assert reopen(disk.crash(), known_durable_index=50).state.vote == 1


def test_wal_of_another_member_is_rejected() -> None:
    disk = MemDisk()
    make(disk).close()
    with pytest.raises(ConfigError, match="own data directory"):
        reopen(disk, cluster_id=0xC1, member_id=0xA2)
    with pytest.raises(ConfigError, match="cluster"):
        reopen(disk, cluster_id=1)
    assert not disk.handles
    reopen(disk, cluster_id=0xC1, member_id=0xA1).close()


def test_committed_entries_are_not_replaced() -> None:
    log = make(MemDisk())
    save(log, entries(1, 5))
    log.save_hard_state(1, 0, 3)
    with pytest.raises(AssertionError):
        log.append(entries(3, 1, term=2))
    log.append(entries(4, 1, term=2))
    with pytest.raises(AssertionError, match="gap"):
        log.append(entries(6, 1))


@pytest.mark.parametrize("call", ["pwrite", "fdatasync", "rename", "fsync_dir"])
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_failed_write_or_fsync_is_fatal(call: str, code: int) -> None:
    """After the first failure, nothing is acknowledged or retried."""
    disk = MemDisk(2)
    log = make(disk, spares=2)
    save(log, entries(1, 5))
    disk.fail(call, code)
    acknowledged = log.durable_index
    with pytest.raises(LogFailedError, match="must stop"):
        for i in range(6, 40):
            save(log, entries(i, 1))
            acknowledged = log.durable_index
    calls = dict(disk.calls)
    for again in (
        log.submit,
        log.completed,
        lambda: log.append(entries(7, 1)),
        lambda: log.save_hard_state(1, 1, 1),
        lambda: log.save_configuration(b"", 1),
        lambda: log.reserve_space(1),
        lambda: log.entries(1, 2, 1),
        lambda: log.cut(1),
    ):
        with pytest.raises(LogFailedError):
            again()
    log.close()
    assert disk.calls == calls, "the log must not retry"
    log = reopen(disk.crash(), known_durable_index=acknowledged)
    assert log.last_index >= acknowledged
    save(log, entries(log.last_index + 1, 3))


def test_no_space_for_a_segment_leaves_the_wal_usable() -> None:
    disk = MemDisk(3)
    log = make(disk)
    disk.fail("allocate", errno.ENOSPC)
    disk.fail("fill_zeros", errno.ENOSPC)
    index = 1
    with pytest.raises(NoSpaceError):
        while True:
            save(log, entries(index, 2))
            index += 2
    assert log.spares.error is not None and not log.spares.ready
    assert log.last_index == index - 1 == log.durable_index
    before = log.last_index
    with pytest.raises(NoSpaceError):
        log.append(entries(index, 50))
    assert log.last_index == before
    with pytest.raises(NoSpaceError):
        log.append(entries(before, 50))  # would replace the last entry
    assert log.last_index == before == log.durable_index
    disk.faults.clear()
    log.spares.retry()
    log.completed()
    assert log.spares.error is None and log.spares.ready
    save(log, entries(index, 50))
    assert all_entries(log) == entries(1, index + 49)


def test_close_leaves_a_synced_mark_and_refuses_use() -> None:
    disk = MemDisk()
    log = make(disk)
    save(log, entries(1, 3))
    log.append(entries(4, 1))
    log.close()
    log.close()
    for call in (log.submit, log.completed):
        with pytest.raises(AssertionError, match="closed"):
            call()
    assert not disk.handles
    disk = disk.crash(power=True)
    log = reopen(disk)
    assert log.last_index == 4
    assert disk.calls.get("pwrite", 0) == 0, "opening a clean log must not write to it"


def test_close_waits_for_the_writer_and_then_fsyncs_the_last_mark() -> None:
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.append(entries(1, 15))
    file = disk.handles[log.segments[-1].handle]
    log.close()
    assert log.durable_index == 15 and file.synced == file.data


def test_close_reports_a_failure_of_the_last_write() -> None:
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.append(entries(1, 1))
    disk.fail("pwrite")
    with pytest.raises(LogFailedError, match="nothing after index 0 is durable"):
        log.close()
    assert not disk.handles


class LogMachine(RuleBasedStateMachine):
    """Compares the WAL with a list under random operations, process crashes and power cuts."""

    @initialize(seed=st.integers(0, 1 << 20))
    def begin(self, seed: int) -> None:
        self.disk = MemDisk(seed)
        self.log = make(self.disk)
        self.model = ListLog()
        self.term = 1
        self.hard = (0, 0, 0)
        self.rng = Random(seed)

    def commit(self) -> int:
        return max(self.hard[2], self.log.state.snapshot_index)

    @rule(count=st.integers(1, 20), size=st.integers(0, 900))
    def append(self, count: int, size: int) -> None:
        new = entries(self.model.last + 1, count, self.term, size)
        save(self.log, new)
        self.model.append(new)

    @precondition(lambda self: self.model.last > self.commit())
    @rule(back=st.integers(0, 30), count=st.integers(1, 8))
    def conflict(self, back: int, count: int) -> None:
        self.term += 1
        new = entries(max(self.commit() + 1, self.model.last - back), count, self.term, 77)
        save(self.log, new)
        self.model.append(new)

    @rule(vote=st.integers(0, 3), up=st.integers(0, 10))
    def hard_state(self, vote: int, up: int) -> None:
        self.hard = (self.term, vote, min(self.model.last, self.commit() + up))
        self.log.save_hard_state(*self.hard)
        assert self.log.submit() <= self.log.completed()

    @rule(back=st.integers(0, 20))
    def cut(self, back: int) -> None:
        self.log.cut(max(0, self.commit() - back))

    @rule(up=st.integers(1, 30), keep=st.booleans())
    def snapshot(self, up: int, keep: bool) -> None:
        index = self.commit() + up
        term = self.log.term(index)
        keep = keep and term is not None
        if not keep:
            self.term += 1
            term = self.term
        self.log.save_snapshot(index, term, b"c%d" % index, index, "g")
        self.model.snapshot(index, keep)
        self.hard = (self.log.state.term, self.log.state.vote, self.log.state.commit)
        assert self.log.submit() <= self.log.completed()

    @rule(power=st.booleans(), clean=st.booleans())
    def restart(self, power: bool, clean: bool) -> None:
        state = self.log.state
        if clean:
            self.log.close()
        self.disk = self.disk.crash(power)
        self.log = reopen(self.disk, known_durable_index=self.commit())
        assert self.log.state == state
        assert self.log.durable_index == self.model.last

    @rule()
    def read(self) -> None:
        log = self.log
        assert log.last_index == self.model.last
        got = all_entries(log)
        assert got == self.model.get(log.first_index, log.last_index + 1)
        for i in range(log.first_index, log.last_index + 1):
            assert log.term(i) == got[i - log.first_index][1]

    def teardown(self) -> None:
        if hasattr(self, "log"):
            self.read()


TestLogMachine = LogMachine.TestCase
TestLogMachine.settings = settings(max_examples=80, stateful_step_count=30)


@pytest.mark.parametrize("earlier", [0, 1])
def test_an_entry_larger_than_a_segment_is_written_only_into_reserved_space(earlier: int) -> None:
    """A failed reservation refuses one entry, but a failed write ends the process."""
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.append(entries(1, earlier))
    large = entries(earlier + 1, 1, size=20_000)
    disk.fail("allocate", errno.ENOSPC)
    assert not log.reserve_space(20_000)
    with pytest.raises(NoSpaceError):
        log.append(large)
    assert log.last_index == earlier

    disk.faults.clear()
    log.append(large)
    file = disk.handles[log.segments[-1].handle]
    reserved = len(file.data)
    ticket = log.submit()
    while log.completed() < ticket:
        disk.writers[-1].step()
    assert len(file.data) == reserved
    assert all_entries(reopen(disk.crash(power=True))) == entries(1, earlier) + large


@pytest.mark.parametrize("size", [8, 4097])
def test_an_impossible_segment_size_creates_no_file(size: int) -> None:
    disk = MemDisk()
    with pytest.raises(ConfigError, match="multiple of 8"):
        make(disk, segment_bytes=size)
    assert not disk.names
    make(disk).close()
    with pytest.raises(ConfigError, match="multiple of 8"):
        reopen(disk, segment_bytes=size)


def test_a_possible_segment_size_is_used_as_given() -> None:
    disk = MemDisk()
    assert make(disk, segment_bytes=8192).segment_bytes == 8192
    assert reopen(disk.crash(), segment_bytes=8192).segment_bytes == 8192


def test_a_wal_starts_with_the_state_that_it_was_created_with() -> None:
    disk = MemDisk()
    state = LogState(1, 2, 3, 4, 5, b"voters", 4, 5, 2, "g1")  # its head has no padding
    Log.create(disk, "/wal", state, segment_bytes=4096)
    log = reopen(disk.crash(power=True))
    assert (log.state, log.first_index, log.last_index) == (state, 6, 5)


def test_a_wal_is_never_created_over_another() -> None:
    disk = MemDisk()
    make(disk).close()
    with pytest.raises(AssertionError, match="already exists"):
        make(disk)
