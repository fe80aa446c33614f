"""Checks both sides of garbage collection (GC), which deletes what a compaction has discarded.

- It is not early: a read that has begun has READ_US_MAX to finish. `watchers` checks the watches.
- It is not late: after that, the records go within GC_US_MAX, even beside a frozen gateway.
  A physical compaction is answered only once they are gone.
"""

from typing import TYPE_CHECKING, NamedTuple

from kvnode._core.shared.counters import READING
from kvnode.base.codes import Code
from tests.oracle.requests import Compact, Range
from tests.sim.effects import Effect
from tests.sim.member_order import revision_of
from tests.sim.world import MS, SECOND, Steps

if TYPE_CHECKING:
    from tests.sim.applier import ApplierProcess
    from tests.sim.clients import Operation
    from tests.sim.member import Member
    from tests.sim.simulation import Simulation

POLL_US = 100 * MS  # shorter than any freeze, so that each one is noticed
READ_US_MAX = 30 * SECOND
GC_US_MAX = 5 * SECOND  # it waits up to 2 s for watches, and resumes within 1 s after a read


class Garbage(NamedTuple):
    """The oldest compaction that an applier has not finished."""

    applier: ApplierProcess
    generation: int
    reading: list[int]  # the revisions of the gateways' long reads that need this garbage
    revision: int
    due_at: int  # on the member's clock


def check_response(member: Member, operation: Operation, code: int, body: bytes) -> None:
    """Checks a response at the moment when a gateway of `member` sends it."""
    sim, request = member.sim, operation.request
    if member.link is None or member.corrupt:
        return
    if isinstance(request, Range):
        # All reads ask for the current revision. GC may overtake one to keep room in the quota.
        may_fail = operation.start <= max(member.half_full_at, member.history_lost_at)
        may_fail |= (sim.world.now - operation.start) * sim.fastest_rate > READ_US_MAX
        if code == Code.COMPACTED and not may_fail:
            raise sim.violated(f"garbage collection fails a long read on {member.id}")
        if not code and revision_of(body) < member.machine.compact_revision:
            sim.world.count(Effect.LONG_READ)
    elif isinstance(request, Compact) and request.physical and not code:
        sim.world.count(Effect.PHYSICAL_COMPACTION)
        if member.machine.freed_revision < request.revision:
            raise sim.violated(f"{member.id} answers a physical compaction before it is done")


def check_progress(sim: Simulation) -> Steps:
    """Looks for garbage that stays for too long, throughout the run."""
    pending: dict[Member, Garbage] = {}
    while True:
        yield POLL_US
        pending = {
            member: garbage
            for member in sim.members.values()
            if (garbage := _oldest_garbage(member, pending.get(member)))
        }
        for member, garbage in pending.items():
            if garbage.applier.real.garbage_collection.watches.is_waiting:
                sim.world.count(Effect.GC_WAITS_FOR_WATCH)
            if member.own_clock() > garbage.due_at:
                raise sim.violated(
                    f"garbage collection on {member.id} has not reached revision "
                    f"{garbage.revision} in time"
                )


def _oldest_garbage(member: Member, known: Garbage | None) -> Garbage | None:
    """Returns None if the member has no garbage, or can't be expected to collect it now."""
    applier = member.link
    if applier is None or not applier.on_time() or member.corrupt:
        return None
    if member.lacks_space or member.slow_disk:
        return None
    machine = applier.machine
    revision = machine.compact_revision
    if known is not None and machine.freed_revision < known.revision <= revision:
        revision = known.revision
    if machine.freed_revision >= revision:
        return None
    reading = [
        r for r in member.counters.of_gateways(READING, member.gateway_count) if r < revision
    ]
    conditions = applier, member.generation, reading, revision
    if known is not None and known[:4] == conditions:
        return known
    return Garbage(*conditions, member.own_clock() + GC_US_MAX + (READ_US_MAX if reading else 0))
