"""The applier's storage: the real memtables and flusher over a database in memory.

Each class replaces the `kvnode/storage` class of the same name. Work that a thread would do takes
a random amount of virtual time, and is lost if the applier exits first.
"""

from collections import deque
from collections.abc import Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from kvnode._core.mvcc.meta_values import applied_position
from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.memtable import Memtable
from kvnode._core.storage.store_txn import StoreError
from kvnode.base.errors import DiskError
from kvnode.base.failpoint import hit
from kvnode.storage import scrub
from kvnode.storage.disk.files import DiskFullError
from kvnode.storage.flusher import Flusher
from kvnode.storage.snapshot.file_format import SnapshotID
from tests.ext.memory_store import MemStore
from tests.sim.effects import Effect
from tests.sim.folder import File, map_bytes
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.applier import ApplierProcess
    from tests.sim.member import Member

SCRUB_SECONDS = 0.5
PRIORITY_SCRUB_SECONDS = 0.01


def position(store: MemStore | LayeredStore) -> tuple[int, int]:
    """Returns a database's applied index and term."""
    with store.begin_read() as txn:
        return applied_position(txn)


class Space:
    """Replaces `storage/disk/disk_space` for the database's disk, which is either empty or full."""

    path = "a disk in memory"
    headroom = 1 << 20

    def __init__(self, member: Member) -> None:
        self.member = member

    def free(self) -> int:
        return 0 if self.member.disk_full else 1 << 40

    def fits(self, copy_bytes: int) -> bool:
        return not self.member.disk_full


class Database:
    """A generation's files. Each commit to `store` is durable, and `flushed` follows it."""

    paced = nullcontext

    def __init__(self, member: Member, store: MemStore) -> None:
        self.member = member
        self.store = store
        self.flushed, _ = position(store)
        self.space: Any = Space(member)
        self.map_full = False
        self.is_verified = False

    def clone(self) -> Database:
        return Database(self.member, self.store.clone())

    def write(self, table: Memtable) -> int:
        sim = self.member.sim
        with self.store.begin_write() as txn:
            table.write_to(txn)
            self.map_full = sim.world.chance(0.01)
            if self.map_full:
                raise StoreError("the database is full")
            if self.member.disk_full:
                sim.world.count(Effect.FAILED_FLUSH)
                raise DiskFullError("the disk is full")
            hit("flush-written")
            txn.commit()
        hit("flush-committed")
        self.flushed, _ = position(self.store)
        hit("flush-recorded")
        sim.world.count(Effect.FLUSH)
        return self.flushed

    def page_bytes(self) -> int:
        return 4096

    def index_bytes(self) -> int:
        return 0

    def reusable_bytes(self) -> int:
        return 0

    def deletion_bytes(self) -> int:
        return 0

    def grow(self) -> bool:
        was_full, self.map_full = self.map_full, False
        return was_full

    def check_space(self, error: DiskError) -> None:
        """Does nothing, because a transaction that bypasses the tables never fails here."""

    def release(self) -> None:
        pass


class FlushThread:
    """Replaces `storage/disk/worker.Worker`. It runs its jobs in order, each after a delay."""

    id = 0  # no real thread has it

    def __init__(self, process: ApplierProcess) -> None:
        self.process = process
        self.world = process.sim.world
        self.fd = next(process.descriptors)
        self.jobs: deque[Callable[[], int | None]] = deque()
        self.outcomes: deque[int | Exception] = deque()
        self.scheduled = False

    def fileno(self) -> int:
        return self.fd

    def submit(self, job: Callable[[], int | None]) -> None:
        self.jobs.append(job)
        self._schedule()

    def collect(self) -> int | Exception | None:
        return self.outcomes.popleft() if self.outcomes else None

    def wait_outcome(self, seconds: float) -> bool:
        while not self.outcomes:
            self._run_job()
        return True

    def close(self) -> None:
        self.jobs.clear()

    def _schedule(self) -> None:
        if self.jobs and not self.scheduled:
            self.scheduled = True
            slow = self.process.member.slow_disk or self.world.chance(0.05)
            delay = self.world.between(100, 400 * MS if slow else 20 * MS)
            self.world.after(delay, lambda: self.process.deliver(self._step))

    def _step(self) -> None:
        self.scheduled = False
        if self.jobs:
            self._run_job()
        if self.outcomes:
            self.process.loop.ready(self.fd)
        self._schedule()

    def _run_job(self) -> None:
        try:
            if (outcome := self.jobs.popleft()()) is not None:
                self.outcomes.append(outcome)
        except DiskError as error:
            self.outcomes.append(error.with_traceback(None))  # its frames hold the table


