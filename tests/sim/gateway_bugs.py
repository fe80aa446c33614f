"""Deliberate bugs with several gateways, and with leases. `bugs` lists and runs them.

Release 0.5 had the first four.
"""

from __future__ import annotations

import math
from typing import Any

from pytest import MonkeyPatch as Patch

from kvnode._core.gateway.deadlines import Deadlines
from kvnode._core.shared.counters import GATEWAY_LIVENESS, gateway_slot
from kvnode.server.applier.gc_job import WatchTracker
from kvnode.server.gateway.gateway import Gateway
from kvnode.server.gateway.requests import paths
from kvnode.state.lessor import Lessor


def heartbeat_of_a_dead_gateway_stays(patch: Patch) -> None:
    """A new gateway keeps its predecessor's GATEWAY_LIVENESS, so the lessor goes on pausing."""
    original = Gateway.__init__

    def create(gateway: Gateway, **parts: Any) -> None:
        view = parts["view"]
        slot = gateway_slot(GATEWAY_LIVENESS, view.number)
        heartbeat = view.counters.get(slot)
        original(gateway, **parts)
        view.counters.set(slot, heartbeat)

    patch.setattr(Gateway, "__init__", create)


def turn_reuses_an_old_snapshot(patch: Patch) -> None:
    """A turn serves from the snapshot that Status has opened before it. Status gets a new one."""
    original = Gateway.pump

    def pump(gateway: Gateway) -> None:
        with Patch.context() as during_turn:
            during_turn.setattr(gateway.view, "_is_outdated", lambda: False)
            original(gateway)

    patch.setattr(Gateway, "pump", pump)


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
