"""Deliberate bugs with leases. `bugs` lists and runs them."""

import itertools

from pytest import MonkeyPatch as Patch

from kvnode.server.consensus.leases.expiry import LeaseKeeper
from kvnode.server.consensus.leases.routing import LeaseRequest, LeaseRequests
from kvnode.state.lessor import Lessor
from tests.sim.seeds import aim


def keep_alive_renews_too_little(patch: Patch) -> None:
    """The lessor answers a keep-alive with the full TTL, but counts from a second earlier."""
    original = Lessor.renew

    def renew(lessor: Lessor, ids: bytes, now: int, count: bool = True) -> tuple[bytes, bool]:
        return original(lessor, ids, max(now - 1_000_000, 0), count)

    patch.setattr(Lessor, "renew", renew)


def every_tenth_keep_alive_gets_no_ttl(patch: Patch) -> None:
    original, calls = Lessor.renew, itertools.count(1)

    def renew(lessor: Lessor, ids: bytes, now: int, count: bool = True) -> tuple[bytes, bool]:
        ttls, needs_checkpoint = original(lessor, ids, now, count)
        return ttls if next(calls) % 10 else bytes(len(ttls)), needs_checkpoint

    patch.setattr(Lessor, "renew", renew)


def lease_time_never_pauses(patch: Patch) -> None:
    patch.setattr(Lessor, "time", lambda lessor, now: now)


def lease_time_ignores_a_frozen_gateway(patch: Patch) -> None:
    original = Lessor.tick
    patch.setattr(Lessor, "tick", lambda lessor, now, heartbeats=(): original(lessor, now))


def keep_alive_without_a_quorum_round(patch: Patch) -> None:
    """A leader takes its own commit index, without asking whether it still leads."""
    original = LeaseRequests.add

    def add(requests: LeaseRequests, request: LeaseRequest) -> None:
        request.round, request.read_index = 0, requests.node.log.committed
        original(requests, request)

    patch.setattr(LeaseRequests, "add", add)


def follower_forwards_no_keep_alives(patch: Patch) -> None:
    patch.setattr(LeaseRequests, "forward", lambda requests, now: None)


def lease_timed_before_a_stall_is_excluded(patch: Patch) -> None:
    patch.setattr(Lessor, "_catch_up", Lessor.time)


def reset_after(patch: Patch, method: str, attribute: str, value: object) -> None:
    """Undoes what a method of `LeaseKeeper` stores in an attribute."""
    original = getattr(LeaseKeeper, method)

    def changed(keeper: LeaseKeeper) -> object:
        result = original(keeper)
        setattr(keeper, attribute, value)
        return result

    patch.setattr(LeaseKeeper, method, changed)


def lessor_answers_after_its_final_checkpoints(patch: Patch) -> None:
    reset_after(patch, "stop", "is_stopping", False)


def table_reloaded_without_its_own_revokes(patch: Patch) -> None:
    reset_after(patch, "_drop_table", "dropped_at", (0, 0))


def last_voter_answers_before_it_has_caught_up(patch: Patch) -> None:
    reset_after(patch, "_update_table", "committed_with_configuration", 0)


OPTIONS = {
    keep_alive_renews_too_little: aim(10, "many_leases", initial_members=1),
    every_tenth_keep_alive_gets_no_ttl: aim(10, "many_leases", initial_members=1),
    lease_time_never_pauses: aim(15, "freeze", "many_leases", initial_members=1),
    lease_time_ignores_a_frozen_gateway: aim(15, "pause_gateway", "many_leases", initial_members=1),
    keep_alive_without_a_quorum_round: aim(15, "delayed_leader", "many_leases"),
    follower_forwards_no_keep_alives: aim(5, "many_leases"),
    lease_timed_before_a_stall_is_excluded: aim(10, "stall_during_grants", initial_members=1),
    lessor_answers_after_its_final_checkpoints: aim(15, "clean_restart", "many_leases"),
    table_reloaded_without_its_own_revokes: aim(
        15, "hung_applier", "many_leases", initial_members=1
    ),
    last_voter_answers_before_it_has_caught_up: aim(6, "shrink_to_one", initial_members=2),
}
