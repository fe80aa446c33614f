"""The steps that every log entry takes through consensus, on leaders and on followers.

The steps are the same for single writes and for large batches:

  1. `propose` merges the waiting proposals into one Raft entry. A follower calls `forward`.
  2. `handle` sends the messages of Raft's Ready, and `write` appends its entries to the WAL.
  3. After the fsync, `on_log` sends the acknowledgements and reports the entries as durable.
  4. The next Ready has the new commit index, and `feed_applier` passes it on.

The caller handles the rare parts of a Ready: roles, reads and snapshots.

Each member has a control and a bulk connection (net/peers). All APPENDs use the bulk one. Otherwise
an empty APPEND could overtake the entries before it, and the follower would refuse it.

Invariants:
  1. The commit index is in shared memory before any message of a Ready is sent, because that
     message may let another member commit.
  2. A message that depends on an fsync is sent after that fsync.
"""

import logging
from collections.abc import Callable

from kvnode._core.codec.envelope import merge
from kvnode._core.shared.counters import APPLIED, COMMIT, SOLE, STORED_MAX, SharedCounters
from kvnode.base.failpoint import armed, hit
from kvnode.base.integer_types import MemberID
from kvnode.base.limits import KIB
from kvnode.raft.codec import encode_message
from kvnode.raft.configuration import encode_configuration
from kvnode.raft.errors import ProposalRefusedError
from kvnode.raft.node import RaftNode
from kvnode.raft.ready import Ready
from kvnode.raft.types import APPEND, PROPOSE, SNAPSHOT, Message
from kvnode.server.consensus.applier_link import SEND_BYTES, ApplierLink
from kvnode.server.consensus.proposals import Proposal, Proposals
from kvnode.server.consensus.safeguards.disk_monitor import SLOW_US
from kvnode.server.loop import Loop
from kvnode.storage.wal.log import Log

log = logging.getLogger("consensus")

QUICK_US = 2000  # after a slower fsync, the WAL's thread does the next one
SMALL_BYTES = 16 * KIB
ENTRY_BYTES = SEND_BYTES
BULK = frozenset({APPEND, PROPOSE, SNAPSHOT})


