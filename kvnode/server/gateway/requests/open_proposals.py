"""Sends a gateway's proposals to consensus and keeps them until their results arrive.

A proposal or its result can be lost, so it is sent again when:
  - the gateway reconnects to consensus (`Gateway.on_consensus_up`);
  - the leader changes (`on_leader`);
  - an applier sends its first HEAD frame, or has installed a snapshot (`Gateway.on_applier`);
  - another member leads, and an empty proposal has overtaken it (`tick`);
  - a resent copy is refused because the disk is full (`on_refused`).

A late result proves no loss, because the link may be slow. So the gateway first sends an empty
proposal. Proposals and results stay in order. Once the empty proposal has its result,
the earlier proposals without one are lost.

In a cluster, gRPC clients get an error after etcd's request timeout, but the proposal stays open
until its outcome is known. Caller: server/gateway/gateway.

Invariants:
  1. A proposal is kept until all its groups have results, and is resent byte for byte. The
     sessions' windows make resending safe.
  2. Only gRPC clients time out. A native client has a session, so it can wait for the outcome.
  3. The gateway's session window is never exceeded: above OWN_OPEN_MAX, requests are queued.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field

from kvnode._core.gateway.proposer import Proposer
from kvnode._core.gateway.responses import ResponseWriter
from kvnode._core.shared import metrics
from kvnode.base.backoff import Backoff
from kvnode.base.codes import Code
from kvnode.base.failpoint import armed, hit
from kvnode.base.limits import SESSION_WINDOW
from kvnode.net.frames import Frame, ProposalRefusal
from kvnode.server.gateway.cluster_view import ClusterView
from kvnode.server.gateway.links import ReconnectingLink
from kvnode.server.gateway.turns import TurnScheduler

log = logging.getLogger("gateway")

OWN_OPEN_MAX = SESSION_WINDOW // 2
DISK_FULL_RETRY_SECONDS = 0.2
# The pauses stay short: once the window is full, a lost proposal blocks all later ones.
OVERDUE = Backoff(2.0, 8.0)
STUCK_SECONDS = 1.0
MOVING_SECONDS = 10.0  # with no result for this long, clients had better try another member
_PROPOSE = Frame.PROPOSE


@dataclass(eq=False, repr=False)
class OpenProposal:
    batch: bytes
    created_at: float
    sent_at: float
    times_overdue: int = 0
    clients_wait: bool = True
    repeated: bool = False
    """It was sent more than once, so an earlier copy may have been executed."""


@dataclass(eq=False, repr=False)
class OpenProposals:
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

    def send_queued(self) -> None:
        """Send the queued writes to consensus."""
        if self.proposer.own_open_count > OWN_OPEN_MAX:
            return
        for number, batch in self.proposer.take_proposals():
            now = self.turns.loop.time()
            if not self.open:
                self.progress_at = now
            self.open[number] = OpenProposal(batch, created_at=now, sent_at=now)
            if not (armed and hit("proposal")):
                self.consensus.send(_PROPOSE, batch)
            if armed:
                hit("proposed")

    def on_results(self, results: bytes) -> None:
        """Handle a RESULTS frame from the applier."""
        self.progress_at = self.turns.loop.time()
        self.proposer.on_results(results, self.last_resent)

    def is_moving(self) -> bool:
        """Return whether a result has arrived lately, or the wait for one has just begun."""
        return self.turns.loop.time() - self.progress_at < MOVING_SECONDS

    def forget_finished(self) -> None:
        for number in self.proposer.take_finished():
            self.open.pop(number, None)
            if number == self.empty_number:
                self.empty_number = None
                for lost in sorted(self.maybe_lost):
                    self._resend(lost)

    def send_again(self) -> None:
        """Resend all open proposals in order. Executed ones get their results from the windows."""
        for number in self.open:
            self._resend(number)

    def on_leader(self, is_new: bool) -> None:
        """Resend what may be lost. If the same leader is back, it may only have been slow."""
        if is_new:
            self.send_again()
        elif self.open:
            self._send_empty()

    def _resend(self, number: int) -> None:
        self.maybe_lost.discard(number)
        if proposal := self.open.get(number):
            proposal.repeated = True
            proposal.sent_at = self.turns.loop.time()
            self.last_resent = max(self.last_resent, number)
            self.consensus.send(_PROPOSE, proposal.batch)

    def on_refused(self, payload: bytes) -> None:
        """Handle a REFUSED frame: consensus did not accept a proposal because the disk is full.

        A repeated proposal may already have been executed, so it is resent until it is accepted.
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
        metrics.PROPOSALS_FAILED.add()
        self.proposer.refuse(batch, refusal.code)
        self.forget_finished()

    def give_up(self, code: Code) -> None:
        """Fail the gRPC calls of all open proposals. Their outcome is unknown."""
        for proposal in self.open.values():
            self._give_up(proposal, code)

    def _give_up(self, proposal: OpenProposal, code: Code) -> None:
        if proposal.clients_wait:
            proposal.clients_wait = False
            self.proposer.give_up(proposal.batch, code, self.grpc_writer)
            self.turns.soon()

    def tick(self, serving: bool) -> None:
        """Look for lost proposals, and log when writes are stuck. Called once a second.

        Nothing is logged before `serving`, since the other processes may still be opening files.
        """
        now = self.turns.loop.time()
        if self.cluster.has_peers:
            for proposal in self.open.values():
                if now - proposal.created_at > self.cluster.timeout:
                    self._give_up(proposal, Code.TIMEOUT)
            if self.cluster.leads_elsewhere():
                self._maybe_send_empty(now)
        stuck = serving and bool(self.open) and now - self.progress_at > STUCK_SECONDS
        if stuck and not self.stuck:
            log.error(
                f"nothing was acknowledged for {STUCK_SECONDS:g} s though writes are "
                f"waiting: {self._why_stuck()}"
            )
        elif self.stuck and not stuck:
            log.info("writes are acknowledged again")
        self.stuck = stuck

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
                batch, created_at=now, sent_at=now, clients_wait=False
            )
            self.consensus.send(_PROPOSE, batch)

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
