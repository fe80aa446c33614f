"""Gives the timers unusual settings and misleading evidence, in a cluster without other faults."""

import struct
from itertools import count
from math import inf
from unittest.mock import Mock

import pytest

from kvnode._core.shared.counters import CONSENSUS_LIVENESS, QUORUM_DISK_PRESSURE
from kvnode.base.codes import Code
from kvnode.base.errors import DiskError
from kvnode.base.system.thread_activity import Activity
from kvnode.net.frames import DEADLINE, Frame, LeaseQuery, MemberChanged
from kvnode.net.members import MemberOp
from kvnode.net.peers.peer_frames import DiskFull
from kvnode.server.applier.defrag import DefragPhase
from kvnode.server.consensus.membership.proposer import MemberRequest
from kvnode.server.consensus.safeguards.stall_monitor import SLOW_DISK_SECONDS
from kvnode.server.gateway.ports.grpc_services import lease_ttl_min
from tests.oracle.requests import Compact, LeaseGrant, Put
from tests.sim import databases
from tests.sim.fault_free import fault_free_cluster
from tests.sim.member import Member
from tests.sim.watchers import SPECS
from tests.sim.world import MS, SECOND
from tests.support.config import TIMINGS

LEASE = 7


def block_applier(member: Member, is_busy: bool, waits_for_disk: bool = False) -> None:
    """Stops the applier's turns, and decides what the kernel says about it."""
    steps = count(0, is_busy)
    member.applier.frozen = True
    member.heartbeats.running["applier"].read = lambda _: Activity(next(steps), waits_for_disk)


def serves_clients(member: Member) -> bool:
    return member.own_clock() - member.counters.get(CONSENSUS_LIVENESS) < SECOND


EXTREMES = {"smallest": (1, 5), "largest": (10_000, 50_000), "uneven": (333, 1999)}


@pytest.mark.parametrize(
    "timing",
    [
        *(pytest.param(timing, id=name) for name, timing in (TIMINGS | EXTREMES).items()),
        pytest.param((1, 50_000), id="far apart", marks=pytest.mark.slow(seconds=60)),
    ],
)
def test_leases_watches_and_elections_at_any_timing(timing: tuple[int, int]) -> None:
    with fault_free_cluster(*timing) as sim:
        watcher = sim.watchers[0]
        watcher.spec, watcher.next = SPECS[0], 1
        watcher.begin()
        ttl = lease_ttl_min(sim.first.gateway.context.config)
        sim.write(LeaseGrant(LEASE, ttl))
        granted_at = sim.world.now
        sim.write(Put(b"lock", lease=LEASE))
        sim.until(lambda: not sim.has_lease(), ttl + 0.3)
        assert sim.world.now - granted_at > (ttl - 0.1) * SECOND
        sim.until(lambda: watcher.next == 4, 5)  # it has seen the put and the expiry
        assert sim.has_kept_its_leader()
        sim.first.frozen = True
        sim.until(sim.has_new_leader, 4 * sim.election_ms / 1000)  # votes may split once
        sim.write(Put(b"lock"))


def test_a_busy_applier_costs_neither_the_leadership_nor_a_lease() -> None:
    with fault_free_cluster() as sim:
        sim.write(LeaseGrant(LEASE, 2))
        sim.wait(0.1)
        busy = [sim.first, sim.others[1]]
        for member in busy:
            block_applier(member, is_busy=True)
        sim.write(Put(b"k"))
        keep_alive = LeaseQuery(1, struct.pack("<q", LEASE))
        sim.first.gateway.consensus.send(Frame.KEEP_ALIVE, DEADLINE.pack(inf), keep_alive.encode())
        sim.wait(15)
        assert sim.has_kept_its_leader() and all(map(serves_clients, busy))
        assert sim.has_lease(), "its holder is waiting for the response"
        sim.first.applier.thaw()
        sim.until(lambda: not sim.has_lease(), 2.3)


@pytest.mark.parametrize("waits_for_disk", [False, True])
def test_a_frozen_applier_costs_the_leadership(waits_for_disk: bool) -> None:
    with fault_free_cluster() as sim:
        block_applier(sim.first, is_busy=False, waits_for_disk=waits_for_disk)
        sim.write(Put(b"k"))
        sim.wait(SLOW_DISK_SECONDS * waits_for_disk)
        assert not sim.first.node.muted
        sim.until(sim.has_new_leader, 3)
        sim.until(lambda: not serves_clients(sim.first), 1)


def test_polling_a_hung_flush_is_no_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    class Patchable(databases.Flusher):
        """Compiled code obeys the patches of a subclass."""

    monkeypatch.setattr(databases, "Flusher", Patchable)
    with fault_free_cluster() as sim:
        block_applier(sim.first, is_busy=True)
        sim.first.applier.thaw()
        flusher = sim.first.applier.real.database.flusher
        flusher.must_wait = flusher.hangs = lambda: True
        sim.write(Put(b"k"))
        sim.until(sim.has_new_leader, 3)


def test_a_short_election_timeout_does_not_make_a_hiccup_a_stall() -> None:
    with fault_free_cluster(10, 50) as sim:
        block_applier(sim.first, is_busy=False)
        sim.write(Put(b"k"))
        sim.first.sync_us = 400 * MS
        sim.write(Put(b"k"))
        sim.wait(0.4)
        assert sim.has_kept_its_leader()


def test_a_hung_disk_costs_the_leadership() -> None:
    with fault_free_cluster() as sim:
        sim.first.sync_us = 1000 * SECOND
        sim.write(Put(b"k"))
        sim.until(sim.has_new_leader, 1.3)


