"""Proposes raising and clearing alarms, so that all members apply them at the same index.

For NOSPACE, the applier reports the live bytes of the database, and `state/quota` decides.
"""

import logging
from dataclasses import dataclass

from kvnode._core.codec.envelope import build_batch
from kvnode.base.codes import Kind
from kvnode.state.quota import wanted_alarm

log = logging.getLogger("consensus")


def alarm_batch(kind: Kind, alarm: str, member: int, on: bool) -> bytes:
    """Build the proposal that raises or clears a member's "NOSPACE" or "CORRUPT" alarm."""
    from kvnode.proto.rpc_pb2 import AlarmRequest  # rarely needed, and would add 11 ms to startup

    body = AlarmRequest(action="ACTIVATE" if on else "DEACTIVATE", memberID=member, alarm=alarm)
    return build_batch([{"requests": [(int(kind), body.SerializeToString())]}])


@dataclass
class SpaceWatch:
    """Proposes each change of NOSPACE once per term, because a new leader may have lost it."""

    quota_bytes: int
    member: int
    proposed: tuple[bool | None, int] | None = None   # (wanted state, term)
    was_raised: bool = False

    def on_used(self, used_bytes: int, raised: bool, term: int) -> bytes | None:
        """Return a batch to propose if this member's alarm should change from `raised`."""
        if raised and not self.was_raised:
            log.warning("alarm NOSPACE is active, so writes are refused: compact, or raise "
                        "--quota-backend-bytes", extra={"fields": {"live-bytes": used_bytes}})
        elif self.was_raised and not raised:
            log.info("alarm NOSPACE is cleared")
        self.was_raised = raised
        want = wanted_alarm(used_bytes, self.quota_bytes, raised)
        previous, self.proposed = self.proposed, (want, term)
        if want is None or previous == self.proposed:
            return None
        return alarm_batch(Kind.ALARM, "NOSPACE", self.member, want)

    def forget(self) -> None:
        """Forget a refused proposal, so that the next report repeats it."""
        self.proposed = None
