"""Tests how a database gets a tree that a later format has added."""

from __future__ import annotations

import multiprocessing
from contextlib import closing
from multiprocessing.connection import Connection
from pathlib import Path

from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import ReadTxn
from kvnode.base.limits import MIB
from kvnode.base.trees import TREE_COUNT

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


def write(store: LmdbStore, reader: Connection) -> None:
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


def test_a_new_tree_is_absent_until_a_write_commits(tmp_path: Path) -> None:
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    reader = context.Process(target=read, args=(str(tmp_path), theirs), daemon=True)
    reader.start()
    theirs.close()
    with ours, closing(LmdbStore(str(tmp_path), MIB)) as store:
        write(store, ours)
    reader.join()
