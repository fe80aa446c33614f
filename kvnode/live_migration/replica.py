"""kvnode's copy of etcd's state: imports the snapshot, and applies entries as an applier does.

It stays current while etcd serves, so that little is left to do when kvnode takes over. Changes
collect in a memtable, which is flushed every few seconds. The replica needs no WAL of its own for
that: after a crash, etcd's WAL is applied again from the last flush. Only `seal` adds the empty
Raft log that a node needs to start.

Invariants:
  1. The state depends only on the snapshot and the entries, and not on restarts or flushes. Each
     machine builds its own replica, and they become the members of one cluster.
  2. One thread at a time uses the database. One applies entries, and another compares with etcd.
"""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Lock

from kvnode._core.state.machine import Machine
from kvnode._core.storage.store import Store
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import CallerError
from kvnode.base.files.atomic_file import fsync_dir
from kvnode.base.limits import MIB, REQUEST_BYTES_CEILING, REQUEST_WORK_MAX, TXN_DEPTH_MAX
from kvnode.base.text.sizes import format_size
from kvnode.base.wire import protos
from kvnode.base.wire.protobuf_wire import encode_varint
from kvnode.etcd_files.buckets import fill_store
from kvnode.etcd_files.replay import EtcdRequest, replay_entry
from kvnode.etcd_files.wal import EtcdEntry, read_message
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
from kvnode.etcd_snapshot.meta_bucket import read_meta
from kvnode.live_migration.directory import MigrationDirectory, Setup
from kvnode.live_migration.messages import is_attempt
from kvnode.server.applier.state_writer import FlushNeededError, StateWriter
from kvnode.server.bootstrap.data_directory import record_format
from kvnode.server.bootstrap.identity import Identity
from kvnode.server.offline.restore import create_log, create_member, identity_in, new_data_dir
from kvnode.storage.disk.disk_space import DiskSpace
from kvnode.storage.disk.files import DiskFullError
from kvnode.storage.flusher import FlushPolicy
from kvnode.storage.store import open_for_write

RESERVE_BYTES = 512 * MIB
"""Left free on the disk: for etcd's next two segments, its growth, and one flush."""
IMPORT_FACTOR = 2
"""The space for an import, in sizes of its snapshot. Small values take a third more space than
in etcd, and long keys twice as much."""
POLICY = FlushPolicy(seconds=5.0, memory_bytes=64 * MIB, pages_bytes=128 * MIB)
FREED_RECORDS = 2000  # in one step of background work
FIRST_SEGMENT_BYTES = 4 * MIB
"""Smaller than usual, because `seal` fills the WAL's first file with zeros while clients wait."""
SKIPPED_TERMS = 100
"""Each response has the Raft term, and no client may see it go back. The replica may end in term 7,
while etcd reaches term 9 in the elections during its stop. So kvnode starts from term 107."""


def require_room(path: Path, size: int = 0) -> None:
    """Raises DiskFullError unless `size` bytes fit beside the reserve."""
    free = DiskSpace(str(path)).free()
    if free < size + RESERVE_BYTES:
        raise DiskFullError(
            f"the disk under {path} has {format_size(free)} free, and the migrator needs "
            f"{format_size(size + RESERVE_BYTES)}, so that etcd keeps enough room. Free some "
            "space and start it again, or delete that directory"
        )


def _identity(setup: Setup) -> Identity:
    return identity_in(setup.table, setup.member, setup.cluster)


def create_replica(
    directory: MigrationDirectory, setup: Setup, snapshot: EtcdDatabaseFile, wal_dir: str
) -> None:
    """Imports the snapshot. Blocking. Durability: on return. Errors: CallerError, DiskError."""
    shutil.rmtree(directory.replica.data, ignore_errors=True)
    require_room(directory.path, IMPORT_FACTOR * snapshot.bytes)
    directory.unfinished.mkdir(0o700, exist_ok=True)
    fsync_dir(directory.path)
    with new_data_dir(directory.replica.data, wal_dir) as layout:
        create_member(
            layout, _identity(setup), setup.table, lambda store: fill_store(store, snapshot.file)
        )
        record_format(layout, read_meta(snapshot.file).format)
        _remove_log(layout.wal)  # It starts at the snapshot. `seal` makes one at the final index.


def _remove_log(folder: str) -> None:
    for path in Path(folder).glob("*.wal"):
        path.unlink()


