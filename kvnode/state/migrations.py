"""The changes to the database that come with each format. CONTRIBUTING.md has an example.

A migration runs inside the transaction of the entry that puts its format in force. So it happens
on every member at the same index, and after a crash it happens whole or not at all. A new cluster
runs all migrations when it chooses its format.
Callers: server/applier/open_state, server/offline_snapshot.

Invariants:
  1. A migration depends only on the replicated data, so not on the member table or on freeing.
  2. It does not commit, and leaves alone what `_core/state/machine` also holds in memory.
  3. It is short, because writes wait for it. Old records are best left as they are.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode._core.storage.store_txn import WriteTxn
from kvnode.base.versions import require_readable
from kvnode.state.members import MemberTable

Migration = Callable[[WriteTxn], None]

MIGRATIONS: dict[int, Migration] = {}
"""By the format that they lead to. A format needs none if old data stays valid."""


def migrations_between(old: MemberTable, new: MemberTable) -> list[Migration]:
    """Returns the migrations of a configuration change, in order. Errors: NewerFormatError."""
    require_readable("the cluster", new.format)
    formats = range(old.format_in_force + 1, new.format_in_force + 1)
    return [MIGRATIONS[format] for format in formats if format in MIGRATIONS]
