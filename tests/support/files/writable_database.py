"""Writes to an open generation as the applier would, and reads it back."""

import struct

from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.trees import TREE_KEYS, TREE_META, TREE_REVS
from kvnode.storage.store import WritableDatabase


def apply(database: WritableDatabase, index: int, count: int = 10) -> None:
    """Commits data together with its applied index, as the applier does."""
    with database.store.begin_write() as txn:
        for i in range(count):
            txn.put(TREE_KEYS, b"%d-%d" % (index % 7, i), b"v%d" % index)
        txn.append(TREE_REVS, struct.pack(">Q", index), b"r" * 200)
        txn.put(TREE_META, b"applied", struct.pack("<QQ", index, 1))
        txn.commit()
    database.flusher.committed()


def applied(database: WritableDatabase) -> int:
    with database.store.begin_read() as txn:
        return struct.unpack("<QQ", txn.get(TREE_META, b"applied") or bytes(16))[0]


def content(store: LayeredStore | LmdbStore) -> list[list[tuple[bytes, bytes]]]:
    with store.begin_read() as txn:
        return [list(txn.items(tree)) for tree in (TREE_META, TREE_REVS, TREE_KEYS)]
