"""kvnode's copy of etcd's state: imports the snapshot, and applies entries as an applier does.

etcd's log takes the place of the member's own. After a crash, it is applied again from the last
flush.

Invariants:
  1. The state depends only on the snapshot and the entries, and not on restarts or flushes.
  2. One thread at a time uses the database.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Lock
from typing import TypeVar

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
from kvnode.live_move.directory import MoveDirectory, Setup
from kvnode.live_move.messages import is_attempt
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
IMPORT_FACTOR = 2  # small values take a third more room than in etcd, and long keys twice as much
POLICY = FlushPolicy(seconds=5.0, memory_bytes=64 * MIB, pages_bytes=128 * MIB)
FREED_RECORDS = 2000
FIRST_SEGMENT_BYTES = 4 * MIB  # it is filled with zeros while clients wait
SKIPPED_TERMS = 100  # etcd holds elections while it stops, and no client may see a term go back

Result = TypeVar("Result")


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
    directory: MoveDirectory, setup: Setup, snapshot: EtcdDatabaseFile, wal_dir: str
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
        _remove_log(layout.wal)


def _remove_log(folder: str) -> None:
    for path in Path(folder).glob("*.wal"):
        path.unlink()


class Replica:
    """The open database. All methods block, and may raise DiskError or CallerError."""

    def __init__(self, directory: MoveDirectory, setup: Setup) -> None:
        self._layout = directory.replica
        self._setup = setup
        self._lock = Lock()
        self._is_closed = False
        self._keeps_history = False
        self._database = open_for_write(self._layout.state, policy=POLICY)
        self._state = StateWriter(
            self._database, lambda store: Machine(store, setup.member, setup.cluster, work_max=0)
        )

    @property
    def machine(self) -> Machine:
        return self._state.machine

    @property
    def fence_alarms(self) -> list[int]:
        """The fences of aborted attempts that stand at the applied index."""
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
        """Frees no compacted records during the block."""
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
        """Frees some compacted records, and flushes if it is time. Returns whether work is left."""
        return self._write(
            lambda machine: not self._keeps_history and machine.free_some(FREED_RECORDS)
        )

    def _write(self, transaction: Callable[[Machine], Result], log_bytes: int = 0) -> Result:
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
        """Makes this a stopped member, whose log starts here. Durability: on return."""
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
    """Judges the last request by the limits that etcd lacks."""
    if len(request.body) > REQUEST_BYTES_CEILING:
        return f"would refuse a request of more than {format_size(REQUEST_BYTES_CEILING)}"
    if request.kind != Kind.TXN:
        return ""
    if machine.last_outcome.startswith(encode_varint(Code.NESTED_TOO_DEEP)):
        return f"refuses a transaction of more than {TXN_DEPTH_MAX} levels"
    if machine.last_outcome.startswith(encode_varint(Code.TOO_MUCH_WORK)):
        return "refuses a transaction with so many operations"
    if machine.last_work - machine.last_largest_work > REQUEST_WORK_MAX:
        return "may refuse a transaction that does so much work"  # a node also has free passes
    return ""


def _first_key(request: EtcdRequest) -> bytes:
    body = request.body
    is_txn = request.kind == Kind.TXN
    while is_txn:
        txn = read_message(body, protos.TxnRequest)
        if compares := txn.strings("compare"):
            return read_message(compares[0], protos.Compare).string("key")
        first, *_ = *txn.strings("success"), *txn.strings("failure"), b""
        operation = read_message(first, protos.RequestOp)
        is_txn = bool(operation.strings("request_txn"))
        body = b"".join(map(operation.string, protos.RequestOp.numbers))
    return read_message(body, protos.PutRequest).string("key")  # also that of a range or a delete
