"""Stops a member cleanly, in the order and with the deadlines of the real supervisor.

Each process runs its real handler of SIGTERM. Other faults go on meanwhile, so a process may be
frozen or crash, and a leader may find no successor.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from kvnode.raft.types import Role
from kvnode.server.supervisor.supervisor import STOP_DEADLINES
from tests.sim.effects import Effect
from tests.sim.world import MS, SECOND, Steps

if TYPE_CHECKING:
    from tests.sim.member import Member

POLL_US = 5 * MS
TRANSFER_US = 10 * MS  # about how long a leader takes to stop, choose a successor and hand over


def restart_cleanly(member: Member) -> Steps:
    """Stops a running member, and starts it again some time later."""
    sim, world, applier = member.sim, member.sim.world, member.applier
    began_at = world.now

    def wait(role: str, has_exited: Callable[[], bool]) -> Steps:
        while not has_exited() and world.now < began_at + STOP_DEADLINES[role] * SECOND:
            yield POLL_US

    world.log_step(f"member {member.id} gets SIGTERM")
    member.is_stopping = True
    for gateway in member.gateways.values():
        gateway.loop.on_input(gateway.shutdown.drain)
    yield from wait("gateway", lambda: not member.gateways)
    member.lose_gateways()

    was_leader = member.up and member.node.role == Role.LEADER and not member.node.sole
    if was_leader:
        # A leader hands over within milliseconds, which few keep-alives would hit by chance.
        sim.leases.renew_within(TRANSFER_US)
    member.loop.after(0.003, lambda: _stop_consensus(member))
    yield from wait("consensus", lambda: not member.up)
    member.crash(power=False, alone=True)
    if was_leader and member.wal.closed:
        still_leads = member.node.role == Role.LEADER
        world.count(Effect.FAILED_TRANSFER_AT_STOP if still_leads else Effect.TRANSFER_AT_STOP)

    assert applier is not None
    applier.loop.after(0, applier.real.stop)
    yield from wait("applier", lambda: applier.dead)
    member.lose(applier)
    if member.wal.closed and applier.loop.is_stopped:
        world.count(Effect.CLEAN_STOP)
    member.is_stopping = False
    sim.restart_later(member, power_lost=False)


def _stop_consensus(member: Member) -> None:
    leases = member.consensus.leases
    appended_before = len(leases.appended)
    member.consensus.stop()
    if len(leases.appended) > appended_before:
        member.sim.world.count(Effect.CHECKPOINT_AT_STOP)
