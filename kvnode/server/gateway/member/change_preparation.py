"""Takes a gateway through the removal or the promotion of its member, without failing a request.

The leader announces either change with a membership-change notice
(server/consensus/membership/notices).

  - Before a removal, the gateway holds new writes back. It confirms the notice once the earlier
    ones have their results. When the member learns of its removal, the new writes have never left
    the gateway. They are refused with REMOVED, and their clients try another member.
  - Before a promotion, the gateway stops refusing requests as a learner's. So it already serves
    when the promotion is acknowledged.

If the change is not made, the gateway returns to normal after a timeout. That timeout comes from
the member's own flags, so that no notice can stop its writes for long.
"""

import asyncio
from dataclasses import dataclass
from functools import partial

from kvnode.base.codes import Code
from kvnode.net.frames import ChangeNotice, Frame
from kvnode.net.members import MemberOp
from kvnode.server.gateway.context.links import ReconnectingLink
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.member.availability import Availability
from kvnode.server.gateway.writes.open_proposals import OpenProposals

PAUSE_PART = 0.8  # of an election timeout
POLL_SECONDS = 0.001
RESULTS_SECONDS = 0.5  # after a removal, the applier may still be executing the last entries


@dataclass
class ChangePreparation:
    turns: TurnScheduler
    consensus: ReconnectingLink
    availability: Availability
    proposals: OpenProposals
    election_seconds: float
    request_seconds: float
    notice: ChangeNotice | None = None
    """The notice that is in force."""
    timer: asyncio.TimerHandle | None = None

    def on_notice(self, notice: ChangeNotice) -> None:
        """Handle a CHANGE_NOTICE frame. It replaces an earlier one."""
        self._prepare_for(notice)
        is_removal = notice.op == MemberOp.REMOVE
        seconds = PAUSE_PART * self.election_seconds if is_removal else self.request_seconds
        self.timer = self.turns.loop.call_later(seconds, self._prepare_for, None)
        self._confirm_when_prepared(notice)

    def _prepare_for(self, notice: ChangeNotice | None) -> None:
        if self.timer is not None:
            self.timer.cancel()
        self.notice = notice
        op = notice and notice.op
        self.proposals.set_paused(op == MemberOp.REMOVE)
        self.availability.expect_promotion(op == MemberOp.PROMOTE)

    def _confirm_when_prepared(self, notice: ChangeNotice) -> None:
        if notice is not self.notice:
            return
        if notice.op == MemberOp.REMOVE and self.proposals.open:
            self.turns.loop.call_later(POLL_SECONDS, self._confirm_when_prepared, notice)
        else:
            self.consensus.send(Frame.CHANGE_PREPARED, notice.encode())

    def on_removed(self) -> None:
        """Refuse all writes that have not been sent. Those that have may get no result."""
        self.availability.on_removed()
        self.proposals.stop_sending()
        self._prepare_for(None)
        self.turns.loop.call_later(RESULTS_SECONDS, partial(self.proposals.end_all, Code.STOPPED))
