"""Defragmentation: copies the flushed database, replays the Raft log on the copy, and switches.

LMDB reuses free pages, but never shrinks its file. Only a compact copy gives the space back, and
writes continue while it is made. For example, the copy has the state at index 1,000, and the
database is at 1,500 when the copier ends. The copy then fetches the entries up to 1,500 from
consensus, and applies them. The database reaches 1,600 meanwhile. Now writes wait while the copy
gets those too, and then it replaces the database, as its next generation (storage/generation).

Invariants:
  1. Writes are slowed down so that the copy can catch up. Each byte written adds to a backlog
     (state/backlog), and each byte that is copied or replayed reduces it. `blocks_writes` is true
     while the backlog is too high. Whether writes wait or not, the switch happens only at the same
     applied index.
  2. During a defragmentation, the Raft log is kept from the new generation's last flush.
  3. An abandoned or interrupted defragmentation leaves the current generation unchanged.
  4. The copy starts after a flush, so it holds no garbage that was collected before the request.
  5. Catching up keeps pace with the copy's flushes.
  6. A full disk ends the defragmentation, which frees the copy's space.
  7. A defragmentation starts automatically only if the disk is nearly full and the copy at least
     halves the file.
  8. If the copy would not fit, the defragmentation first waits until GC has removed the compacted
     history. Then it takes the space of the database that a snapshot has replaced
     (storage/verification).
  9. The copy collects garbage as it catches up, but keeps every record that the current database
     still has.

A defragmentation normally ends before the log has grown by much more than the size of the database.
But that is no guarantee, because serving clients comes first. The applier lets a batch pass after
half a second, or twice the time of the last batch, even while FINISHING. The backlog stays, and the
waits shrink the write window, so this member's gateways send less. Requests of several megabytes,
or writes through other members, can still outrun a slow copy. The log then grows until they ease
off.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from operator import attrgetter

from kvnode._core.shared import metrics
from kvnode.base.codes import Code
from kvnode.base.errors import DiskError
from kvnode.base.failpoint import hit
from kvnode.base.limits import MIB
from kvnode.net.frames import Fetch, Frame
from kvnode.server.applier.consensus_link import ConsensusLink
from kvnode.server.applier.gc_job import RECORDS
from kvnode.server.applier.pending_entries import split_entries
from kvnode.server.applier.state_writer import WAIT_POLL_SECONDS, FlushNeededError, StateWriter
from kvnode.server.loop import Loop
from kvnode.state.backlog import WorkBacklog
from kvnode.storage.disk.files import DiskFullError
from kvnode.storage.generation import GenerationBuilder, RetiredGeneration
from kvnode.storage.store import WritableDatabase

log = logging.getLogger("applier")

COPY_BYTES_PER_SECOND = 100 * MIB
COPY_BYTES_PER_SECOND_MIN = 16 * MIB  # a slower copier counts as this fast, so writes never stop
BUDGET_BYTES = 16 * MIB
POLL_SECONDS = 0.05
RECLAIM_SECONDS = 10.0  # between automatic defragmentations


def retire(loop: Loop, retired: RetiredGeneration, then: Callable[[], None] = lambda: None) -> None:
    """Deletes a former generation once its last reader has closed it, and calls `then`."""

    def poll() -> None:
        if retired.poll():
            then()
        else:
            loop.after(POLL_SECONDS, poll)

    loop.after(POLL_SECONDS, poll)


class DefragPhase(Enum):
    """The steps of a defragmentation, in their order. A failure leads back to IDLE."""

    IDLE = auto()
    WAITING_FOR_SPACE = auto()  # the copy does not fit yet (invariant 8); usually skipped
    FLUSHING = auto()  # the memtable is being written (invariant 4)
    COPYING = auto()  # the copier is running
    CATCHING_UP = auto()  # the log is being applied to the copy
    FINISHING = auto()  # the same, but writes wait, so that the copy can reach the same index
    RETIRING = auto()  # the copy is in use; new requests wait until the old file is deleted


@dataclass
class Defragmenter:
    """Runs one defragmentation at a time. Requests that arrive during it share its result."""

    state: StateWriter
    loop: Loop
    consensus: ConsensusLink
    new_builder: Callable[[WritableDatabase, int], GenerationBuilder]
    on_switched: Callable[[], None]
    is_collecting_garbage: Callable[[], bool]
    free_space: Callable[[], bool]  # returns whether more space is about to be free
    waiting: list[Callable[[Code, bytes], None]] = field(default_factory=list)
    phase: DefragPhase = DefragPhase.IDLE
    attempt: int = 0  # counts the flushes that were requested
    builder: GenerationBuilder | None = None  # from COPYING to FINISHING
    copy: StateWriter | None = None  # in CATCHING_UP and FINISHING
    started_us: int = 0
    backlog: WorkBacklog = field(default_factory=partial(WorkBacklog, BUDGET_BYTES))
    copied_bytes: int = 0  # already subtracted from the backlog
    copied_at: float = 0.0
    fetching_to: int = 0  # the last index of the latest FETCH
    reclaim_at: float = 0.0

    # True during a defragmentation. Every put asks, and attrgetter needs no Python call.
    wants_turn = property(attrgetter("builder"))

    def keep_from(self, flushed: int) -> int:
        """Returns the index from which the log is needed, given the database's last flush."""
        return flushed if self.builder is None else min(flushed, self.builder.keep_from)

    def charge(self, log_bytes: int) -> None:
        """Records that entries were applied, which the running defragmentation has to apply too."""
        self.backlog.charge(log_bytes)

    def update_backlog(self) -> None:
        """Subtracts the copier's progress from the backlog, or resets it if the flush hangs."""
        assert self.builder is not None
        if self.copy is None:
            least = int((self.loop.now - self.copied_at) * COPY_BYTES_PER_SECOND_MIN)
            work_done = max(self.builder.copied_bytes() - self.copied_bytes, least)
            self.copied_bytes += work_done
            self.copied_at = self.loop.now
            self.backlog.record_work(work_done)
        elif self.copy.database.flusher.hangs():
            self.backlog.clear()
            self.phase = DefragPhase.CATCHING_UP

    def blocks_writes(self) -> bool:
        """Returns whether writes must wait for the running defragmentation."""
        return self.phase is DefragPhase.FINISHING or self.backlog.is_due

    def request(self, done: Callable[[Code, bytes], None]) -> None:
        """Calls `done(code, text)` when a compact copy is in use or the attempt has failed."""
        self.waiting.append(done)
        if self.phase is DefragPhase.IDLE:
            self._start_next()

    def reclaim_space(self) -> None:
        """Starts a defragmentation if invariant 7 allows it and the copy fits."""
        if (
            self.phase is not DefragPhase.IDLE
            or self.is_collecting_garbage()
            or self.loop.now < self.reclaim_at
        ):
            return
        target = self.state.database.flusher.target
        space = target.space
        used = self.state.machine.used_bytes()
        is_nearly_full = space.free() < 2 * space.headroom
        gain_min = max(used, space.headroom // 2)
        if is_nearly_full and space.fits(used) and target.reusable_bytes() > gain_min:
            log.info("the disk is nearly full, so the database is defragmented")
            self.reclaim_at = self.loop.now + RECLAIM_SECONDS
            self.request(lambda code, text: None)

    def _start_next(self) -> None:
        self.phase = DefragPhase.IDLE
        flusher = self.state.database.flusher
        flusher.on_retired()
        if not self.waiting:
            return
        if flusher.is_blocked():
            self._finish(Code.NO_SPACE, str(flusher.disk_full or "the disk is full"))
            return
        fits = flusher.target.space.fits(self.state.machine.used_bytes())
        if not fits and (self.is_collecting_garbage() or self.free_space()):
            self.phase = DefragPhase.WAITING_FOR_SPACE
            self.loop.after(POLL_SECONDS, self._start_next)
            return
        self.started_us = self.loop.clock_us()
        metrics.DEFRAG_RUNNING.set(1)
        self.phase = DefragPhase.FLUSHING
        self.attempt += 1
        flusher.request(partial(self._on_flushed, self.attempt))

    def _on_flushed(self, attempt: int) -> None:
        if self.phase is not DefragPhase.FLUSHING or attempt != self.attempt:
            return  # that attempt was abandoned
        try:
            self.builder = self.new_builder(self.state.database, COPY_BYTES_PER_SECOND)
        except (DiskError, OSError) as error:
            code = Code.NO_SPACE if isinstance(error, DiskError) else Code.UNAVAILABLE
            self._finish(code, str(error))
            return
        self.phase = DefragPhase.COPYING
        self.copied_bytes = 0
        self.copied_at = self.loop.now
        self.loop.add(self.builder.fileno(), self._on_copied)
        hit("defrag-copy")

    def _on_copied(self) -> None:
        assert self.builder is not None
        if not self.builder.has_outcome():
            return  # a stale event of a descriptor whose number was reused in this turn
        self.loop.remove(self.builder.fileno())
        try:
            database = self.builder.open()
        except DiskError as error:
            self.builder.abandon()
            self._finish(Code.UNAVAILABLE, str(error))
            return
        hit("defrag-copied")
        self.copy = StateWriter(database, self.state.load_machine)
        self.phase = DefragPhase.CATCHING_UP
        self.backlog.clear()  # the copier's lead does not help the copy to catch up
        self.catch_up()

    def catch_up(self) -> None:
        """Requests the entries that the copy lacks, or switches to it if it has them all."""
        if self.copy is None:
            return
        applied = self.copy.machine.applied_index
        target = self.state.machine.applied_index
        # Polling estimates the disk's free space, and that estimate still applies just after the
        # switch. So it must already count the old file, or writes would be refused until the next
        # one.
        old_bytes = self.state.machine.used_bytes()
        old_bytes += self.state.database.flusher.target.reusable_bytes()
        self.copy.database.flusher.on_retiring(old_bytes)
        self.copy.database.flusher.poll()
        if self.copy.database.flusher.disk_full:
            self.abandon(str(self.copy.database.flusher.disk_full), Code.NO_SPACE)
        elif applied == target:
            self._switch(self.copy)
        elif self._waits_for_flush(self.copy):
            self.loop.after(WAIT_POLL_SECONDS, self.catch_up)
        elif self.copy.gc_backlog.is_due:
            self._try_write(partial(self.copy.free, RECORDS, self.state.machine.freed_revision))
            self.loop.after(0, self.catch_up)
        else:
            self.fetching_to = target
            self.consensus.send(Frame.FETCH, Fetch(applied + 1, target).encode())

    def _waits_for_flush(self, copy: StateWriter) -> bool:
        """Returns whether catching up has to pause for the flush of the copy's own memtable.

        While CATCHING_UP, it keeps that flush's pace (storage/flush_pace), so the memtable has
        space left. While FINISHING, clients are waiting, so it uses that space at full speed.
        """
        flusher = copy.database.flusher
        is_paced = self.phase is DefragPhase.CATCHING_UP
        return flusher.must_wait() or (is_paced and not flusher.has_spare_room())

    def on_fetched(self, payload: bytes) -> None:
        """Applies a chunk of log entries to the copy."""
        if self.copy is None:
            return
        if not payload:
            self.abandon("the WAL no longer has the entries that the copy needs: try again")
            return
        entries = split_entries(payload)
        first_index, _, _ = entries[0]
        # A FETCH may have been repeated, or may belong to an abandoned defragmentation.
        if first_index != self.copy.machine.applied_index + 1:
            return
        target = self.state.machine.applied_index
        entries = entries[: self.copy.entries_max]
        batch = [(index, term, data) for index, term, data in entries if index <= target]
        if batch:
            if self._try_write(partial(self.copy.apply, batch, respond=False)):
                self.backlog.record_work(sum(len(data) for _, _, data in batch))
                last_index, _, _ = batch[-1]
                if last_index >= self.fetching_to:
                    self.phase = DefragPhase.FINISHING
            hit("defrag-caught")
        self.catch_up()

    def _try_write(self, change: Callable[[], object]) -> bool:
        """Changes the copy. Returns False if the defragmentation has ended, or must repeat it."""
        try:
            change()
        except FlushNeededError:
            return False
        except DiskFullError as error:
            self.abandon(str(error), Code.NO_SPACE)
            return False
        return True

    def _switch(self, copy: StateWriter) -> None:
        assert self.builder is not None
        assert copy.machine.state_hash == self.state.machine.state_hash, "the copy has diverged"
        fields = {"generation": self.builder.number, "live-bytes": self.state.machine.used_bytes()}
        hit("defrag-switch")
        try:
            retire(self.loop, self.builder.switch(), self._start_next)
        except DiskFullError as error:
            self.abandon(str(error), Code.NO_SPACE)
            return
        hit("defrag-switched")
        self.state.on_switched(copy.machine)
        self.on_switched()
        log.info("defragmented", extra={"fields": fields})
        metrics.DEFRAG_TIME.observe((self.loop.clock_us() - self.started_us) * 1000)
        self._finish(Code.OK, "", next_phase=DefragPhase.RETIRING)

    def abandon(self, why: str, code: Code = Code.UNAVAILABLE) -> None:
        """Cancels a running defragmentation. Requests that wait for one to start keep waiting."""
        if self.phase in (DefragPhase.IDLE, DefragPhase.WAITING_FOR_SPACE, DefragPhase.RETIRING):
            return
        if self.builder is not None:
            if self.phase is DefragPhase.COPYING:
                self.loop.remove(self.builder.fileno())
            self.copy = None
            self.builder.abandon()
        self._finish(code, why)

    def _finish(self, code: Code, text: str, next_phase: DefragPhase = DefragPhase.IDLE) -> None:
        self.phase = next_phase
        self.builder = self.copy = None
        self.backlog.clear()
        metrics.DEFRAG_RUNNING.set(0)
        while self.waiting:
            done = self.waiting.pop(0)
            done(code, text.encode())
