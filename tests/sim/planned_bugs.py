"""Deliberate bugs that only delay requests, so no run with faults notices them."""

from pytest import MonkeyPatch as Patch

from kvnode.net.frames import Leader
from kvnode.server.consensus.safeguards.leadership_transfer import LeadershipTransfer
from kvnode.server.gateway.gateway import Gateway
from kvnode.server.gateway.leases.lease_service import LeaseService
from tests.sim.seeds import aim


def leader_stops_without_a_transfer(patch: Patch) -> None:
    patch.setattr(LeadershipTransfer, "before_stop", lambda transfer, done: done())


def keep_alives_not_resent_to_a_new_leader(patch: Patch) -> None:
    """The gateway resends them only when they are overdue."""
    original = Gateway._on_leader

    def on_leader(gateway: Gateway, leader: Leader) -> None:
        with Patch.context() as meanwhile:
            meanwhile.setattr(LeaseService, "send_again", lambda service: None)
            original(gateway, leader)

    patch.setattr(Gateway, "_on_leader", on_leader)


OPTIONS = {
    leader_stops_without_a_transfer: aim(15, "restart", planned=True),
    keep_alives_not_resent_to_a_new_leader: aim(15, "restart", "transfer", planned=True),
}
