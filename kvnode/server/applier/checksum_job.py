"""Adds checksums to the key index in the background, once the format in force allows them.

The index entries from before `upgrade finish` have none, and neither do those of a snapshot from
etcd. _core/state/index_checksums has the steps. This job runs them between batches, with pauses, so
nothing ever waits for it to end.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from kvnode.base.errors import CorruptionError
from kvnode.base.versions import FORMAT_INDEX_CHECKSUMS
from kvnode.server.applier.state_writer import GC_WORK, FlushNeededError, StateWriter
from kvnode.server.loop import Loop
from kvnode.state.members import MemberTable
from kvnode.storage.disk.files import DiskFullError

log = logging.getLogger("applier")

KEYS = 500
PAUSE_FACTOR = 4  # a pause is this many times as long as its step
PAUSE_SECONDS_MIN = 0.002


@dataclass(eq=False, repr=False)
class ChecksumJob:
    """It rests while the node `needs_space`, because the checksums make the index larger."""

    state: StateWriter
    loop: Loop
    needs_space: Callable[[], bool]
    has_begun: bool = False
    has_ended: bool = False
    is_scheduled: bool = False

    def on_switched(self) -> None:
        """Starts again for another database, which has its own progress."""
        self.has_begun = self.has_ended = False

    def poll(self) -> None:
        """Starts or resumes the steps if that is possible. Errors: DiskError."""
        if self.has_ended or self.is_scheduled:
            return
        if MemberTable.decode(self.state.members).format < FORMAT_INDEX_CHECKSUMS:
            return
        if self.needs_space() or not self.state.database.flusher.has_spare_room():
            return
        started_us = self.loop.clock_us()
        with suppress(FlushNeededError, DiskFullError):
            self.has_ended = not self._run_step()
            if not self.has_ended:
                self.is_scheduled = True
                seconds = (self.loop.clock_us() - started_us) / 1e6
                self.loop.after(max(PAUSE_SECONDS_MIN, PAUSE_FACTOR * seconds), self._resume)

    def _resume(self) -> None:
        self.is_scheduled = False
        self.poll()

    def _run_step(self) -> bool:
        """Returns whether another step should follow."""
        try:
            more = self.state.write(lambda machine: machine.add_checksums(KEYS, GC_WORK))
        except CorruptionError as error:
            # The failed read makes the scrubber look. A single node goes on serving its other keys.
            log.error(f"the rest of the key index gets no checksums: {error}")
            self.state.load()
            return False
        if self.has_begun and not more:
            log.info("every entry of the key index has a checksum")
        self.has_begun = more
        return more
