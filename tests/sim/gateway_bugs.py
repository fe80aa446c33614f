"""Deliberate bugs with several gateways, and with leases. `bugs` lists and runs them.

Release 0.5 had the first four.
"""

from __future__ import annotations

import math

from pytest import MonkeyPatch as Patch

from kvnode._core.gateway.deadlines import Deadlines
from kvnode._core.shared.counters import GATEWAY_LIVENESS, gateway_slot
from kvnode.server.applier.gc_job import WatchTracker
from kvnode.server.gateway.readiness import Readiness
from kvnode.server.gateway.requests import paths
from kvnode.server.gateway.requests.linearizable_reads import LinearizableReads
from kvnode.state.lessor import Lessor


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
    patch.setattr(paths, "Deadlines", lambda *arguments: Deadlines(*arguments[:3], math.inf))


def gc_does_not_wait_for_watches(patch: Patch) -> None:
    patch.setattr(WatchTracker, "poll", lambda tracker, compact_revision: None)


def keep_alive_renews_too_little(patch: Patch) -> None:
    """The lessor answers a keep-alive with the full TTL, but counts from a second earlier."""
    original = Lessor.renew

    def renew(lessor: Lessor, ids: bytes, now: int, count: bool = True) -> tuple[bytes, bool]:
        return original(lessor, ids, max(now - 1_000_000, 0), count)

    patch.setattr(Lessor, "renew", renew)


GATEWAY_BUGS = [
    heartbeat_of_a_dead_gateway_stays,
    turn_reuses_an_old_snapshot,
    single_member_ignores_a_long_stall,
    gc_does_not_wait_for_watches,
    keep_alive_renews_too_little,
]
