"""Copies the readable entries of a corrupt database's trees into another store.

LMDB trusts its pages, so a corrupt or unreadable one can end the process. Each pass over a tree
therefore runs in a child process, which sends the entries through a pipe. If a pass stops early,
another one starts at the end of the tree, and runs backward.

The children use the package `lmdb`, because it can read backward, and without a lock file.

Invariant: the database's folder does not change.
"""

import faulthandler
import os
import resource
import struct
from collections.abc import Generator, Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import BinaryIO, NoReturn

import lmdb

from kvnode._core.state.stored_records import is_lease, may_be_chunk
from kvnode._core.storage.lmdb_store import TREE_NAMES, LmdbStore, maybe_checked_value
from kvnode.base.limits import MIB
from kvnode.base.trees import TREE_COUNT, TREE_LEASES, TREE_REVS, TREE_SESSIONS, TREES
from kvnode.base.versions import FORMAT_FIRST
from kvnode.storage.store import MAP_ONLY_THE_FILE

# The pipe carries the tree's count of entries, and then the lengths, key and value of each entry.
COUNT = struct.Struct("<Q")
LENGTHS = struct.Struct("<II")
KEY_BYTES_MAX = 511
SESSION_KEY_BYTES = 8
ENTRY_BYTES_MIN = 8  # in the file
TRANSACTION_BYTES = 8 * MIB
STDERR = 2


class TreeCopy:
    """Copies one tree of the database file `path` into `store`. Blocking. Errors: DiskError."""

    def __init__(self, path: Path, tree: int, store: LmdbStore) -> None:
        self.path = path
        self.tree = tree
        self.store = store
        self.expected_count: int | None = None
        """The number of entries that the tree claims to have, or None if it can't be opened."""
        self.count = 0
        self.corrupt_keys: set[bytes] = set()
        """The keys of the entries that were left out. They may be corrupt themselves."""
        self.is_ordered = True
        self.copy()
        if not self.has_seen_all:
            self.copy(backward=True)

    @property
    def has_seen_all(self) -> bool:
        """Whether each entry was either copied, or is in `corrupt_keys`."""
        return self.is_ordered and self.count + len(self.corrupt_keys) == self.expected_count

    @property
    def is_intact(self) -> bool:
        return self.has_seen_all and not self.corrupt_keys

    def copy(self, start: bytes = b"", backward: bool = False) -> None:
        """Runs one pass. If it has a `start`, it ends at the first entry that is copied already."""
        previous = b""
        with closing(self._batches(start, backward)) as batches:
            for batch in batches:
                is_done = False
                with self.store.begin_write() as txn:
                    for key, value in batch:
                        if previous and (key >= previous if backward else key <= previous):
                            self.is_ordered = False
                        previous = key
                        if txn.get(self.tree, key) is None:
                            txn.put(self.tree, key, value)
                            self.count += 1
                        elif start:
                            is_done = True
                    txn.commit()
                if is_done:
                    return

    def _batches(self, start: bytes, backward: bool) -> Generator[list[tuple[bytes, bytes]]]:
        """Yields the intact entries of a pass, in a list for each transaction."""
        reader, writer = os.pipe()
        if not (pid := os.fork()):
            os.close(reader)
            _send_entries(writer, self.path, self.tree, start, backward)
        os.close(writer)
        try:
            with open(reader, "rb") as pipe:
                if count := pipe.read(COUNT.size):
                    (self.expected_count,) = COUNT.unpack(count)
                while batch := list(self._receive_batch(pipe)):
                    yield batch
        finally:
            os.waitpid(pid, 0)  # The pipe is closed, so the child's next write ends it.

    def _receive_batch(self, pipe: BinaryIO) -> Iterator[tuple[bytes, bytes]]:
        size = 0
        while size < TRANSACTION_BYTES and len(lengths := pipe.read(LENGTHS.size)) == LENGTHS.size:
            key, stored = map(pipe.read, LENGTHS.unpack(lengths))
            value = maybe_checked_value(self.tree, key, stored)
            if value is not None and _is_valid(self.tree, key, value):
                size += len(key) + len(value)
                yield key, value
            else:
                self.corrupt_keys.add(key)


def _is_valid(tree: int, key: bytes, value: bytes) -> bool:
    if tree == TREE_REVS:
        return may_be_chunk(key, value)
    if tree == TREE_LEASES:
        return is_lease(key, value)
    if tree == TREE_SESSIONS:
        return len(key) == SESSION_KEY_BYTES
    return 0 < len(key) <= KEY_BYTES_MAX


def _send_entries(fd: int, path: Path, tree: int, start: bytes, backward: bool) -> NoReturn:
    """Runs in the child. The parent notices any failure by the entries that are missing."""
    try:
        faulthandler.disable()
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        os.dup2(os.open(os.devnull, os.O_WRONLY), STDERR)
        env = lmdb.open(
            str(path),
            map_size=MAP_ONLY_THE_FILE,
            subdir=False,
            readonly=True,
            lock=False,
            max_dbs=TREE_COUNT,
        )
        if TREES[tree].since_format > FORMAT_FIRST and env.stat()["entries"] <= tree:
            os.write(fd, COUNT.pack(0))  # The tree has not been created yet.
            os._exit(0)
        database = env.open_db(TREE_NAMES[tree], create=False)
        with env.begin(database) as txn, txn.cursor() as cursor, open(fd, "wb") as pipe:
            os.write(fd, COUNT.pack(txn.stat(database)["entries"]))
            if not start or cursor.set_range(start):
                entries = cursor.iterprev() if backward else cursor.iternext()
                # Corrupt pages can form a cycle.
                for key, value in islice(entries, path.stat().st_size // ENTRY_BYTES_MIN):
                    pipe.write(LENGTHS.pack(len(key), len(value)) + key + value)
                    pipe.flush()  # The next step may end the process.
    finally:
        os._exit(0)
