"""The members' table on the applier's side: stored in the map, moved by entries, told to consensus.

Callers: server/applier/applier and server/applier/upkeep, which apply entries; rare, so it is
Python.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvnode._core.storage.lmdbstore import LmdbStore
from kvnode._core.storage.storetxn import TREE_META
from kvnode.net.frames import ENTRY, ONE, Frame
from kvnode.raft.configuration import decode_change
from kvnode.raft.types import ENTRY_CONFIGURATION
from kvnode.server.applier.loglink import LogLink
from kvnode.server.applier.statemap import StateMap
from kvnode.state.members import MemberTable

_TYPE_AT = 16   # of an entry's head


def stored_members(store: LmdbStore) -> bytes:
    """The table in a map; empty: none was stored yet."""
    with store.begin_read() as txn:
        return bytes(txn.get(TREE_META, b"members") or b"")


def members_behind(
    stored: bytes, entries: Iterable[tuple[int, int, memoryview]]
) -> bytes | None:
    """The table that entries lead to, None: they change nothing of it."""
    table: MemberTable | None = None
    for _, _, entry in entries:
        if entry[_TYPE_AT] == ENTRY_CONFIGURATION:
            table = MemberTable.decode(stored) if table is None else table
            table = table.apply(decode_change(bytes(entry[ENTRY.size :])))
    return None if table is None else table.encode()


class StoredMemberTable:
    """The table as the map has it."""

    def __init__(self, state: StateMap, consensus: LogLink) -> None:
        self.state = state
        self.consensus = consensus
        self.stored = stored_members(state.opened.store)

    def reload(self) -> None:
        """Another map is in use."""
        self.stored = stored_members(self.state.opened.store)
        self.tell()

    def moved(self, table: bytes | None) -> None:
        """What was applied changed the table."""
        if table is not None:
            self.stored = table
            self.tell()

    def tell(self) -> None:
        """MEMBERS to consensus."""
        applied = ONE.pack(self.state.machine.applied_index)
        self.consensus.send(Frame.MEMBERS, applied + self.stored)
