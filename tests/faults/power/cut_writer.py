"""The process that writes while the power is cut (started by test_power_cut_store).

    python -m tests.faults.power.cut_writer STATE SEED STOP

STOP=0 writes until killed. STOP=n exits cleanly after n transactions. STOP=-n crashes instead, and
a second writer takes over the memtables and writes until killed.

A writer prints "open INDEX DIGEST", then "saved INDEX" for each flush, and "at INDEX" every few
transactions. Transaction i depends only on (SEED, i), so any state can be recomputed.
"""

import ctypes
import hashlib
import os
import random
import struct
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

from kvnode._core.mvcc.meta_values import applied_position
from kvnode._core.storage.store_txn import ReadTxn, WriteTxn
from kvnode.base.trees import TREE_KEYS, TREE_META, TREE_REVS
from kvnode.storage.flusher import FlushPolicy
from kvnode.storage.memtable_registry import MemtableRegistry
from kvnode.storage.store import open_for_write

KEYS = 3000
TREES = (TREE_META, TREE_REVS, TREE_KEYS)
REVS_KEPT = 400
Op = tuple[str, int, bytes, bytes]


def operations(seed: int, index: int) -> Iterator[Op]:
    """Yields transaction `index`: up to 100 key operations, one record and the applied index."""
    rng = random.Random(f"{seed}-{index}")
    for _ in range(rng.randint(1, 100)):
        key = b"key-%d" % rng.randrange(KEYS)
        if rng.random() < 0.25:
            yield "delete", TREE_KEYS, key, b""
            continue
        size = 100_000 if rng.random() < 0.001 else 3000 if rng.random() < 0.02 else 40
        yield "put", TREE_KEYS, key, rng.randbytes(8) * (size // 8)
    record = rng.randbytes(rng.choice((50, 300, 300, 5000)))
    yield "append", TREE_REVS, struct.pack(">Q", index), record
    if index > REVS_KEPT:
        yield "delete", TREE_REVS, struct.pack(">Q", index - REVS_KEPT), b""
    yield "put", TREE_META, b"applied", struct.pack("<QQ", index, 1)


def perform(txn: WriteTxn, op: Op) -> None:
    what, tree, key, val = op
    if what == "put":
        txn.put(tree, key, val)
    elif what == "append":
        txn.append(tree, key, val)
    else:
        txn.delete(tree, key)


class Model:
    """The trees as dictionaries, updated by the same transactions."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.index = 0
        self.trees: dict[int, dict[bytes, bytes]] = {tree: {} for tree in TREES}

    def forward(self, index: int) -> None:
        for i in range(self.index + 1, index + 1):
            for what, tree, key, val in operations(self.seed, i):
                if what == "delete":
                    self.trees[tree].pop(key, None)
                else:
                    self.trees[tree][key] = val
        self.index = max(self.index, index)

    def digest(self) -> str:
        return digest_of(sorted(self.trees[tree].items()) for tree in TREES)


def digest_of(trees: Iterator) -> str:
    digest = hashlib.sha256()
    for items in trees:
        for key, val in items:
            digest.update(struct.pack("<II", len(key), len(val)) + key + val)
        digest.update(b"end")
    return digest.hexdigest()


def store_digest(txn: ReadTxn) -> str:
    return digest_of(txn.items(tree) for tree in TREES)


def provoke(path: Path, seed: int) -> None:
    """Forces early writeback of random pages, especially the meta pages."""
    libc = ctypes.CDLL(None, use_errno=True)
    rng = random.Random(seed)
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    while True:
        pages = max(os.fstat(fd).st_size // 4096, 2)
        page = rng.randrange(2) if rng.random() < 0.3 else rng.randrange(pages)
        offset, size = ctypes.c_int64(page * 4096), ctypes.c_int64(4096 * rng.choice((1, 1, 8, 64)))
        libc.sync_file_range(fd, offset, size, 7)


def report(*words: object) -> None:
    print(*words, flush=True)


def write(root: Path, seed: int, registry: MemtableRegistry, stop: int) -> NoReturn:
    database = open_for_write(root, policy=FlushPolicy(0.03, 4 << 20), registry=registry)
    flusher = database.flusher
    with database.store.begin_read() as txn:
        first, _ = applied_position(txn)
        report("open", first, store_digest(txn))
    threading.Thread(
        target=provoke, args=(database.folder / "data.mdb", first), daemon=True
    ).start()
    index = first
    while True:
        if flusher.poll():
            report("saved", flusher.index)
        if flusher.must_wait():
            time.sleep(0.001)
            continue
        index += 1
        with database.store.begin_write() as txn:
            for op in operations(seed, index):
                perform(txn, op)
            txn.commit()
        flusher.committed()
        if index % 5 == 0:
            report("at", index)
        if index - first == -stop:
            os._exit(9)
        if index - first == stop:
            database.close_clean()
            report("saved", index)
            os._exit(0)


def main() -> None:
    root, seed, stop = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    registry = MemtableRegistry()
    if stop < 0 and os.fork():
        assert os.waitstatus_to_exitcode(os.wait()[1]) == 9
        stop = 0
    write(root, seed, registry, stop)


if __name__ == "__main__":
    main()
