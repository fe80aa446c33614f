"""Sends membership changes to consensus, and defragmentations to the applier.

Invariant: each `done` is called once, even if the process that should respond dies. The request may
still have been executed in that case.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from kvnode._core.shared.counters import APPLIED
from kvnode.base.codes import Code
from kvnode.base.limits import DEFRAG_WORK_PER_SECOND
from kvnode.net.frames import DEADLINE, ChangeMember, Defrag, Defragged, Frame, MemberChanged
from kvnode.net.members import Member, MemberOp
from kvnode.server.gateway.context.callers import ChangeDone, Done
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.context.deadlines import Deadlines
from kvnode.server.gateway.context.links import ReconnectingLink
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.dispatch.own_requests import PendingCallbacks

APPLIED_POLL_SECONDS = 0.002


@dataclass
class AdminRequests:
    consensus: ReconnectingLink
    applier: ReconnectingLink
    cluster: ClusterView
    turns: TurnScheduler
    deadlines: Deadlines
    changes: PendingCallbacks = field(default_factory=PendingCallbacks)
    defrags: PendingCallbacks = field(default_factory=PendingCallbacks)

    def change_member(
        self, op: MemberOp, member: int, row: Member | None, done: ChangeDone, author: bytes
    ) -> None:
        """Ask consensus for a change. `done` gets the member's id, or the detail of an error."""
        token = self.changes.add(done)
        request = ChangeMember.of(token, op, member, row, author)
        now = self.turns.loop.time()
        write_deadline = self.deadlines.current()
        # Unlike a write, a change of members also times out on a single member.
        deadline = min(write_deadline, now + self.cluster.timeout)
        if self.deadlines.has_expired(write_deadline):
            self._time_out_change(token)
        elif self.consensus.send(Frame.CHANGE_MEMBER, DEADLINE.pack(deadline), request.encode()):
            self.turns.loop.call_later(deadline - now, self._time_out_change, token)
        else:
            self.changes.finish(token, Code.UNAVAILABLE, b"")

    def _time_out_change(self, token: int) -> None:
        self.changes.finish(token, Code.TIMEOUT, b"")
        self.turns.soon()

    def on_member_changed(self, changed: MemberChanged) -> None:
        """Handle a MEMBER_CHANGED frame from consensus, once this member has applied the change.

        Consensus may report it before the applier has stored it. The response lists the members
        from the database, and would lack the one that was just added.
        """
        if changed.token in self.changes and self.cluster.counters.get(APPLIED) < changed.index:
            self.turns.loop.call_later(APPLIED_POLL_SECONDS, self.on_member_changed, changed)
        else:
            result = changed.detail if changed.code else changed.member
            self.changes.finish(changed.token, changed.code, result)
            self.turns.soon()

    def on_consensus_down(self) -> None:
        self.changes.finish_all(Code.UNAVAILABLE, b"")

    def defragment(self, done: Done, count_work: Callable[[int], None]) -> None:
        token = self.defrags.add(done)
        if not self.applier.send(Frame.DEFRAG, Defrag(token).encode()):
            self.defrags.finish(token, Code.UNAVAILABLE, b"")
        self._count_defrag(token, count_work)

    def _count_defrag(self, token: int, count_work: Callable[[int], None]) -> None:
        """Charge a running defragmentation to its client, once a second.

        It works in the background, where no request counts the cost, so it has a fixed price.
        Charged only at its end, it would be missing from `kvnode top` while it slows the node.
        """
        if token in self.defrags:
            count_work(DEFRAG_WORK_PER_SECOND)
            self.turns.loop.call_later(1, self._count_defrag, token, count_work)

    def on_defragmented(self, payload: bytes) -> None:
        """Handle a DEFRAGGED frame from the applier."""
        outcome = Defragged.decode(payload)
        self.defrags.finish(outcome.token, outcome.code, outcome.text)

    def on_applier_down(self) -> None:
        detail = b"the applier exited during the defragmentation: try again"
        self.defrags.finish_all(Code.UNAVAILABLE, detail)

    def check(self) -> None:
        """Assert the invariants. For tests."""
        self.changes.check()
        self.defrags.check()