class EntryPath:
    """Moves entries between Raft, the WAL, the applier and the other members.

    `send_to(member, payload, urgent)` sends an encoded message, and returns False if it is dropped.
    `wall_us()` is the clock from which a leader sets the time of its entries.
    """

    def __init__(
        self,
        node: RaftNode,
        wal: Log,
        applier: ApplierLink,
        counters: SharedCounters,
        loop: Loop,
        send_to: Callable[[int, bytes, bool], bool],
        wall_us: Callable[[], int],
    ) -> None:
        self._node = node
        self._wal = wal
        self._applier = applier
        self._counters = counters
        self._loop = loop
        self._send_to = send_to
        self._wall_us = wall_us
        # The Readies that are being written, with the WAL's ticket and the start in microseconds.
        self.in_flight: list[tuple[Ready, int, int]] = []
        self.durable_number = 0  # of the last Ready that has been fsynced
        self.small_bytes = SMALL_BYTES
        self._syncs_quickly = True  # the last fsync took less than QUICK_US
        self._unreachable: set[MemberID] = set()  # their bulk connection has dropped entries

    # --- proposals ------------------------------------------------------------------------------

    def propose(self, proposals: Proposals, format: int) -> list[Proposal]:
        """On a leader, move the first proposals into one entry of the `format` in force.

        Return them instead if the WAL has no space. They keep waiting if Raft is overloaded, or is
        transferring leadership.
        """
        batches, size = proposals.first(ENTRY_BYTES)
        if not batches or self._node.transferee:
            return []
        if not self._wal.reserve_space(size):
            return proposals.take(len(batches))
        entry = merge(batches, self._wall_us() // 1000, format, self._counters.get(STORED_MAX))
        try:
            self._node.propose(entry)
        except ProposalRefusedError:
            return []
        if armed:
            hit("proposed")
        proposals.take(len(batches))
        if proposals.waiting:
            self._loop.turn_within(0)
        return []

    def forward(self, proposals: Proposals) -> None:
        """On a follower, send the proposals of its own gateways to the leader, once."""
        while proposals.waiting:
            batches, _ = proposals.first(ENTRY_BYTES)
            proposals.take(len(batches))
            try:
                self._node.propose(merge(batches))
            except ProposalRefusedError:
                proposals.take(len(proposals.waiting))  # the gateways will propose them again

    # --- Ready ----------------------------------------------------------------------------------

    def handle(self, ready: Ready) -> None:
        """Publish a Ready's commit index, send its messages, and write it to the WAL."""
        node = self._node
        small = ready.entry_bytes <= self.small_bytes
        sole_flag = SOLE if node.sole_voter else 0
        self._counters.set(COMMIT, node.log.handed_applying | sole_flag)
        if ready.committed is not None:
            self.feed_applier()  # first, because clients are waiting for these entries
        if ready.messages:
            self.send(ready.messages)
        if ready.needs_persist:
            self.write(ready, small)
        if ready.entries:
            self._applier.offer(ready.entries, small)
        while self._unreachable:
            node.report_unreachable(self._unreachable.pop())

    def feed_applier(self) -> None:
        """Send the applier the entries and the commit index that it lacks."""
        self._applier.on_applied(self._counters.get(APPLIED))
        self._applier.feed(self._wal, self._node.log.handed_applying)

    def send(self, messages: list[Message]) -> None:
        """Send Raft messages to other members. A message is dropped if its queue is full.

        Only dropped entries are reported. An empty APPEND may find the queue full of entries that
        are still on their way, and these must not be sent again.
        """
        for message in messages:
            urgent = message.type not in BULK
            was_sent = self._send_to(message.to, encode_message(message), urgent)
            if not was_sent and message.entries:
                self._unreachable.add(message.to)

    def write(self, ready: Ready, small: bool) -> None:
        """Start to write a Ready. The caller has already saved its snapshot, if it has one.

        Blocking: on a fast and idle disk, this thread fsyncs a small Ready itself. That saves a
        single put two wake-ups.
        """
        wal = self._wal
        started_us = self._loop.clock_us()
        blocking = small and not self.in_flight and self._syncs_quickly
        if ready.configuration is not None and ready.snapshot is None:
            index, configuration = ready.configuration
            wal.save_configuration(encode_configuration(configuration), index)
        if ready.entries:
            wal.append(ready.entries)
        if ready.hard_state is not None:
            term, vote, commit = ready.hard_state
            wal.save_hard_state(term, vote, commit)
        self.in_flight.append((ready, wal.submit(blocking), started_us))
        if armed:
            hit("submitted")
        if blocking:
            self.on_log()
            if not self._syncs_quickly:
                self._log_if_slow(self._loop.clock_us() - started_us)

    def _log_if_slow(self, blocked_us: int) -> None:
        """Log a slow blocking fsync. The disk monitor can't see it, because no tick runs then."""
        if blocked_us > SLOW_US:
            log.warning("slow fdatasync: the WAL's disk took %.3f s", blocked_us / 1e6)

    def on_log(self) -> None:
        """Complete the Readies that the WAL has made durable."""
        synced_ticket = self._wal.completed()
        ready = None
        while self.in_flight and self.in_flight[0][1] <= synced_ticket:
            ready, _, started_us = self.in_flight.pop(0)
            if ready.messages_after_persist:
                self.send(ready.messages_after_persist)
        if ready is None:
            return
        # A slow fsync in this thread delays heartbeats. That can't cost a sole voter its
        # leadership.
        self._syncs_quickly = self._node.sole or self._loop.clock_us() - started_us < QUICK_US
        self.durable_number = ready.number
        self._node.on_persisted(ready.number)
        if armed:
            hit("persisted")