class Replica:
    """The open database. All methods block, and may raise DiskError or CallerError."""

    def __init__(self, directory: MigrationDirectory, setup: Setup) -> None:
        self._layout = directory.replica
        self._setup = setup
        self._lock = Lock()
        self._is_closed = False
        self._keeps_history = False
        self._database = open_for_write(self._layout.state, policy=POLICY)
        # The work of a request has no bound here, because etcd has already acknowledged it.
        self._state = StateWriter(
            self._database, lambda store: Machine(store, setup.member, setup.cluster, work_max=0)
        )

    @property
    def machine(self) -> Machine:
        return self._state.machine

    @property
    def fence_alarms(self) -> list[int]:
        """The alarms of aborted cutover attempts that are not cleared yet, by member ID."""
        return [member for kind, member in self.machine.alarms if is_attempt(kind, member)]

    @contextmanager
    def locked(self) -> Iterator[Store]:
        """Lends the store for a short time. No transaction may outlast the block."""
        with self._lock:
            if self._is_closed:
                raise CallerError("the migrator has stopped following")
            yield self._database.store

    @contextmanager
    def keeping_history(self) -> Iterator[None]:
        """Suspends garbage collection during the block."""
        self._keeps_history = True
        try:
            yield
        finally:
            self._keeps_history = False

    def apply(self, entry: EtcdEntry) -> str:
        """Applies the next entry. Returns a warning if it exceeds a limit of a node, or ""."""
        is_first = entry.position == self._setup.snapshot_index + 1
        store = self._database.store
        request = self._write(
            lambda machine: replay_entry(machine, store, entry, is_first), len(entry.data)
        )
        if request and (refusal := _beyond_limits(request, self.machine)):
            return (
                f"kvnode {refusal}: the {request.kind.name} of entry {entry.position}, at revision "
                f"{self.machine.revision}, whose first key is {_first_key(request)[:200]!r}"
            )
        return ""

    def do_background_work(self) -> bool:
        """Runs a step of garbage collection, and flushes if due. Returns whether work is left."""
        return self._write(
            lambda machine: not self._keeps_history and machine.free_some(FREED_RECORDS)
        )

    def _write[Result](
        self, transaction: Callable[[Machine], Result], log_bytes: int = 0
    ) -> Result:
        """Runs a transaction. If the memtable has no room for it, flushes and runs it again."""
        flusher = self._database.flusher
        with self._lock:
            while True:
                flusher.poll()
                if flusher.must_wait():
                    flusher.flush_now()
                with suppress(FlushNeededError):
                    return self._state.write(transaction, log_bytes)

    def used_bytes(self) -> int:
        """Returns the size that the quota limits."""
        with self._lock:
            return self.machine.used_bytes()

    def flush(self) -> None:
        """Durability: on return."""
        with self._lock:
            self._database.flusher.flush_now()

    def seal(self) -> None:
        """Makes this a stopped member, whose log starts here. Durability: on return.

        If the cutover is aborted, the replica applies more entries, and is later sealed again.
        """
        self.flush()
        _remove_log(self._layout.wal)
        create_log(
            self._layout,
            _identity(self._setup),
            self._setup.table,
            self.machine.applied_index,
            self.machine.applied_term,
            SKIPPED_TERMS,
            FIRST_SEGMENT_BYTES,
        )

    def close(self) -> None:
        """Closes without a flush."""
        with self._lock:
            self._is_closed = True
            self._database.close()


def _beyond_limits(request: EtcdRequest, machine: Machine) -> str:
    """Says which of kvnode's limits the request that was just applied exceeds, or returns "".

    etcd lacks these limits. So a client that sends such requests would fail after the migration.
    """
    if len(request.body) > REQUEST_BYTES_CEILING:
        return f"would refuse a request of more than {format_size(REQUEST_BYTES_CEILING)}"
    if request.kind != Kind.TXN:
        return ""
    if machine.last_outcome.startswith(encode_varint(Code.NESTED_TOO_DEEP)):
        return f"refuses a transaction of more than {TXN_DEPTH_MAX} levels"
    if machine.last_outcome.startswith(encode_varint(Code.TOO_MUCH_WORK)):
        return "refuses a transaction with so many operations"
    if machine.last_work - machine.last_largest_work > REQUEST_WORK_MAX:
        # A node does not count a request's most expensive operation, or its first passes over each
        # key if that is more (_core/txn/work_budget). Only the former is known here, hence "may".
        return "may refuse a transaction that does so much work"
    return ""


def _first_key(request: EtcdRequest) -> bytes:
    """Returns a key of the request, by which the operator can tell which client has sent it."""
    body = request.body
    is_txn = request.kind == Kind.TXN
    while is_txn:
        txn = read_message(body, protos.TxnRequest)
        if compares := txn.strings("compare"):
            return read_message(compares[0], protos.Compare).string("key")
        first, *_ = *txn.strings("success"), *txn.strings("failure"), b""
        operation = read_message(first, protos.RequestOp)
        is_txn = bool(operation.strings("request_txn"))
        body = b"".join(map(operation.string, protos.RequestOp.numbers))  # only one is set
    # A range and a delete have their key in the same field as a put.
    return read_message(body, protos.PutRequest).string("key")
