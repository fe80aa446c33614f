"""The cost of a request does not depend on what is stored, or was deleted, next to its keys."""

import pytest

from kvnode._core.auth.records import records_end
from kvnode._core.state.machine import Machine
from kvnode._core.storage.layered_store import LayeredStore
from kvnode.base.codes import Code
from kvnode.base.limits import BLOCK_ENTRIES_MAX, MIB
from kvnode.base.trees import TREE_AUTH, TREE_HIST
from kvnode.storage.memtable_registry import MemtableRegistry
from tests.ext import key_index_probe
from tests.ext.memory_store import MemStore
from tests.oracle.requests import (
    Compact,
    Compare,
    Delete,
    LeaseGrant,
    LeaseRevoke,
    Publish,
    Put,
    Range,
    Request,
    Txn,
)
from tests.support.in_memory.memtables import flush
from tests.support.in_memory.state_machine import run

MANY = 1000
FEW_STEPS = 50
LONG = b"x" * 510


class Member:
    """A state machine on memtables. Its base counts the steps over entries that were flushed."""

    def __init__(self) -> None:
        self.base = MemStore()
        self.store = LayeredStore(self.base, MemtableRegistry(), 1, 256 * MIB)
        self.machine = Machine(self.store, 1, 1)

    def steps(self, *requests: Request) -> int:
        before = self.base.cursor_steps
        assert [run(self.machine, request)[0] for request in requests] == [Code.OK] * len(requests)
        return self.base.cursor_steps - before

    def put(self, prefix: bytes, count: int, lease: int = 0) -> None:
        self.steps(Publish(tuple(Put(prefix + b"%05d" % n, lease=lease) for n in range(count))))

    def free(self) -> None:
        self.steps(Put(b"\1mark"))
        self.steps(Compact(self.machine.revision))
        while self.machine.free_some(10_000):
            pass


def test_a_revoke_does_not_pass_the_earlier_keys_of_other_leases() -> None:
    member = Member()
    member.steps(LeaseGrant(1, 60), LeaseGrant(2, 60))
    member.put(b"k", MANY, lease=2)
    flush(member.store)
    member.put(b"k", MANY, lease=2)
    assert member.steps(LeaseRevoke(1)) < FEW_STEPS


@pytest.mark.parametrize("start", [b"", LONG, LONG * 3], ids=len)
def test_a_range_does_not_pass_the_freed_keys_after_it(start: bytes) -> None:
    member = Member()
    member.put(start + b"a/", 3)
    member.put(start + b"b/", MANY)
    member.put(start + b"c/", 1)
    flush(member.store)
    member.steps(Delete(start + b"b/", start + b"b0"))
    member.free()
    key, end = start + b"a/", start + b"a0"
    for request in (
        Txn((), (Put(b"\1mark"), Range(key, end))),
        Delete(key, end),
        Txn((Compare(key, 0, 3, number=99, end=end),), (Put(b"\1mark"),)),
    ):
        assert member.steps(request) < FEW_STEPS


def test_other_scans_do_not_pass_deleted_entries_after_their_end() -> None:
    member = Member()
    doomed = [
        (tree, b"\xff" * 12 + b"%08d" % n) for tree in (TREE_HIST, TREE_AUTH) for n in range(MANY)
    ]
    with member.store.begin_write() as txn:
        for revision in range(2, 40):
            key_index_probe.write(txn, revision, 0, b"k", b"")
        for tree, name in doomed:
            txn.put(tree, name, b"")
        txn.commit()
    flush(member.store)
    with member.store.begin_write() as txn:
        for tree, name in doomed:
            txn.delete(tree, name)
        before = member.base.cursor_steps
        assert key_index_probe.at(txn, b"k", 2)[0] == (2, 0)
        assert list(txn.items(TREE_AUTH, b"u", records_end(b"u"))) == []
        assert member.base.cursor_steps - before < FEW_STEPS


def test_long_keys_that_start_alike_take_linear_space_and_time() -> None:
    member, count = Member(), 3 * BLOCK_ENTRIES_MAX
    member.put(LONG, count)
    assert member.store.tables[0].used_bytes < 3000 * count
    member.put(b"y", 1)
    flush(member.store)
    before = member.base.cursor_steps
    for n in range(5):  # GC folds the changes into the block's counts each time
        member.steps(Delete(LONG + b"%05d" % n), Put(LONG[:-1] + b"y%d" % (9 - n)))
        member.free()
    assert member.base.cursor_steps - before < 3 * count