def test_disks_that_are_all_slow_cost_no_leadership_until_they_hang() -> None:
    with fault_free_cluster() as sim:
        for member in sim.members.values():
            member.sync_us = 3 * SECOND
        sim.write(Put(b"k"))
        assert sim.has_kept_its_leader()
        for member in sim.members.values():
            member.sync_us = 1000 * SECOND
        sim.first.node.propose(b"")
        sim.until(lambda: not sim.leader(), 3 + SLOW_DISK_SECONDS + 1.3)


def test_a_false_report_of_full_disks_holds_for_a_second() -> None:
    with fault_free_cluster(10, 100) as sim:
        for member in sim.others:
            sim.first.consensus.disk.on_peer_full(member.id, DiskFull(0))
        sim.wait(0.9)
        assert sim.first.counters.get(QUORUM_DISK_PRESSURE), "the others may tick more slowly"
        sim.until(lambda: not sim.first.counters.get(QUORUM_DISK_PRESSURE), 0.2)
        assert sim.has_kept_its_leader()


def test_a_false_report_of_the_leaders_exit_causes_no_election() -> None:
    with fault_free_cluster() as sim:
        sim.others[0].node.report_gone(sim.first.id)
        sim.wait(3)
        sim.write(Put(b"k"))
        assert sim.has_kept_its_leader()


def test_a_false_reading_of_free_space_costs_one_transfer() -> None:
    with fault_free_cluster() as sim:
        sim.first.log_disk_full = True
        sim.until(sim.has_new_leader, 1)
        sim.first.log_disk_full = False
        sim.wait(2)
        sim.write(Put(b"k"))
        assert not sim.first.consensus.disk.pressure and sim.leader().node.term == sim.term + 1


def test_a_false_silence_refuses_a_change_only_while_it_lasts() -> None:
    def remove(member: Member) -> int:
        replies: list[bytes] = []
        sim.first.consensus.member_requests.queue.append(
            MemberRequest(MemberOp.REMOVE, member.id, sim.first.loop.now, send=replies.append)
        )
        sim.until(lambda: replies, 15)
        return MemberChanged.decode(replies[0]).code

    with fault_free_cluster(*TIMINGS["k3s"]) as sim:
        sim.wait(3)
        silent, other = sim.others
        silent.frozen = True
        assert remove(other) == Code.UNHEALTHY
        silent.thaw()
        assert remove(other) == Code.OK


@pytest.mark.parametrize("error", [DiskError("replaced"), OSError("too many open files")])
def test_leases_expire_although_their_keys_cannot_be_counted(error: Exception) -> None:
    with fault_free_cluster() as sim:
        sim.wait(0.5)
        sim.first.consensus.leases.read_database = read = Mock(side_effect=error)
        for lease in range(1, 6):
            sim.write(LeaseGrant(lease, 2))
        sim.until(lambda: not sim.has_lease(), 3)
        assert read.called


def test_a_copy_that_does_not_fit_waits_for_gc_that_has_not_begun() -> None:
    with fault_free_cluster() as sim, pytest.MonkeyPatch.context() as patch:
        applier = sim.others[0].applier.real
        # Nothing may be freed yet.
        patch.setattr(applier.garbage_collection.reads, "poll", lambda compact_revision: 0)
        for request in (Put(b"k"), Put(b"k"), Compact(3)):
            sim.write(request)
        space = applier.state.database.flusher.target.space
        patch.setattr(space, "fits", lambda _: False)
        applier.defrag.request(Mock())
        assert applier.defrag.phase is DefragPhase.WAITING_FOR_SPACE


def test_a_follower_repeats_a_lost_change_of_its_nospace_alarm() -> None:
    with fault_free_cluster() as sim:
        sim.write(Put(b"k"))
        sim.wait(1)
        follower, alarms = sim.others[0], sim.first.consensus.quota
        for quota_bytes, raised in [(1, {follower.id: True}), (sim.quota_bytes, {})]:
            sim.network.cut.add((follower.id, sim.first.id))
            follower.consensus.quota.quota_bytes = quota_bytes
            sim.wait(0.2)
            sim.network.cut.clear()
            assert alarms.raised != raised
            sim.wait(3)
            assert alarms.raised == raised and sim.has_kept_its_leader()


def test_a_follower_whose_applier_hangs_does_not_repeat_its_alarm() -> None:
    with fault_free_cluster() as sim:
        sim.wait(3)
        follower, index = sim.others[0], sim.first.node.log.last_index
        follower.applier.frozen = True
        follower.consensus.quota.quota_bytes = 1
        sim.wait(10)
        assert sim.first.node.log.last_index == index + 1


def test_a_restarted_follower_ignores_the_result_of_an_earlier_membership_change() -> None:
    with fault_free_cluster() as sim:
        follower, codes = sim.others[0], []

        def restart_and_request(op: MemberOp, member: int) -> None:
            follower.crash(power=False)
            sim.restart(follower, power_lost=False)
            sim.until(follower.serving_gateways, 1)
            follower.gateway.paths.admin.change_member(
                op, member, None, lambda code, _: codes.append(code), b""
            )
            sim.wait(0.05)

        sim.wait(3)
        sim.first.applier.frozen = True  # the leader answers once it has applied earlier changes
        restart_and_request(MemberOp.PROMOTE, sim.first.id)
        restart_and_request(MemberOp.REMOVE, 99)
        sim.first.applier.thaw()
        sim.until(lambda: codes, 1)
        assert codes == [Code.MEMBER_NOT_FOUND]
