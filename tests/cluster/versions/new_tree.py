"""Checks how a database gets a new tree. test_two_builds.py runs this with the second build."""

from __future__ import annotations

import multiprocessing
import sys
from multiprocessing.connection import Connection

from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import TREE_COUNT, ReadTxn
from kvnode.base.limits import MIB

TREE = TREE_COUNT - 1
EMPTY: tuple[object, ...] = (None, [], 0)
FILLED = (b"v", [(b"k", b"v")], 1)


def content(txn: ReadTxn) -> tuple[object, ...]:
    return txn.get(TREE, b"k"), list(txn.items(TREE)), txn.entries(TREE)


def read(folder: str, writer: Connection) -> None:
    """Has the database open in another process, like a gateway."""
    writer.recv()
    store = LmdbStore(folder, MIB, readonly=True)
    with store.begin_read() as before:
        writer.send(content(before))
        writer.recv()
        with store.begin_read() as after:
            writer.send((content(before), content(after)))


def write(folder: str, reader: Connection) -> None:
    store = LmdbStore(folder, MIB)
    with store.begin_write() as txn:
        assert not txn.delete(TREE, b"k") and content(txn) == EMPTY
        txn.commit()
    with store.begin_write() as txn:
        txn.put(TREE, b"k", b"lost")  # not committed, as in a power cut
    reader.send("open")
    assert reader.recv() == EMPTY and store.tree_bytes(TREE) == 0
    with store.begin_read() as before, store.begin_write() as txn:
        txn.put(TREE, b"k", b"v")
        txn.commit()
        with store.begin_read() as after:
            assert (content(before), content(after)) == (EMPTY, FILLED)
    reader.send("written")
    assert reader.recv() == (EMPTY, FILLED)


if __name__ == "__main__":
    ours, theirs = multiprocessing.Pipe()
    multiprocessing.Process(target=read, args=(sys.argv[1], theirs), daemon=True).start()
    theirs.close()
    write(sys.argv[1], ours)
