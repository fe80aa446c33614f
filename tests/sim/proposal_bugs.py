"""Deliberate bugs in the write path from gateway to leader. `bugs` lists and runs them."""

import math
from types import SimpleNamespace

from pytest import MonkeyPatch as Patch

from kvnode.net.frames import DEADLINE
from kvnode.server.gateway.context import deadlines
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.writes.open_proposals import OpenProposals


def resent_write_reported_as_failed(patch: Patch) -> None:
    """A refused proposal fails its clients, although an earlier copy may have been executed."""
    original = OpenProposals.on_refused

    def on_refused(proposals: OpenProposals, payload: bytes) -> None:
        for proposal in proposals.open.values():
            proposal.repeated = False
        original(proposals, payload)

    patch.setattr(OpenProposals, "on_refused", on_refused)


def gateway_ignores_the_deadline(patch: Patch) -> None:
    """A gateway keeps and resends a proposal for as long as it has no result."""
    patch.setattr(ClusterView, "request_timeout", lambda _: math.inf)


def consensus_ignores_the_deadline(patch: Patch) -> None:
    """Consensus passes on whatever it finds in its socket."""
    never = SimpleNamespace(size=DEADLINE.size, unpack_from=lambda _: (math.inf,))
    patch.setattr("kvnode.server.consensus.consensus.DEADLINE", never)


def frozen_gateway_takes_old_writes_for_new(patch: Patch) -> None:
    """A gateway does not notice that it was paused."""
    patch.setattr(deadlines, "STANDSTILL_SECONDS", math.inf)
