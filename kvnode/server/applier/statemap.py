"""An open map with its state machine and its member table.

Role: applies entries, and grows the map when it is full. The machine is replaced when the map
grows, is defragmented or is replaced by a snapshot, so callers must not keep a reference to it.
Callers: server/applier/applier and its helpers.

The reserved address space is so large that growth is rare. When it is used up, LMDB aborts the
transaction with MDB_MAP_FULL. The machine is then unusable but the store is intact
(_core/storage/lmdbstore, invariant 4). Readers adopt the new size with their next snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TypeVar

from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdbstore import LmdbStore
from kvnode._core.storage.storetxn import TREE_META
from kvnode.base.errors import DiskError
from kvnode.net.frames import ENTRY
from kvnode.raft.configuration import decode_change
from kvnode.raft.types import ENTRY_CONFIGURATION
from kvnode.server.applier.pending import Entry
from kvnode.state.members import MemberTable
from kvnode.storage.store import Opened

log = logging.getLogger("applier")

GROWTH_FACTOR = 2
_TYPE_OFFSET = 16   # in an entry's header

Result = TypeVar("Result")


class StateMap:
    """The callbacks in `before_growth` must stop this process's long reads of the map."""

    def __init__(self, opened: Opened, load_machine: Callable[[LmdbStore], Machine]) -> None:
        self.opened = opened
        self.load_machine = load_machine
        self.before_growth: list[Callable[[], None]] = []
        self.load()

    def load(self) -> None:
        """Loads the machine and the encoded member table (empty if none is stored) from the map."""
        self.machine = self.load_machine(self.opened.store)
        with self.opened.store.begin_read() as txn:
            self.members = txn.get(TREE_META, b"members") or b""

    def apply(self, batch: list[Entry], respond: bool) -> tuple[list[tuple[int, bytes]], bool]:
        """Applies entries in one transaction.

        Returns the results per gateway incarnation (if `respond`), and whether the batch contained
        a membership change.
        """
        members = None
        for _, _, entry in batch:
            if entry[_TYPE_OFFSET] == ENTRY_CONFIGURATION:
                change = decode_change(bytes(entry[ENTRY.size :]))
                members = MemberTable.decode(members or self.members).apply(change).encode()
        data = batch[0][2] if len(batch) == 1 else b"".join([entry for _, _, entry in batch])
        results = self.write(lambda machine: machine.apply(data, respond, members))
        self.members = members or self.members
        return results, members is not None

    def write(self, transaction: Callable[[Machine], Result]) -> Result:
        """Runs one transaction. If the map is full, grows it and retries. Errors: DiskError."""
        store = self.opened.store
        while True:
            try:
                return transaction(self.machine)
            except DiskError:
                if not store.map_full:
                    raise
            for stop_reading in self.before_growth:
                stop_reading()
            before = store.info()["map_bytes"]
            store.grow(before * GROWTH_FACTOR)
            fields = {"from-bytes": before, "to-bytes": store.info()["map_bytes"]}
            log.info("enlarged the map", extra={"fields": fields})
            self.load()
