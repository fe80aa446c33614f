"""The applier's storage in memory: checkpoints, copies of the map and the scrubber's schedule.

Each class replaces the `kvnode/storage` class of the same name. Work that a thread would do takes
a random amount of virtual time, and is lost if the applier exits first.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvnode.base.errors import DiskError
from kvnode.storage import scrub
from kvnode.storage.flushed import applied_position
from kvnode.storage.snapfile import FileName
from tests.ext.memstore import MemStore
from tests.sim.folder import File, map_bytes
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.applier import ApplierProcess
    from tests.sim.member import Member

CHECKPOINT_US = SECOND
SCRUB_SECONDS = 0.5


def position(store: MemStore) -> tuple[int, int]:
    """Returns a map's applied index and term."""
    with store.begin_read() as txn:
        return applied_position(txn)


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


class Checkpointer(Worker):
    """Saves the map about once a second. `saved` is the state that survives a power cut."""

    def __init__(self, process: ApplierProcess, store: MemStore, saved: MemStore) -> None:
        super().__init__(process)
        self.store = store
        self.saved = saved
        self.index, _ = position(saved)
        self.running: MemStore | None = None
        self.dirty = True
        self.over_budget = False
        self.due_at = self.world.now + self.world.between(1, CHECKPOINT_US)

    def committed(self, size: int = 0) -> None:
        self.dirty = True

    def must_wait(self) -> bool:
        return self.running is not None and self.over_budget

    def poll(self) -> bool:
        world = self.world
        if self.running is None:
            if self.dirty and world.now >= self.due_at:
                self.running = state = self.store.clone()
                self.dirty = self.done = False
                self.due_at = world.now + CHECKPOINT_US
                self.over_budget = world.chance(0.05)
                longest = 400 * MS if self.process.member.slow_disk else 20 * MS
                self.submit(world.between(100, longest), lambda: self.save(state))
            return False
        if self.done:
            self.index, _ = position(self.running)
            self.running = None
        return self.done

    def save(self, state: MemStore) -> None:
        self.saved = state
        if self.process.member.store is self.store:
            self.process.member.saved = state

    def release_pages(self) -> None:
        pass


class Retired:
    """A former generation. Nobody reads it any more."""

    def poll(self) -> bool:
        return True


@dataclass
class Opened:
    """A generation that is open for writing."""

    generation: int
    store: MemStore
    checkpointer: Checkpointer
    folder = "a map in memory"

    def switch(self, new: Checkpointer) -> Retired:
        """Durably makes the map of another checkpointer the current one."""
        member = new.process.member
        member.switch(new.store, new.saved)
        self.generation, self.store, self.checkpointer = member.generation, new.store, new
        return Retired()


class GenerationBuilder(Worker):
    """Copies the map for defragmentation. One copy in ten fails."""

    def __init__(self, process: ApplierProcess, opened: Opened) -> None:
        super().__init__(process)
        self.opened = opened
        self.number = opened.generation + 1
        self.new = Checkpointer(process, opened.store.clone(), opened.store.clone())
        self.submit(self.world.between(MS, 3 * SECOND))

    @property
    def keep_from(self) -> int:
        return self.new.index

    def open(self) -> Opened:
        if self.world.chance(0.1):
            raise DiskError("the copy failed")
        return Opened(self.number, self.new.store, self.new)

    def switch(self) -> Retired:
        return self.opened.switch(self.new)

    def abandon(self) -> None:
        pass


class SnapshotCopy(Worker):
    """Copies the map for another member. One copy in ten fails."""

    def __init__(self, process: ApplierProcess, opened: Opened, file: int, send_rate: int) -> None:
        super().__init__(process)
        self.folder, data = process.member.folder, map_bytes(opened.store)
        self.name = FileName(*position(opened.store), file, len(data))
        self.folder.files[file] = File(self.folder, self.name, data)
        self.submit(self.world.between(MS, 50 * MS))

    def collect(self) -> FileName | DiskError | None:
        if not self.done:
            return None
        return DiskError("the copy failed") if self.world.chance(0.1) else self.name

    def close(self) -> None:
        pass

    def abandon(self) -> None:
        self.folder.remove_outgoing(self.name.file)


class Scrubber(scrub.Scrubber):
    """The real scrubber, slowed down. It must find nothing but the damage that a fault declares."""

    def __init__(self, member: Member, store: MemStore, rate: int, now: float) -> None:
        super().__init__(store, rate, now)
        self.member = member

    def slice(self, now: float) -> list[scrub.Finding]:
        if found := super().slice(max(now, self.due_at)):
            raise self.member.sim.violated(f"the map of {self.member.id} is corrupt: {found[0]}")
        self.due_at = now + SCRUB_SECONDS
        return [scrub.Finding("keys", b"", "simulated damage")] if self.member.damaged else []
