"""Defragmentation: copies the flushed database, catches the copy up from the log, and switches.

Caller: server/applier/applier. storage/generation does the disk work.

Invariants:
  1. Writes wait for one FETCHED chunk at a time. Once catching up has taken THROTTLE_AFTER_SECONDS,
     they wait for THROTTLE_CHUNKS at a time.
  2. During a build, the log is kept from the new generation's last flush.
  3. An abandoned or interrupted build leaves the current generation unchanged.
  4. The copy starts after a flush, so it lacks everything that was freed before the request.
  5. Catching up pauses while the copy's memtables are full.
  6. A full disk ends the build, which frees the copy's space.
  7. A build starts unasked only if the disk is nearly full and the copy at least halves the file.
  8. If the copy would not fit, the build first waits for a compaction that is being freed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from kvnode._core.shared import metrics
from kvnode.base.codes import Code
from kvnode.base.errors import DiskError
from kvnode.base.failpoint import hit
from kvnode.base.limits import MIB
from kvnode.net.frames import Fetch, Frame, split_entries
from kvnode.server.applier.consensus_link import ConsensusLink
from kvnode.server.applier.open_state import MustWaitError, OpenState
from kvnode.server.loop import Loop
from kvnode.storage.files import DiskFullError
from kvnode.storage.generation import GenerationBuilder, Retired
from kvnode.storage.store import Opened

log = logging.getLogger("applier")

COPY_BYTES_PER_SECOND = 100 * MIB
THROTTLE_AFTER_SECONDS = 3.0
THROTTLE_CHUNKS = 6
FETCH_TIMEOUT_SECONDS = 2.0     # writes stop waiting if consensus sends no chunk for this long
POLL_SECONDS = 0.05
FLUSH_POLL_SECONDS = 0.005
RECLAIM_SECONDS = 10.0          # between builds that nobody has asked for


def retire(loop: Loop, retired: Retired, then: Callable[[], None] = lambda: None) -> None:
    """Deletes a former generation once its last reader has closed it, and calls `then`."""
    loop.after(POLL_SECONDS, lambda: then() if retired.poll() else retire(loop, retired, then))


@dataclass
class Defragmenter:
    """Runs one defragmentation at a time. Requests that arrive during it share its result."""

    state: OpenState
    loop: Loop
    consensus: ConsensusLink
    new_builder: Callable[[Opened, int], GenerationBuilder]
    on_switched: Callable[[], None]
    is_freeing: Callable[[], bool]
    waiting: list[Callable[[Code, bytes], None]] = field(default_factory=list)
    flush: object = None            # identifies the flush that the copy is waiting for
    builder: GenerationBuilder | None = None
    new: OpenState | None = None     # the copy, while it is catching up
    retiring: bool = False          # the previous generation is not deleted yet
    started_us: int = 0
    throttle_from: float = 0.0
    throttle_until: float = 0.0
    chunks: int = 0                 # fetched since writes were last allowed
    reclaim_at: float = 0.0

    def throttles(self) -> bool:
        """Returns whether writes must wait. Under full load the copy would never catch up."""
        overdue = self.new is not None and self.throttle_from <= self.loop.now
        if overdue and self.loop.now <= self.throttle_until and self.chunks < THROTTLE_CHUNKS:
            return True
        self.chunks = 0
        return False

    def request(self, done: Callable[[Code, bytes], None]) -> None:
        """Calls `done(code, text)` when a compact copy is in use or the attempt has failed."""
        self.waiting.append(done)
        if len(self.waiting) == 1 and not self.retiring:
            self._start_next()

    def reclaim_space(self) -> None:
        """Starts a defragmentation if invariant 7 allows it and the copy fits."""
        database = self.state.opened.flusher.database
        space, used = database.space, self.state.machine.used_bytes()
        if (
            not (self.waiting or self.retiring or self.is_freeing())
            and self.loop.now >= self.reclaim_at
            and space.free() < 2 * space.reserve and space.fits(used)
            and database.reusable_bytes() > max(used, space.reserve // 2)
        ):
            log.info("the disk is nearly full, so the database is defragmented")
            self.reclaim_at = self.loop.now + RECLAIM_SECONDS
            self.request(lambda code, text: None)

    def _start_next(self) -> None:
        self.retiring = False
        flusher = self.state.opened.flusher
        flusher.retiring_bytes = 0
        if not self.waiting:
            return
        if flusher.is_blocked():
            self._finish(Code.NO_SPACE, str(flusher.disk_full or "the disk is full"))
            return
        if self.is_freeing() and not flusher.database.space.fits(self.state.machine.used_bytes()):
            self.loop.after(POLL_SECONDS, self._start_next)
            return
        self.started_us = self.loop.clock_us()
        metrics.DEFRAG_RUNNING.set(1)
        self.flush = object()
        flusher.request(partial(self._on_flushed, self.flush))

    def _on_flushed(self, flush: object) -> None:
        if flush is not self.flush:
            return
        self.flush = None
        try:
            self.builder = self.new_builder(self.state.opened, COPY_BYTES_PER_SECOND)
        except (DiskError, OSError) as error:
            code = Code.NO_SPACE if isinstance(error, DiskError) else Code.UNAVAILABLE
            self._finish(code, str(error))
            return
        self.loop.add(self.builder.fileno(), self._on_copied)
        hit("defrag-copy")

    def _on_copied(self) -> None:
        assert self.builder is not None
        if not self.builder.has_outcome():
            return    # a stale event of a descriptor whose number was reused in this turn
        self.loop.remove(self.builder.fileno())
        try:
            opened = self.builder.open()
        except DiskError as error:
            self.builder.abandon()
            self._finish(Code.UNAVAILABLE, str(error))
            return
        hit("defrag-copied")
        self.new = OpenState(opened, self.state.load_machine)
        self.throttle_from = self.loop.now + THROTTLE_AFTER_SECONDS
        self.catch_up()

    def catch_up(self) -> None:
        """Requests the entries that the copy lacks, or switches to it if it has them all."""
        if self.new is None:
            return
        applied, target = self.new.machine.applied_index, self.state.machine.applied_index
        self.new.opened.flusher.poll()
        if self.new.opened.flusher.disk_full:
            self.abandon(str(self.new.opened.flusher.disk_full), Code.NO_SPACE)
        elif applied == target:
            self._switch(self.new)
        elif self.new.opened.flusher.must_wait():
            self.loop.after(FLUSH_POLL_SECONDS, self.catch_up)
        else:
            self.consensus.send(Frame.FETCH, Fetch(applied + 1, target).encode())

    def on_fetched(self, payload: bytes) -> None:
        """Applies a chunk of log entries to the copy."""
        if self.new is None:
            return
        if not payload:
            self.abandon("the log no longer has the entries that the copy needs: try again")
            return
        entries = split_entries(payload)
        if entries[0][0] != self.new.machine.applied_index + 1:
            return
        self.chunks += 1
        self.throttle_until = self.loop.now + FETCH_TIMEOUT_SECONDS
        target = self.state.machine.applied_index
        if batch := [entry for entry in entries if entry[0] <= target]:
            try:
                self.new.apply(batch, respond=False)
            except MustWaitError:
                pass        # the chunk is fetched again after the flush
            except DiskFullError as error:
                self.abandon(str(error), Code.NO_SPACE)
            hit("defrag-caught")
        self.catch_up()

    def _switch(self, new: OpenState) -> None:
        assert self.builder is not None
        assert new.machine.state_hash == self.state.machine.state_hash, "the copy has diverged"
        fields = {"generation": self.builder.number, "live-bytes": self.state.machine.used_bytes()}
        old_bytes = self.state.machine.used_bytes()
        old_bytes += self.state.opened.flusher.database.reusable_bytes()
        hit("defrag-switch")
        try:
            retire(self.loop, self.builder.switch(), self._start_next)
        except DiskFullError as error:
            self.abandon(str(error), Code.NO_SPACE)
            return
        hit("defrag-switched")
        self.retiring = True
        self.state.opened.flusher.retiring_bytes = old_bytes
        self.state.machine = new.machine
        self.on_switched()
        log.info("defragmented", extra={"fields": fields})
        metrics.DEFRAG_TIME.observe((self.loop.clock_us() - self.started_us) * 1000)
        self._finish(Code.OK, "")

    def abandon(self, why: str, code: Code = Code.UNAVAILABLE) -> None:
        """Cancels a running build."""
        if self.builder is not None:
            if self.new is None:
                self.loop.remove(self.builder.fileno())
            self.new = None
            self.builder.abandon()
        if self.builder is not None or self.flush is not None:
            self._finish(code, why)

    def _finish(self, code: Code, text: str) -> None:
        self.flush = self.builder = self.new = None
        metrics.DEFRAG_RUNNING.set(0)
        while self.waiting:
            self.waiting.pop(0)(code, text.encode())
