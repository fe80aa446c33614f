"""Deliberate bugs with several gateways. `bugs` lists and runs them."""

from pytest import MonkeyPatch as Patch

from kvnode._core.shared.counters import GATEWAY_LIVENESS, gateway_slot
from kvnode.server.gateway.context.deadlines import Deadlines
from kvnode.server.gateway.member import paths
from kvnode.server.gateway.member.readiness import Readiness
from kvnode.server.gateway.reads.linearizable_reads import LinearizableReads
from tests.sim.seeds import aim


def heartbeat_of_a_dead_gateway_stays(patch: Patch) -> None:
    """A new gateway keeps its predecessor's GATEWAY_LIVENESS, so the lessor goes on pausing."""
    original = Readiness._on_session

    def on_session(readiness: Readiness, code: int, body: bytes) -> None:
        counters = readiness.cluster.counters
        slot = gateway_slot(GATEWAY_LIVENESS, readiness.context.number)
        heartbeat = counters.get(slot)
        original(readiness, code, body)
        counters.set(slot, heartbeat)

    patch.setattr(Readiness, "_on_session", on_session)


def turn_reuses_an_old_snapshot(patch: Patch) -> None:
    """Serializable reads are served from the snapshot that Status has opened before the turn."""
    original = LinearizableReads.serve

    def serve(reads: LinearizableReads) -> None:
        if reads.view.reader is not None and reads.view.has_snapshot:
            reads.queue.serve_serializable(reads.view.reader)
        original(reads)

    patch.setattr(LinearizableReads, "serve", serve)


def single_member_ignores_a_long_stall(patch: Patch) -> None:
    """A stalled gateway of a single member proposes all the writes that have waited for it."""
    patch.setattr(paths, "Deadlines", lambda *arguments: Deadlines(*arguments[:3]))


OPTIONS = {
    heartbeat_of_a_dead_gateway_stays: aim(15, "kill_gateway"),
    turn_reuses_an_old_snapshot: aim(30, "pause_gateway", initial_members=1),
    single_member_ignores_a_long_stall: aim(20, "pause_gateway", initial_members=1),
}
