"""Serves each read once the database contains every write that was acknowledged before it arrived.

Queued reads share one read index, which is the current commit index. A sole voter finds the index
in a shared counter. Otherwise consensus confirms it with a quorum. Once this member has applied the
index, `read_queue` serves the reads.

Only one request for a read index is open at a time. Reads that arrive meanwhile are queued for the
next, because the open request may miss a write that was acknowledged before they arrived.

Invariants:
  1. A read index is requested after its reads have arrived.
  2. A read is never served by a read index that was requested for other reads.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvnode._core.shared import metrics
from kvnode._core.shared.counters import COMMIT, SOLE, TERM, SharedCounters
from kvnode.base.codes import Code
from kvnode.net.frames import Frame, ReadIndex, ReadIndexOk
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.context.database_view import DatabaseView
from kvnode.server.gateway.context.links import ReconnectingLink
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.reads.read_queue import ReadQueue

_READ_INDEX = Frame.READ_INDEX
_encode_request = ReadIndex.numbers.pack
_decode_reply = ReadIndexOk.numbers.unpack


@dataclass(eq=False, repr=False)
class LinearizableReads:
    queue: ReadQueue
    view: DatabaseView
    counters: SharedCounters
    consensus: ReconnectingLink
    cluster: ClusterView
    turns: TurnScheduler
    index: int | None = None
    """The index that the waiting reads need, or None if it is not known yet."""
    waiting_since: float = 0.0
    request_number: int = 0
    requested: bool = False
    """The current request was sent to consensus, which has not responded yet."""

    def serve(self) -> None:
        """Serve all reads that are ready."""
        queue = self.queue
        if queue.reads_serializable:
            queue.set_term(self.counters.get(TERM))
            queue.serve_serializable(self.view.snapshot())
        if queue.reads_waiting or queue.reads_queued:
            self._advance()
        if queue.long_reads:
            more = queue.step_long(self.view.snapshot())
            self.view.publish_reading()  # so that GC deletes no record that they need
            if more:
                self.turns.soon()

    def _advance(self) -> None:
        """Request a read index for the queued reads, and serve those whose index is applied."""
        queue = self.queue
        while queue.reads_waiting or queue.reads_queued:
            if not queue.reads_waiting:
                queue.start_read_index()
                self.waiting_since = self.turns.loop.time()
                self.requested = False
                commit = self.counters.get(COMMIT)
                is_sole_voter = commit & SOLE
                self.index = (commit & ~SOLE) if is_sole_voter else None
            if self.index is None:
                if not self.requested:  # also after consensus has restarted
                    self.request_number += 1
                    request = _encode_request(self.request_number)
                    self.requested = self.consensus.send(_READ_INDEX, request)
                return
            reader = self.view.snapshot()
            if reader.applied_index < self.index:
                return
            queue.set_term(self.counters.get(TERM))
            queue.serve_waiting(reader)

    def on_read_index(self, payload: bytes) -> None:
        """Handle a READ_INDEX_OK frame from consensus."""
        number, index = _decode_reply(payload)
        if number == self.request_number and self.requested:
            self.requested = False
            self.index = index

    def on_consensus_down(self) -> None:
        """Make the next turn request the read index again."""
        self.requested = False

    def refuse_all(self, code: Code) -> None:
        """Fail all reads, including those that have been served in part."""
        self.queue.refuse_all(code)
        self.view.publish_reading()

    def refuse_unserved(self, code: Code) -> None:
        """Fail the reads that still need a read index, or wait for it to be applied."""
        self.requested = False
        if self.queue.reads_waiting:
            self.queue.refuse_waiting(code)
        if self.queue.reads_queued:
            self.queue.start_read_index()
            self.queue.refuse_waiting(code)

    def tick(self) -> None:
        """Fail the reads that are older than etcd's request timeout. Called once a second."""
        if not self.cluster.has_peers:
            return
        waited_seconds = self.turns.loop.time() - self.waiting_since
        if self.queue.reads_waiting and waited_seconds > self.cluster.timeout:
            self.requested = False
            self.queue.refuse_waiting(Code.TIMEOUT)
            metrics.SLOW_READ_INDEXES.add()
            if not self.cluster.leader():
                metrics.READ_INDEXES_FAILED.add()
                self.refuse_unserved(Code.NO_LEADER)
            self.turns.soon()

    def check(self) -> None:
        """Assert the invariants. For tests."""
        self.queue.check()
        assert self.index is None or not self.requested, "an older read index is still in use"
