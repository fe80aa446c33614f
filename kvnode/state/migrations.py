"""The changes to the database that come with each format. CONTRIBUTING.md has an example.

A migration runs inside the transaction of the entry that puts its format in force. So it happens
on every member at the same index, and after a crash it happens whole or not at all. A new cluster
runs all migrations when it chooses its format. Before an upgrade is finished, each member
rehearses them on its own data (server/consensus/upgrade).
Callers: server/applier/state_writer, server/offline/snapshot.

Invariants:
  1. A migration depends only on the replicated data, so not on the member table or on freeing.
  2. It does not commit, and leaves alone what `_core/state/machine` also holds in memory.
  3. It is short, because writes wait for it. Old records are best left as they are.
  4. It has no effect outside its transaction, because a rehearsal aborts that.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial

from kvnode._core.storage.store import Store
from kvnode._core.storage.store_txn import WriteTxn
from kvnode.base.errors import DiskError, KvnodeError
from kvnode.base.versions import require_readable
from kvnode.state.members import MemberTable

Migration = Callable[[WriteTxn], None]

MIGRATIONS: dict[int, Migration] = {}
"""By the format that they lead to. A format needs none if old data stays valid."""

# The stores raise a DiskError for these too, but the migration is their cause.
_INVALID_WRITE = re.compile("key is empty or longer|append of a key|append to a tree")


class MigrationError(KvnodeError):
    """A migration has raised an exception, and would do so again on the same data."""


def migrations_between(old: MemberTable, new: MemberTable) -> list[Migration]:
    """Returns the migrations of a configuration change, in order. Errors: NewerFormatError.

    They raise MigrationError, DiskError or MemoryError.
    """
    require_readable("the cluster", new.format)
    formats = range(old.format_in_force + 1, new.format_in_force + 1)
    return [partial(_migrate, format) for format in formats if format in MIGRATIONS]


def _migrate(format: int, txn: WriteTxn) -> None:
    try:
        MIGRATIONS[format](txn)
    except Exception as error:
        if isinstance(error, DiskError | MemoryError) and not _INVALID_WRITE.search(str(error)):
            raise
        raise MigrationError(f"the migration to format {format} failed: {error!r}") from error


class _RehearsalTxn(WriteTxn):
    def commit(self) -> None:
        raise AssertionError("a migration must not commit")


def rehearse(store: Store, migrations: list[Migration]) -> None:
    """Runs migrations in a transaction, and aborts it. Errors: theirs."""
    with _RehearsalTxn(store) as txn:
        for migration in migrations:
            migration(txn)
