"""Proposes raising and clearing alarms, so that all members apply them at the same index.

NOSPACE makes all members refuse new data, and names the member whose database has reached the
quota. The sizes differ between members, so an applier can't act on its own: the states would
diverge.

For NOSPACE, the applier reports the live bytes of the database, and `state/quota` decides.
Only an alarm that the quota raised clears itself. A client's alarm stays until it is disarmed.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from kvnode._core.codec.envelope import build_batch
from kvnode.base.codes import Kind
from kvnode.state.quota import ALARM_NOSPACE, Alarm, is_well_below_quota, reaches_quota

log = logging.getLogger("consensus")

FORWARD_AGAIN_SECONDS = 2.0


def alarm_batch(kind: Kind, alarm: str, member: int, on: bool) -> bytes:
    """Build the proposal that raises or clears a member's "NOSPACE" or "CORRUPT" alarm."""
    from kvnode.proto.rpc_pb2 import AlarmRequest  # rarely needed, and would add 11 ms to startup

    body = AlarmRequest(action="ACTIVATE" if on else "DEACTIVATE", memberID=member, alarm=alarm)
    return build_batch([{"requests": [(int(kind), body.SerializeToString())]}])


class _AlarmChange(NamedTuple):
    member: int
    on: bool
    term: int


@dataclass
class QuotaMonitor:
    """Proposes each change of NOSPACE, and repeats it if it may be lost, as in a new term."""

    quota_bytes: int
    member: int
    is_absent: Callable[[int], bool]
    """Whether another member is removed or down, so that this one must clear its alarm."""
    used_bytes: int = 0
    raised: dict[int, bool] = field(default_factory=dict)  # by member: whether the quota did it
    proposed: set[_AlarmChange] = field(default_factory=set)
    forwarded_at: tuple[float, int] | None = None  # a time and commit index just after `proposed`

    def on_report(self, used_bytes: int, alarms: list[Alarm]) -> None:
        """Record the applier's live bytes and the active alarms."""
        raised = {
            alarm.member: bool(alarm.automatic) for alarm in alarms if alarm.kind == ALARM_NOSPACE
        }
        if raised.get(self.member) and not self.raised.get(self.member):
            log.warning(
                "alarm NOSPACE is active, so writes are refused: compact, or raise "
                "--quota-backend-bytes",
                extra={"fields": {"live-bytes": used_bytes}},
            )
        elif self.raised and not raised:
            log.info("alarm NOSPACE is cleared")
        self.used_bytes = used_bytes
        self.raised = raised

    def take_batches(self, term: int) -> list[bytes]:
        """Return the batches to propose now."""
        wanted = set()
        if self.member not in self.raised and reaches_quota(self.used_bytes, self.quota_bytes):
            wanted = {_AlarmChange(self.member, on=True, term=term)}
        elif self.raised and is_well_below_quota(self.used_bytes, self.quota_bytes):
            wanted = {
                _AlarmChange(member, on=False, term=term)
                for member, automatic in self.raised.items()
                if automatic and (member == self.member or self.is_absent(member))
            }
        if wanted == self.proposed:
            return []
        new = sorted(wanted - self.proposed)
        self.proposed = wanted
        self.forwarded_at = None
        return [alarm_batch(Kind.AUTOMATIC_ALARM, "NOSPACE", member, on) for member, on, _ in new]

    def on_follower_tick(self, now: float, committed: int, applied: int) -> None:
        """Repeat a change that has had no effect, unless this member's applier only lags.

        It may have been lost on its way to the leader. An alarm that is not cleared would refuse
        all new data until the next election.
        """
        self.forwarded_at = since, index = self.forwarded_at or (now, committed)
        if now >= since + FORWARD_AGAIN_SECONDS and applied >= index:
            self.forget()

    def forget(self) -> None:
        """Forget refused or lost proposals, so that they are repeated."""
        self.proposed = set()
