"""Checks that a write which has failed can't undo newer ones (docs/internals/deadlines.md).

Such a history is linearizable, because a failed write may take effect at any later time. So
`checks` accepts it. These checks keep their own times, and ignore the product's deadlines:

 - No member forwards a write later than the request timeout after its gateway has last read it.
   While the write waits in a queue, each result of another write starts that timeout again.
 - In the log, an abandoned write precedes every write that began long enough after its failure.

A single member has no request timeout. Only this applies to it, and to all other members too:

 - If one of several gateways stalls for longer than the timeout, it never proposes a write that had
   reached it by the end of the stall.
"""

from collections import Counter
from typing import TYPE_CHECKING

from kvnode.raft.types import Message
from tests.ext.codec_probe import parse_batch
from tests.sim.gateway import TIMEOUT_SECONDS, Gateway
from tests.sim.world import SECOND

if TYPE_CHECKING:
    from tests.sim.clients import Operation
    from tests.sim.member import Member
    from tests.sim.simulation import Simulation

UNNOTICED_SECONDS = 2  # a gateway that was frozen no longer than this takes its input for new


class LateWrites:
    """The times of one run."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.read_at: dict[tuple[int, int, int], int] = {}
        """On the member's own clock, by gateway, session and sequence."""
        self.writes: dict[tuple[int, int], Operation] = {}  # by session and sequence
        self.result_at: dict[int, tuple[int, int]] = {}
        """When a gateway of each member last got results: on its clock, and in the world's time."""
        self.proposed: set[tuple[int, int, int, int]] = set()  # the keys of `read_at`, with a slot
        self.queued_until: Counter[tuple[int, int]] = Counter()  # by session and sequence

    def on_results(self, gateway: Gateway) -> None:
        self.result_at[gateway.host.id] = gateway.host.own_clock(), self.sim.world.now

    def _on_queue_left(self, member: Member, attempt: tuple[int, int, int]) -> None:
        clock, time = self.result_at.get(member.id, (0, 0))
        if clock > self.read_at.get(attempt, clock):
            self.read_at[attempt] = clock
            self.queued_until[attempt[1:]] = max(time, self.queued_until[attempt[1:]])

    def on_proposed(self, gateway: Gateway, batch: bytes) -> None:
        stall_end = gateway.loop.stalled_until
        for group in parse_batch(batch):
            attempt = gateway.incarnation, group["session"], group["sequence"]
            if (*attempt, group["slot"]) not in self.proposed:  # otherwise it is being resent
                self.proposed.add((*attempt, group["slot"]))
                self._on_queue_left(gateway.host, attempt)
            if stall_end and gateway.host.gateway_count > 1:
                operation = self.writes.get((group["session"], group["sequence"]))
                if operation is not None and operation.last_arrival < stall_end:
                    raise self.sim.violated(
                        f"a gateway of {gateway.host.id} proposes a write that has waited "
                        f"{(self.sim.world.now - operation.last_arrival) / SECOND:.1f} s for it"
                    )

    def on_read(self, gateway: Gateway, operation: Operation) -> None:
        attempt = gateway.incarnation, operation.session, operation.sequence
        self.writes[operation.session, operation.sequence] = operation
        self.read_at[attempt] = gateway.host.own_clock()
        if not gateway.cluster.has_peers:
            operation.has_deadline = False
        if not operation.has_deadline:
            del self.read_at[attempt]

    def on_forwarded(self, member: Member, message: Message) -> None:
        for entry in message.entries:
            for group in parse_batch(entry.data):
                attempt = group["incarnation"], group["session"], group["sequence"]
                if attempt not in self.read_at:
                    continue
                age = (member.own_clock() - self.read_at[attempt]) / SECOND
                if age > TIMEOUT_SECONDS:
                    raise self.sim.violated(
                        f"{member.id} forwards a write {age:.1f} s after it has read it"
                    )

    def check_order(self, history: list[Operation]) -> None:
        """Call it after the replay, which gives each executed write its index in the log."""
        sim = self.sim
        in_member_us = (UNNOTICED_SECONDS + TIMEOUT_SECONDS) * SECOND / sim.slowest_rate
        executed = [operation for operation in history if operation.sequence and operation.index]
        for failed in executed:
            if not (failed.is_abandoned and failed.has_deadline):
                continue
            since = max(failed.last_arrival, self.queued_until[failed.session, failed.sequence])
            safe_from = since + in_member_us + sim.network.longest_delay_us
            for newer in executed:
                if newer.start > safe_from and newer.index < failed.index:
                    later = (newer.start - failed.last_arrival) / SECOND
                    raise sim.violated(
                        f"a failed write of client {failed.client} ran after one that began "
                        f"{later:.1f} s later"
                    )
