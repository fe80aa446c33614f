"""Runs the state machine on a database, and keeps the member table.

Role: applies entries to the memtable, or directly to LMDB if they don't fit into one. Each write
adds to the GC backlog (state/backlog), so that GC keeps up under a steady load. Callers must not
keep a reference to the machine. It is replaced after a transaction has failed, and when the
database is defragmented or replaced by a snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import TypeVar

from kvnode._core.mvcc.meta_values import applied_position, put_applied
from kvnode._core.shared import metrics
from kvnode._core.shared.work import STEP_SHARE
from kvnode._core.state.machine import Machine
from kvnode._core.storage.store import Store
from kvnode.base.errors import DiskError
from kvnode.base.failpoint import hit
from kvnode.base.limits import KIB
from kvnode.base.trees import TREE_META
from kvnode.base.versions import require_readable
from kvnode.net.frames import ENTRY
from kvnode.raft.configuration import decode_change
from kvnode.raft.types import ENTRY_CONFIGURATION
from kvnode.server.applier import audit
from kvnode.server.applier.pending_entries import EncodedEntry
from kvnode.state.backlog import WorkBacklog
from kvnode.state.members import MemberTable
from kvnode.storage.disk.files import DiskFullError
from kvnode.storage.store import WritableDatabase

log = logging.getLogger("applier")

_TYPE_OFFSET = 16  # in an entry's header
GC_BUDGET_BYTES = 64 * KIB  # about one step
GC_WORK = 3 * STEP_SHARE  # a step normally needs less, unless it waits for the disk
WAIT_POLL_SECONDS = 0.002  # while a write waits for a flush or a defragmentation

Result = TypeVar("Result")


class FlushNeededError(Exception):
    """A transaction has changed nothing. Repeat it once the flusher lets writes go on."""


class StateWriter:
    """All writes to the database go through `write`."""

    def __init__(
        self, database: WritableDatabase, load_machine: Callable[[Store], Machine]
    ) -> None:
        self.database = database
        self.load_machine = load_machine
        self.gc_backlog = WorkBacklog(GC_BUDGET_BYTES)
        self.entries_max: int | None = None
        """How many entries the next batch may have, after a larger one did not fit."""
        self._divided_until = 0  # the last index of that batch
        self.load()

    def load(self) -> None:
        """Loads the machine and the encoded member table, which is empty if none is stored."""
        with self.database.store.begin_read() as txn:
            self.members = txn.get(TREE_META, b"members") or b""
        require_readable("the database", MemberTable.decode(self.members).format)
        self.machine = self.load_machine(self.database.store)

    def on_switched(self, machine: Machine) -> None:
        """Takes over the machine of a defragmented copy that has become the database."""
        self.machine = machine

    def apply(
        self, batch: list[EncodedEntry], respond: bool
    ) -> tuple[list[tuple[int, bytes]], bool]:
        """Applies entries in one transaction.

        Returns the results for each gateway's process incarnation (if `respond`), and whether the
        batch contained a membership change. With `respond`, it also logs who changed users, members
        and history.
        """
        members = None
        changes = []
        for index, _, entry in batch:
            if entry[_TYPE_OFFSET] == ENTRY_CONFIGURATION:
                change = decode_change(bytes(entry[ENTRY.size :]))
                old = MemberTable.decode(members or self.members)
                new = old.apply(change)
                require_readable("the cluster", new.format)
                members = new.encode()
                changes.append((index, old, new, change.context))
        encoded = [entry for _, _, entry in batch]
        data = encoded[0] if len(encoded) == 1 else b"".join(encoded)
        results = self.write(
            lambda machine: machine.apply(data, respond, members), len(data), batch
        )
        if self.entries_max and self.machine.applied_index >= self._divided_until:
            self.entries_max = None
        self.members = members or self.members
        self.gc_backlog.charge(self.machine.written_bytes)
        if respond:
            if self.machine.audited:
                audit.log_requests(map(audit.AuditedRequest._make, self.machine.audited))
            for index, old, new, context in changes:
                audit.log_members(index, old, new, context)
        return results, members is not None

    def free(self, records: int, lowest_reading: int | None) -> bool:
        """Runs `Machine.free_some`, and reduces the GC backlog. Errors: as for `write`."""
        more = self.write(lambda machine: machine.free_some(records, lowest_reading, GC_WORK))
        if more:
            self.gc_backlog.record_work(self.machine.work_done_bytes)
        else:
            self.gc_backlog.clear()
        return more

    def write(
        self,
        transaction: Callable[[Machine], Result],
        log_bytes: int = 0,
        batch: Sequence[EncodedEntry] = (),
    ) -> Result:
        """Runs one transaction, which applies the `log_bytes` of `batch`.

        How much an entry writes is known only while it runs: one delete may cover millions of
        keys. If it outgrows the memtable, the memtables are flushed first. If it outgrows an empty
        one too, it runs directly on the database. That takes memory for each key, so with little
        memory, a batch of several entries is divided instead.
        Errors: FlushNeededError and DiskFullError may be retried. Other DiskErrors are fatal.
        """
        store = self.database.store
        flusher = self.database.flusher
        commits = store.commits
        try:
            result = transaction(self.machine)
        except DiskError:
            if not store.full:
                raise
            # The aborted transaction's keys stay in the memtable, and every later write would pass
            # them. A flush replaces the memtable only if it has committed changes too.
            if not store.tables[0].has_changes:
                store.freeze()
            if flusher.unflushed_tables():
                self.load()
                flusher.drain()
                raise FlushNeededError from None
            if len(batch) > 1 and flusher.policy.has_little_memory:
                self.entries_max = len(batch) // 2
                self._divided_until = batch[-1][0]
                self.load()
                raise FlushNeededError from None
            result = self._bypass(transaction)
        if store.commits != commits:
            flusher.committed(log_bytes)
        return result

    def _bypass(self, transaction: Callable[[Machine], Result]) -> Result:
        """Runs a transaction directly on LMDB, because it is too large for an empty memtable."""
        store = self.database.store
        flusher = self.database.flusher
        if flusher.policy.has_little_memory:
            log.warning(
                "a write is too large for the memtables, and may need 400 bytes of memory "
                "per key. If the node is killed now, raise its memory limit"
            )
        try:
            hit("bypassing")
            with flusher.target.paced():
                result = store.bypass(lambda: self._write_to_database(transaction))
        except DiskFullError as error:
            self.load()
            flusher.postpone(error)
            raise
        hit("bypassed")
        metrics.MEMTABLE_BYPASSES.add()
        # Only a flush lets the WAL be truncated, and an empty memtable is never flushed.
        with store.begin_write() as txn:
            put_applied(txn, *applied_position(txn))
            txn.commit()
        return result

    def _write_to_database(self, transaction: Callable[[Machine], Result]) -> Result:
        while True:
            self.load()
            try:
                return transaction(self.machine)
            except DiskError as error:
                self.database.flusher.target.check_space(error)
                if not self.database.flusher.target.grow():
                    raise
