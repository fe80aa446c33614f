"""Tracks lease expiry on the leader.

The leader holds the lease table, answers lease requests, and proposes revocations and lease
checkpoints. The applier reports how each batch changed the leases (server/applier/applier). Other
members forward their requests (`routing`).

The lease table has each lease's expiry time, and exists only in memory (state/lessor). A lease
checkpoint puts the remaining times into the Raft log, so that the next leader does not start each
lease afresh. Before it answers, the leader confirms its leadership with a heartbeat round, as for a
linearizable read. Without it, a deposed leader could promise time for a lease that its successor
lets expire.

A new leader loads the table once its applier has sent its first report and has applied the term's
first entry. It reads one part per turn from a read-only database, then closes the database so that
it pins no generation. If there are no leases, it does not open the database. It opens it again
for a moment when several leases are due, to count their keys.

Invariants:
  1. A request is answered from a table that contains every change acknowledged before the request's
     heartbeat round started. A sole voter needs no round, once it has applied all that a former
     voter may have acknowledged. The table is complete when the last LEASES frame has the index in
     the applier's shared counter, because the applier stores that counter before it sends results.
     The frame may arrive after them, or be lost with its applier.
  2. Keep-alives that have arrived count before any lease expires. `on_tick` renews them first, for
     as long as they wait for their round or for a busy applier.
  3. Lease events arrive in apply order and without gaps from the table's index on. They use one
     link, whose first frame is at or below the index at which the table is read.
  4. No acknowledged keep-alive is undone by a revoke or a checkpoint that was proposed before it.
     The table marks the leases of each such proposal until it is applied. A dropped table takes
     those marks with it, so the next is loaded only after the log up to the drop has been applied.
     The final checkpoints leave no marks, so a stopping leader has no table after them.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING

from kvnode._core.mvcc.meta_values import applied_position
from kvnode._core.shared.counters import (
    APPLIED,
    GATEWAY_LIVENESS,
    LEASES,
    LEASES_EXPIRED,
    LEASES_RENEWED,
    SharedCounters,
)
from kvnode.base.errors import DiskError
from kvnode.net.frames import Frame, LeaseAnswer, LeaseChanges
from kvnode.net.link import Endpoint, Peer
from kvnode.raft.node import RaftNode
from kvnode.raft.types import LEADER
from kvnode.server.consensus.leases.routing import ANSWER_FRAMES, LeaseRequest, LeaseRequests
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.proposals import Proposals
from kvnode.server.loop import Loop
from kvnode.server.process import ProcessContext
from kvnode.state.lessor import CHECKPOINT_SECONDS, LeaseProposal, Lessor, count_fitting

if TYPE_CHECKING:
    from kvnode._core.storage.layered_store import LayeredStore
    from kvnode._core.storage.store_txn import ReadTxn

log = logging.getLogger("consensus")

LEASE_FRAMES = frozenset({*ANSWER_FRAMES, Frame.LEASES})
LOAD_COUNT = 20_000  # leases per step, which takes about 5 ms
LIST_STEPS = 20_000  # the same for a listing
POLL_SECONDS = 0.003  # while waiting for the applier
# Looking these up for each request would be slow.
_KEEP_ALIVE = Frame.KEEP_ALIVE
_LEASES_FRAME = Frame.LEASES
_encode_answer = LeaseAnswer.numbers.pack


class LeaseKeeper:
    """Handles a member's lease requests. Only the leader has a lease table."""

    def __init__(
        self,
        context: ProcessContext,
        loop: Loop,
        node: RaftNode,
        counters: SharedCounters,
        server: Endpoint,
        members: MemberLinks,
        proposals: Proposals,
        read_database: Callable[[], LayeredStore],
    ) -> None:
        self.read_database = read_database
        self.loop = loop
        self.node = node
        self.counters = counters
        self.proposals = proposals
        self.lessor = Lessor(self._count_fitting, CHECKPOINT_SECONDS)
        self.requests = LeaseRequests(node, server, members)
        self.term = 0  # the term of the table; 0 without a table
        self.reported_index: int | None = None  # of the current applier's last LEASES frame
        self.has_no_leases = False  # the applier has reported that there are no leases
        self.table_index = 0  # the applied index at which the table is read
        self.dropped_at = (0, 0)  # the term and the log's last index when a table was last dropped
        self.is_stopping = False
        self.configuration_index = 0  # of the last membership change that this leader has seen
        # The commit index then. A removed voter may have applied entries that follow its removal.
        self.committed_with_configuration = 0
        self.next_round = 1
        self.store: LayeredStore | None = None
        self.snapshot: ReadTxn | None = None
        self.load_at = b""  # the key at which the next step starts
        self.listing: LeaseRequest | None = None  # the request whose ids are being listed
        self.proposed: dict[int, LeaseProposal] = {}  # by id of the batch, until it is in the log
        # The proposals that are in the log but not applied yet, with their indexes.
        self.appended: deque[tuple[int, LeaseProposal]] = deque()
        self.gateway_count = context.config.gateways

    @property
    def wants_turn(self) -> bool:
        return bool(self.requests.open)

    @property
    def has_proposals(self) -> bool:
        return bool(self.proposed)

    # --- frames ---------------------------------------------------------------------------------

    def on_frame(self, peer: Peer, kind: int, payload: bytes) -> None:
        """Handle the applier's LEASES frame, or queue a gateway's request."""
        if kind != _LEASES_FRAME:
            self.requests.on_gateway_request(peer, kind, payload, self.loop.now)
            return
        changes = LeaseChanges.decode(payload)
        is_first_report = self.reported_index is None
        self.reported_index = changes.applied_index
        if is_first_report:
            self.has_no_leases = changes.count == 0
            self.table_index = changes.applied_index
        elif self.lessor.loaded:
            self.lessor.on_events(changes.rows, self.loop.clock_us())
            unapplied = [work for index, work in self.appended if index > changes.applied_index]
            for work in (*unapplied, *self.proposed.values()):
                self.lessor.expect(work)
            self._publish_counts()
            if self.lessor.is_behind:
                self.loop.after(self.lessor.rest_us(self.loop.clock_us()) / 1e6, self.on_tick)
        elif self.term:
            self.lessor.queue_events(changes.rows)
        else:
            self.has_no_leases = False

    def on_applier_changed(self) -> None:
        """Drop the table. The applier or its database has changed, so reports start over."""
        self.reported_index = None
        self._drop_table()

    def on_gone(self, peer: Peer) -> None:
        """Drop the requests of a gateway that has exited."""
        self.requests.keep(lambda request: request.origin is not peer)

    def on_round(self, context: int, index: int) -> None:
        """Finish a heartbeat round. Its requests then wait until the table has reached `index`."""
        for request in self.requests.open:
            if request.round == context and request.read_index is None:
                request.read_index = index
        self.loop.turn_within(0)

    def on_role(self) -> None:
        """Drop the table and its pending proposals if this member has lost leadership."""
        if self.term:
            self._update_table()

    # --- the table ------------------------------------------------------------------------------

    def _update_table(self) -> None:
        """Drop the table, or load a part of it. If it is loaded afterwards, it is of this term."""
        node = self.node
        leads = node.role == LEADER and node.term_committed() and not self.is_stopping
        if self.term and (not leads or node.term != self.term):
            self._drop_table()
        if not leads or self.reported_index is None:
            return
        if self.configuration_index != node.configuration_index:
            self.configuration_index = node.configuration_index
            self.committed_with_configuration = node.log.committed
        if not self.term:
            # An index of an earlier term does not count, because those entries may have been
            # replaced by fewer. Any that remain precede this term's first entry.
            _, needed_index = max(self.dropped_at, (node.term, node.term_first_index))
            if self.counters.get(APPLIED) < needed_index:
                self.loop.turn_within(POLL_SECONDS)
                return
            self._start_loading(node.term)
        if not self.lessor.loaded:
            self._load_step()

    def _start_loading(self, term: int) -> None:
        self.term = term
        self.lessor.tick(self.loop.clock_us())
        if self.has_no_leases:
            # There were no leases when the applier connected, and it has reported none since.
            self.lessor.load_done(self.table_index, self.loop.clock_us())
            return
        self.store = self.read_database()
        self.snapshot = self.store.begin_read()
        self.table_index, _ = applied_position(self.snapshot)
        self.load_at = bytes(8)

    def _load_step(self) -> None:
        """Load the next part of the stored leases."""
        assert self.snapshot is not None
        now = self.loop.clock_us()
        after = self.lessor.load(self.snapshot, self.load_at, LOAD_COUNT, now)
        if after is not None:
            self.load_at = after
            self.loop.turn_within(0)
            return
        self._close_database()
        self.lessor.load_done(self.table_index, now)
        self._publish_counts()
        fields = {"leases": self.lessor.clock.count, "applied": self.table_index, "term": self.term}
        log.info("leases loaded", extra={"fields": fields})

    def _count_fitting(self, leases: list[int], keys_max: int) -> int:
        """Return how many of the first `leases` have at most `keys_max` keys together."""
        try:
            with closing(self.read_database()) as store, store.begin_read() as txn:
                return count_fitting(txn, leases, keys_max)
        except (DiskError, OSError):  # the applier may be enlarging or replacing the database
            return 0

    def _close_database(self) -> None:
        if self.snapshot is not None:
            self.snapshot.end()
            self.snapshot = None
        if self.store is not None:
            self.store.close()
            self.store = None

    def _drop_table(self) -> None:
        self._close_database()
        self.lessor.reset()
        self.dropped_at = self.node.term, self.node.log.last_index
        self.term = 0
        self.has_no_leases = False
        self.listing = None
        self.appended.clear()
        if self.proposed:
            # Don't forward revocations to the next leader, which may keep these leases alive.
            self.proposals.keep(lambda _, batch: id(batch) not in self.proposed)
            self.proposed.clear()
        for request in self.requests.open:
            request.round = request.read_index = None

    # --- turns ----------------------------------------------------------------------------------

    def _advance_to(self, now: int) -> bool:
        """Update the table and its time, and count the open keep-alives (invariant 2).

        Return whether the table is loaded.
        """
        lessor = self.lessor
        lessor.tick(now, self.counters.of_gateways(GATEWAY_LIVENESS, self.gateway_count))
        self._update_table()
        if lessor.loaded:
            for request in self.requests.open:
                if request.kind == _KEEP_ALIVE:
                    lessor.renew(request.query.ids, now, count=False)
        return lessor.loaded

    def on_tick(self) -> None:
        """Propose the revocations and lease checkpoints that are due."""
        now = self.loop.clock_us()
        lessor = self.lessor
        if not self._advance_to(now):
            return
        while self.appended:
            index, work = self.appended[0]
            if index > self._known_index():
                break
            self.appended.popleft()
            lessor.on_applied(work)
        if lessor.clock.count:
            for work in lessor.take_work(now):
                self._propose(work)
        self._publish_counts()

    def _known_index(self) -> int:
        """Return a log index up to which all lease events have arrived.

        Only a batch that changes leases sends a frame, and the counter LEASES has the index of the
        latest one. If that is 90, and its frame is here, nothing is missing up to the applied
        index, even if that is 100.
        """
        applied = self.counters.get(APPLIED)  # read first, because it is stored after LEASES
        reported = self.reported_index or 0
        return max(applied, reported) if reported >= self.counters.get(LEASES) else reported

    def end_turn(self) -> None:
        """Start a heartbeat round for new requests, and answer those whose round is done."""
        self._update_table()
        if not self.lessor.loaded:
            self.requests.forward(self.loop.clock_us() / 1e6)
            return
        applied = self.counters.get(APPLIED)  # read first, because it is stored after LEASES
        complete = (self.reported_index or 0) >= self.counters.get(LEASES)
        sole = self.node.sole_voter and applied >= self.committed_with_configuration
        new_round = False
        answered: set[LeaseRequest] = set()
        for request in self.requests.open:
            if not sole:
                if request.round is None:
                    request.round = self.next_round
                    new_round = True
                if request.read_index is None:
                    continue  # a quorum has yet to confirm that this member leads
                if request.read_index > applied:
                    self.loop.turn_within(POLL_SECONDS)
                    continue
            if complete and self._try_answer(request):
                answered.add(request)
        if new_round:
            self.node.read_index(self.next_round)
            self.next_round += 1
        if answered:
            self.requests.keep(lambda request: request not in answered)

    def _try_answer(self, request: LeaseRequest) -> bool:
        """Answer a request. Return False if it must wait for a lease checkpoint or a listing."""
        now = self.loop.clock_us()
        lessor = self.lessor
        ids = request.query.ids
        if request.kind == _KEEP_ALIVE:
            is_first_attempt = not request.waits_for_checkpoint
            values, needs_checkpoint = lessor.renew(ids, now, count=is_first_attempt)
            if needs_checkpoint:
                # The log holds a shorter remaining time than this response would promise, and the
                # next leader would go by the log. So that checkpoint has to be cleared first.
                request.waits_for_checkpoint = True
                work = lessor.take_clearing_checkpoint(ids)
                if work is not None:
                    self._propose(work)
                return False
        elif request.kind == Frame.LEASE_TIMES:
            values = lessor.times(ids, now)
        else:
            listed = self._list_some(request)
            if listed is None:
                self.loop.turn_within(0)
                return False
            values = listed
        head = _encode_answer(request.query.token, self.node.released)
        self.requests.respond(request, head + values)
        return True

    def _list_some(self, request: LeaseRequest) -> bytes | None:
        """Return all ids, or None if that takes more turns. Requests are served one by one."""
        if self.listing not in self.requests.open:
            self.listing = request
            self.lessor.clock.start_listing()
        return self.lessor.clock.list_some(LIST_STEPS) if request is self.listing else None

    def _propose(self, work: LeaseProposal) -> None:
        self.proposals.add_own(work.batch)
        self.proposed[id(work.batch)] = work

    def on_appended(self) -> None:
        """Note the batches that have just left the queue for the log's last entry."""
        waiting = {id(batch) for _, batch in self.proposals.waiting}
        for key in self.proposed.keys() - waiting:
            self.appended.append((self.node.log.last_index, self.proposed.pop(key)))

    def on_refused(self, batch: bytes) -> None:
        """Make the work of a refused batch due again."""
        work = self.proposed.pop(id(batch), None)
        if work is not None:
            self.lessor.not_proposed(work)

    def _publish_counts(self) -> None:
        self.counters.set(LEASES_RENEWED, self.lessor.clock.renewed)
        self.counters.set(LEASES_EXPIRED, self.lessor.expired)

    def stop(self) -> int:
        """Propose each lease's remaining time before shutdown. Return the number of batches.

        Append them at once, because the table is dropped before its next use, with the proposals
        that still wait. The gateways send the unanswered requests to the next leader.
        """
        now = self.loop.clock_us()
        if self.lessor.loaded and self._advance_to(now):
            for work in self.lessor.final_checkpoints(now):
                self._propose(work)
        self.is_stopping = True
        self._close_database()
        return len(self.proposed)
