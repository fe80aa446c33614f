"""Applies entries of the WAL to a stopped member's database, in memory.

Invariant: the database does not change. The entries may be uncommitted, so they are applied to a
private memtable that is never flushed.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager

from kvnode._core.state.machine import Machine
from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.limits import MIB
from kvnode.base.system import address_space
from kvnode.base.system.clock import random_u64
from kvnode.base.trees import TREE_META
from kvnode.base.versions import require_readable
from kvnode.net.frames import ENTRY
from kvnode.raft.configuration import decode_change
from kvnode.raft.types import ENTRY_CONFIGURATION, Entry
from kvnode.state.members import MemberTable
from kvnode.storage.layout import FIRST_GENERATION
from kvnode.storage.memtable_registry import MemtableRegistry

TABLE_BYTES = 8192 * MIB  # of address space; only the changes after the last flush take memory


@contextmanager
def with_private_memtable(database: LmdbStore) -> Iterator[LayeredStore]:
    """Yields a store whose writes stay in memory, and then closes the database."""
    with closing(MemtableRegistry()) as registry:
        table_bytes = address_space.spare_bytes(TABLE_BYTES)
        store = LayeredStore(database, registry, FIRST_GENERATION, table_bytes, random_u64())
        with closing(store):
            yield store


def apply_entries(store: LayeredStore, machine: Machine, entries: Iterable[Entry]) -> None:
    """Applies each entry in a transaction of its own. Errors: DiskError, NewerFormatError."""
    with store.begin_read() as txn:
        table = MemberTable.decode(txn.get(TREE_META, b"members") or b"")
    for index, term, kind, data in entries:
        entry = ENTRY.pack(index, term, kind, len(data)) + data
        if kind == ENTRY_CONFIGURATION:
            table = table.apply(decode_change(data))
            require_readable("the cluster", table.format)
            machine.apply(entry, respond=False, members=table.encode())
        else:
            machine.apply(entry, respond=False)
