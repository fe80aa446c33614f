"""The simulator's faults strike while a cluster of format 3 is upgraded, and gets metadata.

The model replays each entry in its own format, so it checks both formats and the step between them.
"""

from dataclasses import replace

import pytest

from kvnode.base import versions
from kvnode.base.codes import Code
from kvnode.base.connections.authors import UNKNOWN
from kvnode.net.members import MemberOp
from tests.oracle.requests import Publish, Put, Range, Request
from tests.sim import consensus, gateway, simulation
from tests.sim.clients import Client
from tests.sim.world import SECOND, Steps

NEWEST = versions.FORMAT


class TypingClient(Client):
    """Turns some puts into publications with metadata, and reads it."""

    def run(self, request: Request, sequence: int = 0, serializable: bool = False) -> None:
        world = self.sim.world
        if isinstance(request, Range):
            request = replace(request, metadata=True)
        elif isinstance(request, Put) and world.chance(0.4):
            metadata = world.random.randbytes(world.random.choice([0, 1, 256]))
            request = Publish((replace(request, metadata=metadata),))
        super().run(request, sequence, serializable)


class StartFiles(consensus.StartFiles):
    def format(self) -> int:
        return getattr(self.member, "recorded_format", 3)

    def set_format(self, format: int) -> None:
        self.member.recorded_format = format


def upgrade(sim: simulation.Simulation, patch: pytest.MonkeyPatch) -> Steps:
    """Restarts all members with the new version, and repeats `upgrade finish` until it succeeds."""
    codes: list[int] = []

    def finish(through: gateway.Gateway, _: int) -> None:
        if not through.paths.availability.closed:
            through.paths.admin.change_member(
                MemberOp.FINISH_UPGRADE, 0, None, lambda code, _: codes.append(code), UNKNOWN
            )

    yield 8 * SECOND
    patch.setattr(versions, "FORMAT", NEWEST)
    for member in list(sim.members.values()):
        if member.up:
            member.crash(power=False)
            sim.restart_later(member, power_lost=False)
    while Code.OK not in codes:
        sim.pick().accept(sim.pick_gateway(), finish)
        yield SECOND


@pytest.mark.slow(seconds=30)
@pytest.mark.parametrize("first", range(0, 24, 8))
def test_an_upgrade_among_faults(monkeypatch: pytest.MonkeyPatch, first: int) -> None:
    monkeypatch.setattr(simulation, "Client", TypingClient)
    monkeypatch.setattr(consensus, "StartFiles", StartFiles)
    monkeypatch.setattr(gateway, "NOT_DONE", (*gateway.NOT_DONE, Code.NEEDS_UPGRADE))
    complete_runs = 0
    for seed in range(first, first + 8):
        monkeypatch.setattr(versions, "FORMAT", 3)
        sim = simulation.Simulation(seed, users=False)
        sim.world.spawn(upgrade(sim, monkeypatch))
        sim.run()
        formats = {entry.data[0] for entry in sim.checks.entries.values() if entry.data}
        has_read_metadata = any(
            isinstance(read.request, Range) and b"\xca\x3e" in read.body for read in sim.history
        )
        complete_runs += {3, NEWEST} <= formats and has_read_metadata
    assert complete_runs >= 3
