"""Arranges the exact orders of events in which an acknowledged keep-alive could be undone."""

from collections.abc import Iterator
from typing import Any

import pytest

from kvnode.base.codes import Kind
from kvnode.net.members import MemberOp
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.consensus.leases import expiry
from tests.oracle.requests import LeaseGrant, LeaseRevoke, Put
from tests.sim import fault_free
from tests.sim.fault_free import FaultFreeCluster, fault_free_cluster
from tests.sim.member import Member
from tests.sim.supervisor import restart_cleanly
from tests.sim.world import MS, SECOND

LEASE, OTHER_LEASE = 7, 8
TTL = 10


@pytest.fixture
def members() -> int:
    return 3


@pytest.fixture
def checkpoint_seconds() -> int:
    return expiry.CHECKPOINT_SECONDS


@pytest.fixture
def sim(
    members: int, checkpoint_seconds: int, monkeypatch: pytest.MonkeyPatch
) -> Iterator[FaultFreeCluster]:
    """A cluster in which LEASE has just been granted."""
    monkeypatch.setattr(fault_free, "CHECKPOINT_SECONDS", checkpoint_seconds)
    with fault_free_cluster(initial_members=members) as cluster:
        cluster.network.long_delays = 0
        cluster.wait(0.5)
        cluster.write(LeaseGrant(LEASE, TTL))
        cluster.wait(0.05)
        yield cluster


def ask(member: Member, kind: Kind, response: Any, lease: int) -> list[int | None]:
    """Sends a request. The returned list gets the response's TTL, or None for an error."""
    ttls: list[int | None] = []

    def done(code: int, body: bytes) -> None:
        ttls.append(None if code else response.FromString(body).TTL)

    request = pb.LeaseKeepAliveRequest(ID=lease).SerializeToString()  # TimeToLive has the same ID
    member.gateway.ask_lessor(kind, request, done, token=b"")
    return ttls


def keep_alive(member: Member, lease: int = LEASE) -> list[int | None]:
    return ask(member, Kind.LEASE_KEEP_ALIVE, pb.LeaseKeepAliveResponse, lease)


def result(sim: FaultFreeCluster, ttls: list[int | None]) -> int | None:
    sim.until(lambda: ttls, 10)
    return ttls[0]


def seconds_left(sim: FaultFreeCluster, lease: int = LEASE) -> int | None:
    member = sim.client_member
    sim.until(lambda: member.serving_gateways() and sim.leader(), 10)
    sim.wait(0.2)  # a new leader loads its table at the next tick
    return result(sim, ask(member, Kind.LEASE_TIME_TO_LIVE, pb.LeaseTimeToLiveResponse, lease))


def send_sigterm_to_consensus(member: Member) -> None:
    member.loop.after(0, member.consensus.stop)


def test_the_successor_answers_the_keep_alives_of_a_stopping_leader(sim: FaultFreeCluster) -> None:
    sim.write(LeaseGrant(OTHER_LEASE, TTL))
    sim.wait(6.5)
    for member in sim.members.values():
        member.sync_us = 50 * MS  # a quorum round is quicker than the final checkpoint
    send_sigterm_to_consensus(sim.first)
    assert result(sim, keep_alive(sim.client_member)) == TTL
    sim.until(sim.has_new_leader, 1)
    assert seconds_left(sim) == TTL - 1
    assert seconds_left(sim, OTHER_LEASE) == 3, "a lease without a keep-alive gains no time"


def test_a_stopping_leader_whose_transfer_fails_answers_nothing(sim: FaultFreeCluster) -> None:
    sim.wait(6.5)
    for member in sim.others:
        member.sync_us = 700 * MS
    send_sigterm_to_consensus(sim.first)
    answer = keep_alive(sim.client_member)
    sim.until(lambda: not sim.first.up, 1)
    assert not answer and not sim.has_new_leader()
    for member in sim.others:
        member.sync_us = 0
    sim.until(sim.has_new_leader, 10)
    assert result(sim, keep_alive(sim.client_member)) == TTL and seconds_left(sim) == TTL - 1


@pytest.mark.parametrize("members", [1])
def test_a_single_member_keeps_its_promises_across_a_restart(sim: FaultFreeCluster) -> None:
    sim.write(LeaseGrant(OTHER_LEASE, TTL))
    sim.wait(6.5)
    answer = keep_alive(sim.first)
    sim.until(lambda: answer, 1)
    sim.world.spawn(restart_cleanly(sim.first))
    sim.until(lambda: not sim.first.up, 1)
    assert (seconds_left(sim), seconds_left(sim, OTHER_LEASE)) == (TTL - 1, 3)


@pytest.mark.parametrize("members", [1])
def test_a_stall_just_before_a_stop_costs_no_lease_time(sim: FaultFreeCluster) -> None:
    sim.wait(1.5)
    sim.first.frozen = True
    sim.wait(7)
    sim.first.deliver(sim.first.consensus.stop)
    sim.first.thaw()
    sim.restart(sim.first, power_lost=True)
    assert seconds_left(sim) == TTL - 2


@pytest.mark.parametrize("members", [1])
def test_a_new_applier_does_not_revive_an_expired_lease(sim: FaultFreeCluster) -> None:
    sim.first.applier.frozen = True
    sim.wait(TTL + 1)
    sim.first.lose_applier()
    assert result(sim, keep_alive(sim.first)) == 0


