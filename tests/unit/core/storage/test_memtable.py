"""The invariants of memtable.pyx (T), layered_store.pyx (L) and memtable_registry.py (R)."""

import os
import random
import resource
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.memtable import Memtable
from kvnode._core.storage.store_txn import ReadTxn, StoreError
from kvnode.base import failpoint
from kvnode.base.limits import MIB
from kvnode.base.system.system_calls import memfd_create
from kvnode.base.trees import TREE_COUNT, TREE_KEYS, TREE_REVS
from kvnode.storage.memtable_registry import MemtableRegistry
from tests.ext import table_stress
from tests.ext.memory_store import MemStore
from tests.oracle.store import OracleStore, OracleTxn
from tests.support.in_memory.memtables import flush, read_while_writing, write_oldest
from tests.unit.core.storage.store_scripts import assert_equal, operations, perform


class Died(BaseException):
    """The writer's process has ended at a failpoint."""


def die() -> bool:
    raise Died


def open_pair(memory_bytes: int = MIB) -> tuple[LayeredStore, LayeredStore, MemtableRegistry]:
    """Returns a writer, a reader that finds the tables as another process would, and the list."""
    base, registry = MemStore(), MemtableRegistry()
    return LayeredStore(base, registry, 1, memory_bytes), LayeredStore(base, registry, 1), registry


def put(store: LayeredStore, **items: bytes) -> None:
    with store.begin_write() as txn:
        for key, value in items.items():
            txn.put(TREE_KEYS, key.encode(), value)
        txn.commit()


def content(store: LayeredStore) -> dict[str, bytes]:
    with store.begin_read() as txn:
        return {key.decode(): value for key, value in txn.items(TREE_KEYS)}


class Layers(RuleBasedStateMachine):
    """L1 to L4, and R1: no step of a flush and no death of the writer changes what anyone reads."""

    def __init__(self) -> None:
        super().__init__()
        self.writer, self.reader, self.registry = open_pair(64 * MIB)
        self.oracle = OracleStore(TREE_COUNT)
        self.held: list[tuple[ReadTxn, OracleTxn]] = []

    def transact(self, script: list[tuple], commit: bool) -> None:
        reference = self.oracle.begin_write()
        with self.writer.begin_write() as txn:
            for operation in script:
                perform(operation, txn, reference)
            assert_equal(txn, reference)
            self.reads_equal_the_oracle()
            if commit:
                txn.commit()
                reference.commit()

    def step(self, action: Callable[[], object], point: str | None) -> None:
        """Runs `action`. With a `point`, the writer dies there, and a new one takes over."""
        if point is None:
            action()
            return
        failpoint.put(point, die)
        try:
            with pytest.raises(Died):
                action()
        finally:
            failpoint.put(point, None)
        self.reads_equal_the_oracle()
        self.restart()

    points = st.sampled_from([None, None, "tables-sent", "tables-listed"])

    @precondition(lambda self: len(self.writer.tables) < 3)
    @rule(script=operations, commit=st.sampled_from([True, True, True, False]))
    def write(self, script: list[tuple], commit: bool) -> None:
        self.transact(script, commit)

    @precondition(lambda self: len(self.writer.tables) == 1)
    @rule(point=points)
    def freeze(self, point: str | None) -> None:
        self.step(self.writer.freeze, point)

    @precondition(lambda self: len(self.writer.tables) > 1)
    @rule(drop=st.booleans(), point=points)
    def flush_oldest(self, drop: bool, point: str | None) -> None:
        write_oldest(self.writer)
        if drop:
            self.step(self.writer.drop_flushed, point)

    @rule(script=operations)
    def bypass(self, script: list[tuple]) -> None:
        flush(self.writer)
        self.writer.bypass(partial(self.transact, script, True))

    @rule()
    def restart(self) -> None:
        self.writer = LayeredStore(self.writer.base, self.registry, 1, self.writer.memory_bytes)

    @rule()
    def hold_a_snapshot(self) -> None:
        self.held = [*self.held[-1:], (self.reader.begin_read(), self.oracle.begin_read())]

    @invariant()
    def reads_equal_the_oracle(self) -> None:
        with self.reader.begin_read() as txn:
            assert_equal(txn, self.oracle.begin_read())
        for txn, expected in self.held:
            assert_equal(txn, expected)


