"""Sends a gateway's proposals to consensus and keeps them until they have results or time out.

The applier sends a proposal's results once it has executed it. Each write has a sequence number in
a session. So a write that arrives twice is executed once, and the copy gets the stored outcome.

A proposal or its result can be lost, so it is sent again when:
  - the gateway reconnects to consensus (`Gateway.on_consensus_up`);
  - the leader changes (`on_leader`);
  - an applier sends its first HEAD frame, or has installed a snapshot (`Gateway.on_applier`);
  - another member leads, and an empty proposal has overtaken it (`tick`);
  - a resent copy is refused because the disk is full (`on_refused`).

A late result proves no loss, because the link may be slow. So the gateway first sends an empty
proposal. Proposals and results stay in order. Once the empty proposal has its result,
the earlier proposals without one are lost. For example, 7 and 8 are overdue, and the empty 9 is
sent. If results arrive for 7 and 9, only 8 is sent again.

A proposal that can't be sent any more ends with TIMEOUT, which means that its outcome is unknown.
A copy that is already on its way is left alone. gRPC clients get TIMEOUT at the deadline, as from
etcd. Native clients go on waiting while there is a leader. They would otherwise resend a large
write that is still crossing a slow link.

Invariants:
  1. A proposal is resent byte for byte. The sessions' deduplication windows make that safe.
  2. A proposal is sent only until its deadline, and resent only while one of its callers waits.
     Otherwise a write that has failed could undo newer ones (docs/internals/deadlines.md).
  3. Above OWN_OPEN_MAX, writes are queued while any proposal is open. They share one sequence
     number as long as they have the same user. Before those of several users exceed the gateway's
     deduplication window, `write_scheduler` makes further ones wait.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from math import inf

from kvnode.base.backoff import Backoff
from kvnode.base.codes import Code
from kvnode.base.failpoint import armed, hit
from kvnode.base.limits import SESSION_WINDOW
from kvnode.net.frames import DEADLINE, Frame, ProposalRefusal
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.context.links import ReconnectingLink
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.responses.responses import ResponseWriter
from kvnode.server.gateway.writes.proposer import Proposer
from kvnode.server.gateway.writes.write_scheduler import WriteScheduler

log = logging.getLogger("gateway")

OWN_OPEN_MAX = SESSION_WINDOW // 2
DISK_FULL_RETRY_SECONDS = 0.2
# The pauses stay short: once the deduplication window is full, a lost proposal blocks all later
# ones.
OVERDUE = Backoff(2.0, 8.0)
STUCK_SECONDS = 1.0
MOVING_SECONDS = 10.0  # with no result for this long, clients should try another member
_PROPOSE = Frame.PROPOSE
_encode_deadline = DEADLINE.pack


@dataclass(eq=False, repr=False)
class OpenProposal:
    batch: bytes
    deadline: float
    opened_at: float
    sent_at: float
    times_overdue: int = 0
    clients_wait: bool = True
    """False once its gRPC callers have got an error. Native callers may still wait."""
    repeated: bool = False
    """It was sent more than once, so an earlier copy may have been executed."""


@dataclass(eq=False, repr=False)
class OpenProposals:
    scheduler: WriteScheduler
    proposer: Proposer
    grpc_writer: ResponseWriter
    consensus: ReconnectingLink
    cluster: ClusterView
    turns: TurnScheduler
    log_folder: str
    """It is named in error messages."""
    open: dict[int, OpenProposal] = field(default_factory=dict)
    progress_at: float = 0.0
    stuck: bool = False
    empty_number: int | None = None
    """The number of the open empty proposal."""
    maybe_lost: set[int] = field(default_factory=set)
    """The proposals that were last sent before the empty proposal."""
    last_resent: int = 0
    """The highest number of a proposal that was sent more than once."""
    is_window_full: bool = False
    """The last call of `send_queued` found no room in the deduplication window."""
    is_paused: bool = False
    """New writes stay queued, because this member is about to be removed."""
    is_stopped: bool = False
    """New writes are refused, because it has been removed."""

    def send_queued(self) -> None:
        """Send the queued writes to consensus."""
        have_waited = self.is_window_full
        # Queued writes count too. If they alone fill the window, no result would ever make room.
        self.is_window_full = self.proposer.own_open_count > OWN_OPEN_MAX and bool(self.open)
        if self.is_paused or (self.is_window_full and not self.is_stopped):
            return
        for number, batch, deadline in self.proposer.take_proposals():
            now = self.turns.loop.time()
            if not self.open:
                self.progress_at = now
            if have_waited:
                # If results kept arriving, the cluster was only busy, and this extends the
                # deadline. A write that is late because its gateway was paused gets no more time.
                deadline = self.proposer.deadlines.after_wait(deadline)
            self.open[number] = OpenProposal(batch, deadline, opened_at=now, sent_at=now)
            if self.is_stopped:
                self._end(number, Code.REMOVED)
            elif not (armed and hit("proposal")):
                self._send(number)
            if armed:
                hit("proposed")

    def set_paused(self, is_paused: bool) -> None:
        self.is_paused = is_paused and not self.is_stopped
        self.turns.soon()

    def stop_sending(self) -> None:
        self.is_stopped = True

    def end_all(self, code: Code) -> None:
        """End all open proposals. Their outcome is unknown."""
        for number in list(self.open):
            self._end(number, code)
        self.forget_finished()

    def _send(self, number: int) -> None:
        """Send an open proposal, or end it if invariant 2 forbids that."""
        proposal = self.open[number]
        is_abandoned = proposal.repeated and not self.proposer.open_writes.is_wanted(proposal.batch)
        if is_abandoned or self.proposer.deadlines.has_expired(proposal.deadline):
            self._end(number, Code.TIMEOUT)
        else:
            self.consensus.send(_PROPOSE, _encode_deadline(proposal.deadline), proposal.batch)

    def _end(self, number: int, code: int) -> None:
        """Answer a proposal's callers with `code`, and free it. Later results are dropped."""
        self.maybe_lost.discard(number)
        proposal = self.open.pop(number)
        has_expired_here = proposal.opened_at < proposal.deadline < self.turns.loop.time()
        if has_expired_here and self.is_full():
            # While `is_full`, the gateway reads no clients. So while this proposal expired, more
            # writes have waited in the sockets, and their callers may have given up too. Count them
            # as that old. With new deadlines, each batch of them would fill the memory for another
            # timeout.
            self.proposer.deadlines.expect_old_input(age=self.cluster.timeout)
        self.proposer.open_writes.refuse(proposal.batch, code)
        self.turns.soon()

    def on_results(self, results: bytes) -> None:
        """Handle a RESULTS frame from the applier."""
        self.progress_at = self.turns.loop.time()
        self.proposer.deadlines.on_result(self.progress_at)
        self.proposer.open_writes.on_results(results, self.last_resent)
        if self.stuck:
            self.stuck = False
            log.info("writes are acknowledged again")

    def is_full(self) -> bool:
        """Return whether so many requests are open that clients are not read."""
        return self.scheduler.overloaded or self.proposer.own_open_count > OWN_OPEN_MAX

    def is_moving(self) -> bool:
        """Return whether a result has arrived lately, or the wait for one has just begun."""
        return self.turns.loop.time() - self.progress_at < MOVING_SECONDS

    def forget_finished(self) -> None:
        """Drop the finished proposals. If the empty one is among them, resend what it overtook."""
        for number in self.proposer.open_writes.take_finished():
            self.open.pop(number, None)
            if number == self.empty_number:
                self.empty_number = None
                for lost in sorted(self.maybe_lost):
                    self._resend(lost)

    def send_again(self) -> None:
        """Resend all open proposals in order. Executed ones get their stored outcomes."""
        for number in list(self.open):
            self._resend(number)

    def on_leader(self, is_new: bool) -> None:
        """Resend what may be lost. If the same leader is back, it may only have been slow."""
        if is_new:
            self.send_again()
        elif self.open:
            if self.empty_number is not None:
                # Consensus drops proposals while it has no leader. An empty proposal reveals only
                # the losses before it, and this one may be older than those. So replace it.
                self._end(self.empty_number, Code.TIMEOUT)
                self.empty_number = None
            self._send_empty()

    def _resend(self, number: int) -> None:
        self.maybe_lost.discard(number)
        if proposal := self.open.get(number):
            proposal.repeated = True
            proposal.sent_at = self.turns.loop.time()
            self.last_resent = max(self.last_resent, number)
            self._send(number)

    def on_refused(self, payload: bytes) -> None:
        """Handle a REFUSED frame: the disk is full, or consensus has read the proposal too late.

        A repeated proposal may already have been executed, so it is resent until its deadline.
        Otherwise its clients get the error.
        """
        refusal = ProposalRefusal.decode(payload)
        batch = refusal.batch
        number = next((number for number, sent in self.open.items() if sent.batch == batch), None)
        if number is None:
            return
        if self.open[number].repeated:
            self.turns.loop.call_later(DISK_FULL_RETRY_SECONDS, self._resend, number)
            return
        self._end(number, refusal.code)
        self.forget_finished()

    def give_up(self, code: Code) -> None:
        """Fail the gRPC calls of all open proposals. Their outcome is unknown."""
        for proposal in self.open.values():
            self._give_up(proposal, code)

    def _give_up(self, proposal: OpenProposal, code: Code) -> None:
        if proposal.clients_wait:
            proposal.clients_wait = False
            self.proposer.open_writes.give_up(proposal.batch, code, self.grpc_writer)
            self.turns.soon()

    def tick(self, serving: bool) -> None:
        """Look for expired and lost proposals, and log when writes are stuck. Called once a second.

        Nothing is logged before `serving`, since the other processes may still be opening files.
        """
        now = self.turns.loop.time()
        self._expire(now)
        if self.cluster.leads_elsewhere():
            self._maybe_send_empty(now)
        if serving and self.open and now - self.progress_at > STUCK_SECONDS and not self.stuck:
            self.stuck = True
            log.error(
                f"nothing was acknowledged for {STUCK_SECONDS:g} s though writes are "
                f"waiting: {self._why_stuck()}"
            )

    def _expire(self, now: float) -> None:
        """Time out the gRPC callers of expired proposals, and end those not worth waiting for."""
        for number, proposal in list(self.open.items()):
            if now > proposal.deadline:
                self._give_up(proposal, Code.TIMEOUT)
                if self._is_hopeless(proposal):
                    self._end(number, Code.TIMEOUT)
        self.forget_finished()

    def _is_hopeless(self, proposal: OpenProposal) -> bool:
        """Return whether there is no point in waiting for the results of an expired proposal.

        While the cluster is only slow, even a proposal without callers stays open. A copy of it
        is still in some queue, and only the limit on open proposals keeps that queue short.
        """
        cluster = self.cluster
        if not cluster.reported_leader:
            return True
        is_forwarded = cluster.leads_elsewhere() and cluster.leader() != 0
        is_cut_off = is_forwarded and not self.proposer.deadlines.has_recent_result()
        return is_cut_off and not self.proposer.open_writes.is_wanted(proposal.batch)

    def _maybe_send_empty(self, now: float) -> None:
        """Send an empty proposal if a result is overdue."""
        overdue = [
            proposal
            for proposal in self.open.values()
            if now - proposal.sent_at > OVERDUE.limit(proposal.times_overdue)
        ]
        for proposal in overdue:
            proposal.sent_at = now
            proposal.times_overdue += 1
        if overdue:
            self._send_empty()

    def _send_empty(self) -> None:
        """Send a new empty proposal, or repeat the open one, which may be lost."""
        if self.empty_number is not None:
            self._resend(self.empty_number)
        else:
            now = self.turns.loop.time()
            self.maybe_lost = set(self.open)
            self.empty_number, batch = self.proposer.take_empty()
            self.open[self.empty_number] = OpenProposal(
                batch, deadline=inf, opened_at=now, sent_at=now, clients_wait=False
            )
            self._send(self.empty_number)

    def _why_stuck(self) -> str:
        if not self.cluster.reported_leader:
            return "there is no leader; check that a majority of the members is running"
        # In a cluster, consensus reports a slow disk itself, unless it is blocked too.
        if not (self.cluster.has_peers and self.cluster.leader()):
            return f"the disk under {self.log_folder} may be stalled"
        return (
            "they are not replicated yet; a large write may be crossing a slow link between "
            "the members, or a member is slow"
        )

    def check(self) -> None:
        """Assert the invariants. For tests."""
        if self.empty_number is None:
            assert not self.maybe_lost, "a lost proposal would never be resent"
        else:
            assert self.empty_number in self.open, "the empty proposal was forgotten"
            assert not self.open[self.empty_number].clients_wait
            assert self.empty_number not in self.maybe_lost
        # The empty proposal is sent at once, so it may pass one that the proposer still collects.
        with_writes = [number for number in self.open if number != self.empty_number]
        assert with_writes == sorted(with_writes), "proposals would be resent out of order"
        for number, proposal in self.open.items():
            assert number <= self.last_resent or not proposal.repeated, "a resend was not recorded"
