"""Applies random logs, and prints a digest of all trees after each entry.

Each release runs this file too, so it imports only what all versions have. The standard input
is a JSON list of [the work budget, [entries in hex]].
"""

import hashlib
import json
import sys
import tempfile
from contextlib import closing

from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdb_store import TREE_NAMES, LmdbStore


def digest(store: LmdbStore) -> str:
    with store.begin_read() as txn:
        rows = [(tree, row) for tree in range(len(TREE_NAMES)) for row in txn.items(tree)]
    return hashlib.sha256(repr(rows).encode()).hexdigest()


if __name__ == "__main__":
    for number, (work_max, entries) in enumerate(json.load(sys.stdin)):
        with tempfile.TemporaryDirectory() as folder, closing(LmdbStore(folder, 1 << 28)) as store:
            machine = Machine(store, 1, 1, work_max=work_max, block_max=3)
            for entry in entries:
                machine.apply(bytes.fromhex(entry))
                machine.free_some(1000)
                print(f"log {number}, entry {machine.applied_index}: {digest(store)}")