TestLayers = Layers.TestCase
TestLayers.settings = settings(max_examples=40, stateful_step_count=25)


def test_threads_see_only_whole_commits() -> None:
    """T1, T2. tests/faults/test_thread_sanitizer.py runs this too."""
    read_while_writing(8 * MIB)


def test_a_killed_writer_leaves_its_last_commit() -> None:
    """T3. The delay only varies the instruction at which the writer dies."""
    for attempt in range(10):
        ready, say_ready = os.pipe()
        with open(memfd_create("table"), "rb") as file:
            if (pid := os.fork()) == 0:
                table = Memtable(file.fileno(), 64 * MIB)
                os.write(say_ready, b".")
                table_stress.write(table, 50_000)
                os._exit(0)
            os.read(ready, 1)
            time.sleep(attempt / 2000)
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            assert table_stress.check(Memtable(file.fileno()))
        os.close(ready)
        os.close(say_ready)


def mappings(table: Memtable | int) -> list[str]:
    """Returns the permissions of each mapping of a table, or of its inode, in this process."""
    inode = table if isinstance(table, int) else table.inode
    lines = [line.split() for line in Path("/proc/self/maps").read_text().splitlines()]
    return [line[1] for line in lines if line[4] == str(inode) and "memtable" in line[5]]


def test_only_the_creator_can_write_a_table() -> None:
    """T4, L4."""
    writer, reader, registry = open_pair()
    put(writer, a=b"1")
    assert content(reader) == {"a": b"1"}
    assert sorted(mappings(writer.tables[0])) == ["r--s", "rw-s"]
    with pytest.raises(StoreError, match="read-only"):
        reader.begin_write()
    writer = LayeredStore(writer.base, registry, 1, MIB)
    put(writer, b=b"2")
    assert mappings(writer.tables[1]) == ["r--s", "r--s"]
    assert content(reader) == {"a": b"1", "b": b"2"}


def test_a_flushed_table_goes_with_its_last_reader() -> None:
    """L3."""
    writer, reader, _ = open_pair()
    put(writer, a=b"1")
    inode = writer.tables[0].inode
    with reader.begin_read() as stalled:
        flush(writer)
        put(writer, a=b"2")
        assert content(reader) == {"a": b"2"}
        assert stalled.get(TREE_KEYS, b"a") == b"1"
        assert mappings(inode) == ["r--s"]
    assert mappings(inode) == []


def test_a_reader_that_is_overtaken_starts_again() -> None:
    """L2: two flushes happen after the reader has listed the tables."""

    class Overtaken(MemtableRegistry):
        def __init__(self) -> None:
            super().__init__()
            self.meanwhile: list[Callable[[], None]] = []

        def files(self, generation: int) -> ExitStack:
            with ExitStack() as stack:
                files = stack.enter_context(super().files(generation))
                while self.meanwhile:
                    self.meanwhile.pop()()
                return Lent(stack.pop_all(), files)

    class Lent(ExitStack):
        def __init__(self, stack: ExitStack, files: list[int]) -> None:
            super().__init__()
            self.push(stack)
            self.files = files

        def __enter__(self) -> list[int]:
            return self.files

    def write_and_flush() -> None:
        flush(writer)
        put(writer, a=b"2", b=b"2")
        flush(writer)

    base, registry = MemStore(), Overtaken()
    writer, reader = LayeredStore(base, registry, 1, MIB), LayeredStore(base, registry, 1)
    put(writer, a=b"1")
    registry.meanwhile.append(write_and_flush)
    assert content(reader) == {"a": b"2", "b": b"2"}


def allocated_bytes(registry: MemtableRegistry) -> int:
    with registry.files(1) as files:
        return sum(os.fstat(fd).st_blocks * 512 for fd in files)


def test_all_tables_stay_within_the_memory() -> None:
    """T5, L5."""
    writer, reader, registry = open_pair(16 * MIB)
    assert allocated_bytes(registry) <= 16 << 10
    put(writer, first=bytes(6 * MIB))
    writer.freeze()
    put(writer, second=bytes(6 * MIB))
    with pytest.raises(StoreError, match="does not fit"):
        put(writer, **{f"key {n}": bytes(100) for n in range(50_000)})
    assert writer.full
    assert 15 * MIB < allocated_bytes(registry) <= 16 * MIB + (32 << 10)  # whole pages
    assert list(content(reader)) == ["first", "second"]
    flush(writer)
    writer.bypass(lambda: put(writer, third=bytes(20 * MIB)))
    assert not writer.full and allocated_bytes(registry) <= 16 << 10
    assert list(content(reader)) == ["first", "second", "third"]


