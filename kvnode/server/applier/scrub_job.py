"""Runs the scrubber (storage/scrub) between batches and reports corrupt data to consensus.

The scrubber rereads all stored data, to find damage in records that no client reads. One *pass*
over the store consists of short *slices*, and this job's timer runs them with the rests that the
scrubber asks for. Once there is a finding, the job repeats its report, since consensus may be
restarting.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from kvnode._core.shared.counters import DAMAGE
from kvnode.net.frames import Frame
from kvnode.server.applier.applier_io import ApplierIO
from kvnode.server.applier.consensus_link import ConsensusLink
from kvnode.server.applier.state_writer import StateWriter
from kvnode.server.loop import Loop
from kvnode.storage.scrub import Scrubber

log = logging.getLogger("applier")

RELEASE_SECONDS = 2.0
REPORT_SECONDS = 0.5
PAUSE_SECONDS_MIN = 0.005


@dataclass
class ScrubJob:
    """Checks all stored data about once every `period` seconds. A small store is done sooner."""

    state: StateWriter
    loop: Loop
    consensus: ConsensusLink
    io: ApplierIO
    period: float
    scrubber: Scrubber | None = None
    next_pass_at: float = 0.0
    next_slice_at: float = 0.0
    finding_count: int = 0
    last_finding: str = ""
    report_at: float = 0.0
    release_at: float = 0.0

    def run_slice(self) -> None:
        """Checks one slice and schedules the next. A new generation starts a new pass."""
        database = self.state.database
        now = self.loop.now
        scrubber = self.scrubber
        if scrubber is None or self._needs_new_pass(scrubber):
            scrubber = self.scrubber = self.io.scrubber(database.store, self.period)
            self.next_pass_at = now + self.period
        findings = []
        # Each pass has a scrubber of its own, so `passes` is 0 until this pass has ended.
        if not scrubber.passes and now >= self.next_slice_at:
            findings = scrubber.slice()
            self.next_slice_at = self.loop.clock_us() / 1e6 + scrubber.rest_seconds
        for finding in findings:
            self.finding_count += 1
            self.last_finding = str(finding)
            log.error(
                "stored data is damaged: a cluster member repairs itself; restore a single node",
                extra={"fields": {"finding": str(finding), "path": str(database.folder)}},
            )
        # For each record that is read, the kernel maps 16 pages around it. Within a minute, the
        # whole database would count as this process's resident memory. So they are unmapped
        # regularly.
        if now >= self.release_at:
            self.release_at = now + RELEASE_SECONDS
            database.flusher.release_pages()
        if self.finding_count and now >= self.report_at:
            self.report_at = now + REPORT_SECONDS
            self.io.counters.set(DAMAGE, self.finding_count)
            self.consensus.send(Frame.DAMAGED, self.last_finding.encode(errors="replace"))
        due_at = self.next_pass_at if scrubber.passes else self.next_slice_at
        pause_max = REPORT_SECONDS if self.finding_count else RELEASE_SECONDS
        pause = max(PAUSE_SECONDS_MIN, due_at - now)
        self.loop.after(min(pause, pause_max), self.run_slice)

    def _needs_new_pass(self, scrubber: Scrubber) -> bool:
        is_due = scrubber.passes > 0 and self.loop.now >= self.next_pass_at
        return is_due or scrubber.store is not self.state.database.store