class Worker:
    """A background thread with a descriptor."""

    def __init__(self, process: ApplierProcess) -> None:
        self.process = process
        self.world = process.sim.world
        self.fd = next(process.descriptors)
        self.done = False

    def fileno(self) -> int:
        return self.fd

    def has_outcome(self) -> bool:
        return self.done

    def submit(self, delay: int, job: Callable[[], None] = lambda: None) -> None:
        def finish() -> None:
            job()
            self.done = True
            self.process.loop.ready(self.fd)

        self.world.after(delay, lambda: self.process.deliver(finish))


class RetiredGeneration:
    """A former generation. Nobody reads it any more."""

    def poll(self) -> bool:
        return True


class WritableDatabase:
    """A generation that is open for writing."""

    folder = "a database in memory"

    def __init__(self, process: ApplierProcess, generation: int, database: Database) -> None:
        self.member = member = process.member
        self.generation = generation
        self.database = database
        policy, seed = member.sim.policy, member.sim.world.random.getrandbits(64)
        self.store = LayeredStore(
            database.store, member.layout.memtables, generation, policy.memory_bytes, seed
        )
        thread: Any = FlushThread(process)
        self.flusher = Flusher(
            self.store,
            database,
            database.flushed,
            policy,
            thread,
            lambda: member.own_clock() / SECOND,
        )
        member.resources.callback(self.store.close)
        member.resources.callback(self.flusher.close)

    def close_clean(self, on_progress: Callable[[float], None]) -> None:
        self.flusher.flush_now(on_progress)

    def switch(self, new: WritableDatabase) -> RetiredGeneration:
        """Durably makes another generation the current one."""
        member = self.member
        member.generation, member.database = new.generation, new.database
        member.layout.memtables.keep_only(new.generation)
        vars(self).update(vars(new))
        return RetiredGeneration()


class GenerationBuilder(Worker):
    """Copies the database for defragmentation. One copy in ten fails."""

    def __init__(self, process: ApplierProcess, opened: WritableDatabase) -> None:
        super().__init__(process)
        self.opened = opened
        self.number = opened.generation + 1
        self.start_index = opened.flusher.index
        self.copy = opened.database.clone()
        self.new: WritableDatabase | None = None
        self.submit(self.world.between(MS, 3 * SECOND))

    @property
    def keep_from(self) -> int:
        return self.new.flusher.index if self.new else self.start_index

    def copied_bytes(self) -> int:
        return 0

    def open(self) -> WritableDatabase:
        if self.world.chance(0.1):
            raise DiskError("the copy failed")
        self.new = WritableDatabase(self.process, self.number, self.copy)
        return self.new

    def switch(self) -> RetiredGeneration:
        assert self.new is not None
        return self.opened.switch(self.new)

    def abandon(self) -> None:
        if self.new is not None:
            self.new.flusher.close()
            self.process.member.layout.memtables.keep_only(self.opened.generation)


class SnapshotCopy(Worker):
    """Copies the database for another member. One copy in ten fails."""

    def __init__(
        self, process: ApplierProcess, opened: WritableDatabase, file: int, send_rate: int
    ) -> None:
        super().__init__(process)
        self.folder, data = process.member.folder, map_bytes(opened.database.store)
        self.name = SnapshotID(*position(opened.database.store), file, len(data))
        self.folder.files[file] = File(self.folder, self.name, data)
        self.submit(self.world.between(MS, 50 * MS))

    def collect(self) -> SnapshotID | DiskError | None:
        if not self.done:
            return None
        return DiskError("the copy failed") if self.world.chance(0.1) else self.name

    def close(self) -> None:
        pass

    def abandon(self) -> None:
        self.folder.remove_outgoing(self.name.file)


class Scrubber(scrub.Scrubber):
    """The real scrubber, slowed down. It must find only the corruption that a fault declares."""

    def __init__(self, member: Member, store: LayeredStore, period: float) -> None:
        super().__init__(store, period)
        self.member = member

    def run_step(self) -> list[scrub.Finding]:
        if found := super().run_step():
            raise self.member.sim.violated(
                f"the database of {self.member.id} is corrupt: {found[0]}"
            )
        self.rest_seconds = SCRUB_SECONDS
        self.priority_rest_seconds = PRIORITY_SCRUB_SECONDS
        return [scrub.Finding("keys", b"", "simulated corruption")] if self.member.corrupted else []