def test_a_flush_replaces_the_estimate_of_the_used_bytes() -> None:
    def used(store: LayeredStore | MemStore) -> int:
        with store.begin_read() as txn:
            return txn.used_bytes()

    writer, reader, _ = open_pair()
    put(writer, big=bytes(5000))
    assert used(reader) > 8192
    writer.freeze()
    put(writer, small=bytes(100))
    before = used(reader)
    write_oldest(writer)
    assert used(reader) == before, "a table that is in the base and still listed counts once"
    writer.drop_flushed()
    assert 100 < used(reader) - used(writer.base) < 200
    flush(writer)
    assert used(reader) == used(writer.base)


def test_many_keys_in_any_order() -> None:
    """The oracle's scripts are too short to build a skip list of several levels."""
    writer, reader, _ = open_pair(32 * MIB)
    rng, expected = random.Random(1), {}
    for round_number in range(4):
        items = {f"/registry/{rng.randrange(30_000)}": b"%d" % round_number for _ in range(10_000)}
        put(writer, **items)
        expected |= items
        if round_number == 0:
            flush(writer)
        elif round_number == 1:
            writer.freeze()
    assert list(content(reader).items()) == sorted(expected.items())
    with reader.begin_read() as txn:
        assert txn.entries(TREE_KEYS) == len(expected)
        assert all(txn.get(TREE_KEYS, key.encode()) == value for key, value in expected.items())


def test_runs_of_keys_in_order_between_other_keys() -> None:
    """A run needs no search, until it meets another key, turns back or changes the tree."""
    writer, reader, _ = open_pair(32 * MIB)
    rng, expected = random.Random(1), {TREE_KEYS: set(), TREE_REVS: set()}
    for _ in range(300):
        tree, start = rng.choice(list(expected)), rng.randrange(100_000)
        numbers = range(start, start + rng.randrange(1, 200), rng.choice([1, 3]))
        keys = [number.to_bytes(8) + bytes(8) for number in numbers]
        expected[tree].update(keys)
        with writer.begin_write() as txn:
            for key in keys:
                txn.put(tree, key, key)
            txn.commit()
    with reader.begin_read() as txn:
        for tree, keys in expected.items():
            assert [key for key, _ in txn.items(tree)] == sorted(keys)
            assert all(txn.get(tree, key) == key for key in keys)
            # A seek descends through the upper levels of the skip list, which a scan never uses.
            assert all(next(iter(txn.items(tree, key)))[0] == key for key in list(keys)[:300])


def test_an_append_must_follow_the_keys_of_every_layer() -> None:
    writer, _, _ = open_pair()
    with writer.begin_write() as txn:
        txn.append(TREE_REVS, b"m", b"")
        txn.commit()
    for move_down in (lambda: None, writer.freeze, partial(flush, writer)):
        move_down()
        with writer.begin_write() as txn, pytest.raises(StoreError, match="does not sort last"):
            txn.append(TREE_REVS, b"c", b"")


def test_readers_of_a_withdrawn_generation_fail() -> None:
    writer, reader, registry = open_pair()
    put(writer, a=b"1")
    LayeredStore(MemStore(), registry, 2, MIB)
    assert content(reader) == {"a": b"1"}
    registry.keep_only(2)
    with pytest.raises(StoreError, match="generation 1 is no longer in use"):
        LayeredStore(writer.base, registry, 1).begin_read()


def test_a_reader_without_free_descriptors_finds_new_tables() -> None:
    writer, reader, _ = open_pair()
    put(writer, a=b"1")
    writer.freeze()
    put(writer, b=b"2")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(map(int, os.listdir("/proc/self/fd")))
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 1, limits[1]))
    with ExitStack() as exhaust:
        exhaust.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        with pytest.raises(OSError, match="Too many open files"):
            while True:
                exhaust.callback(os.close, os.dup(0))
        assert content(reader) == {"a": b"1", "b": b"2"}