def test_a_leader_that_is_elected_again_does_not_wait_for_lost_entries(
    sim: FaultFreeCluster,
) -> None:
    sim.network.isolate(sim.first.id, list(sim.members), inward=True, outward=True)
    for _ in range(20):
        sim.first.node.propose(b"")
    sim.first.lose_applier()
    sim.until(lambda: sim.has_new_leader() and sim.first.link, 5)
    lost_index = sim.first.node.log.last_index
    sim.network.cut.clear()
    sim.wait(0.5)
    sim.faults.maintenance.request(sim.leader(), MemberOp.MOVE_LEADER, sim.first.id)
    sim.until(lambda: sim.leader() is sim.first, 1)
    assert result(sim, keep_alive(sim.client_member)) == TTL
    assert sim.first.node.log.last_index < lost_index


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize(("checkpoint_seconds", "other_ttl"), [(300, 1), (2, 3)])
def test_a_keep_alive_does_not_wait_for_the_entry_of_another_lease(
    sim: FaultFreeCluster, other_ttl: int
) -> None:
    sim.write(LeaseGrant(OTHER_LEASE, other_ttl))
    for member in sim.members.values():
        member.sync_us = 800 * MS
    log = sim.first.node.log
    while log.last_index == log.committed:
        assert result(sim, keep_alive(sim.client_member)) == TTL
        sim.wait(0.1)
    assert result(sim, keep_alive(sim.client_member)) == TTL
    assert log.last_index > log.committed


@pytest.mark.parametrize("members", [1])
def test_a_stall_does_not_lengthen_the_leases_that_it_delays(sim: FaultFreeCluster) -> None:
    sim.first.applier.frozen = True
    grant = LeaseGrant(OTHER_LEASE, TTL)
    sim.first.gateway.paths.own.propose(grant.kind, grant.encode(), lambda *_: None)
    sim.wait(0.1)
    sim.first.loop.block(5 * SECOND)
    sim.first.applier.thaw()
    assert result(sim, keep_alive(sim.first)) == TTL
    sim.wait(1.5)  # the grace period, and half a second
    assert seconds_left(sim) == seconds_left(sim, OTHER_LEASE) == TTL - 1


@pytest.mark.parametrize("members", [2])
def test_the_last_voter_knows_the_leases_that_the_other_has_granted(sim: FaultFreeCluster) -> None:
    sim.first.applier.frozen = True
    sim.write(LeaseGrant(OTHER_LEASE, TTL))
    sim.faults.maintenance.request(sim.first, MemberOp.REMOVE, sim.others[0].id)
    sim.until(lambda: sim.first.node.sole_voter, 1)
    answer = keep_alive(sim.first, OTHER_LEASE)
    sim.wait(0.1)
    sim.first.applier.thaw()
    assert result(sim, answer) == TTL


@pytest.mark.parametrize("members", [1])
def test_a_keep_alive_succeeds_while_the_expiry_of_its_predecessor_is_in_the_log(
    sim: FaultFreeCluster,
) -> None:
    sim.wait(TTL - 0.5)
    sim.first.applier.frozen = True
    for request in (LeaseRevoke(LEASE), LeaseGrant(LEASE, TTL)):
        sim.first.gateway.paths.own.propose(request.kind, request.encode(), lambda *_: None)
    sim.wait(0.1)
    sim.first.sync_us = 2 * SECOND
    sim.until(lambda: sim.first.consensus.leases.appended, 1)
    sim.first.applier.thaw()
    sim.wait(0.1)
    assert sim.has_lease() and result(sim, keep_alive(sim.first)) == TTL
    sim.until(lambda: not sim.first.consensus.leases.appended, 3)
    assert sim.has_lease()


def test_a_lease_outlives_the_expiry_of_an_earlier_one_with_its_id(sim: FaultFreeCluster) -> None:
    sim.wait(TTL - 0.5)
    sim.first.applier.frozen = True
    for request in (LeaseRevoke(LEASE), LeaseGrant(LEASE, 6 * TTL)):
        sim.first.gateway.paths.own.propose(request.kind, request.encode(), lambda *_: None)
    sim.wait(0.9)
    sim.first.applier.thaw()
    sim.wait(1)
    assert sim.has_lease()


@pytest.mark.parametrize(("members", "checkpoint_seconds"), [(1, 1)])
def test_a_cleared_checkpoint_does_not_hide_the_next_one(sim: FaultFreeCluster) -> None:
    member, appended = sim.first, sim.first.consensus.leases.appended
    sim.wait(1.5)
    member.applier.frozen = True
    keep_alive(member)  # its entry clears the first checkpoint
    sim.wait(0.1)
    member.consensus.leases.requests.keep(lambda _: False)  # as if its gateway had exited
    member.sync_us = 900 * MS
    sim.until(lambda: len(appended) == 2, 5)
    member.applier.thaw()
    sim.wait(0.1)
    assert result(sim, keep_alive(member)) == TTL
    member.disk.writers[-1].step()
    member.sync_us = 0
    member.crash(power=False)
    sim.restart(member, power_lost=False)
    assert seconds_left(sim) == TTL - 1


def test_a_restarted_follower_ignores_the_answers_to_its_predecessor(sim: FaultFreeCluster) -> None:
    follower = sim.client_member
    sim.first.applier.frozen = True
    sim.write(Put(b"the keep-alives wait for this"))
    keep_alive(follower, OTHER_LEASE)
    sim.wait(0.05)
    follower.crash(power=False)
    sim.restart(follower, power_lost=False)
    sim.until(follower.serving_gateways, 1)
    answer = keep_alive(follower)
    sim.wait(0.05)
    sim.first.applier.thaw()
    assert result(sim, answer) == TTL
