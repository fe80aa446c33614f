"""The server log says why the leader changed. Raft's scripts have the rarer causes."""

import logging
from collections.abc import Iterator

import pytest

from kvnode.net.members import MemberOp
from kvnode.raft.events import Cause
from kvnode.server.consensus.membership.proposer import MemberRequest
from tests.cluster.recovery.runbook import PAGE
from tests.oracle.requests import Put
from tests.sim.fault_free import FaultFreeCluster, fault_free_cluster
from tests.sim.member import Member
from tests.sim.world import SECOND

Log = pytest.LogCaptureFixture


@pytest.fixture
def sim(caplog: Log, monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultFreeCluster]:
    with fault_free_cluster() as made:
        made.network.long_delays = 0
        made.wait(2)
        monkeypatch.setattr("kvnode.base.system.repeats.monotonic_us", lambda: made.world.now)
        caplog.set_level(logging.INFO)
        yield made


def line(cause: Cause, *members: Member) -> str:
    return cause.value.format(", ".join(f"{member.id:x}" for member in members))


def move_leader(sim: FaultFreeCluster, member: Member) -> None:
    request = MemberRequest(MemberOp.MOVE_LEADER, member.id, sim.first.loop.now)
    sim.first.consensus.member_requests.queue.append(request)


def test_the_guide_lists_every_cause() -> None:
    assert [cause for cause in Cause if f"`{cause.value.format('...')}`" not in PAGE] == []


@pytest.mark.parametrize("pre_vote", [True, False])
def test_each_partition_is_logged_once(sim: FaultFreeCluster, caplog: Log, pre_vote: bool) -> None:
    member = sim.others[0]
    member.node.config.pre_vote = sim.pre_vote = pre_vote
    others = [other for other in sim.members.values() if other is not member]
    for _ in range(2):
        leader = sim.leader()
        caplog.clear()
        sim.network.isolate(member.id, list(sim.members), inward=True, outward=True)
        sim.wait(10)
        assert caplog.messages == [
            line(Cause.LEADER_SILENT, leader),
            line(Cause.NO_LEADER),
            "this member has no leader",
            line(Cause.VOTES_MISSING, *others),
        ]
        sim.leader().node.propose(b"")  # so that the member can't win
        sim.wait(0.2)
        sim.network.cut.clear()
        sim.until(lambda: member.node.leader, 10)
        sim.wait(1)


def test_a_follower_that_only_sends(sim: FaultFreeCluster, caplog: Log) -> None:
    sim.network.isolate(sim.others[0].id, list(sim.members), inward=True, outward=False)
    sim.wait(10)
    assert caplog.messages.count(line(Cause.LEADER_ACTIVE, sim.others[0])) == 2  # by each other


def test_an_isolated_leader(sim: FaultFreeCluster, caplog: Log) -> None:
    sim.network.isolate(sim.first.id, list(sim.members), inward=True, outward=True)
    sim.wait(5)
    assert caplog.messages.count(line(Cause.QUORUM_LOST, *sim.others)) == 1
    assert line(Cause.LEADER_SILENT, sim.first) in caplog.messages
    assert line(Cause.OTHER_ELECTION, sim.leader()) in caplog.messages


def test_a_leader_that_has_exited(sim: FaultFreeCluster, caplog: Log) -> None:
    sim.first.crash(power=False)
    for member in sim.others:
        member.net.notify_exit(sim.first.id)
    sim.until(sim.has_new_leader, 3)
    assert caplog.messages.count(line(Cause.LEADER_EXITED, sim.first)) == 2


def test_a_frozen_leader(sim: FaultFreeCluster, caplog: Log) -> None:
    for seconds, lines in (0.05, 0), (0.3, 1), (0.3, 1), (4, 2):
        sim.first.frozen = True
        sim.wait(seconds)
        sim.first.thaw()
        sim.wait(0.5)
        assert caplog.text.count("this leader sent no heartbeat for") == lines
    assert any(line(Cause.DEPOSED, other) in caplog.messages for other in sim.others)


def test_a_hung_disk(sim: FaultFreeCluster, caplog: Log) -> None:
    sim.first.sync_us = 1000 * SECOND
    sim.write(Put(b"k"))
    sim.until(sim.has_new_leader, 3)
    assert caplog.messages.count(line(Cause.DISK_STALLED)) == 1


def test_a_member_that_is_elected_with_a_stalled_applier(
    sim: FaultFreeCluster, caplog: Log
) -> None:
    member = sim.others[1]
    member.applier.frozen = True
    sim.write(Put(b"k"))
    sim.until(lambda: member.node.muted, 3)
    sim.first.node.transfer_leadership(member.id)
    sim.wait(0.3)
    assert line(Cause.APPLIER_STALLED, sim.leader()) in caplog.messages
    assert "the applier is stalled" not in caplog.text


def test_a_stalled_applier_without_a_healthy_successor(sim: FaultFreeCluster, caplog: Log) -> None:
    member = sim.others[1]
    member.applier.frozen = True
    sim.write(Put(b"k"))
    sim.until(lambda: member.node.muted, 3)
    sim.first.node.transfer_leadership(member.id)
    sim.first.log_disk_full = sim.others[0].log_disk_full = True
    sim.wait(1.8)
    assert caplog.text.count("the applier is stalled") == 1


@pytest.mark.parametrize("cause", [Cause.REQUESTED, Cause.STOPPING, Cause.DISK_FULL, Cause.CORRUPT])
def test_a_transfer(sim: FaultFreeCluster, caplog: Log, cause: Cause) -> None:
    if cause is Cause.REQUESTED:
        move_leader(sim, sim.others[0])
    elif cause is Cause.STOPPING:
        sim.first.consensus.leadership_transfer.before_stop(lambda: None)
    elif cause is Cause.DISK_FULL:
        sim.first.log_disk_full = True
    else:
        sim.until(sim.first.consensus.integrity.transfer_leadership, 10)
    sim.until(sim.has_new_leader, 1)
    assert caplog.messages.count(line(cause, sim.leader())) == 1
    assert line(Cause.TAKING_OVER, sim.first) in caplog.messages
    assert line(Cause.OTHER_TAKING_OVER, sim.leader()) in caplog.messages


@pytest.mark.parametrize(("seconds", "lines"), [(0.9, 0), (1.1, 1)])
def test_an_fsync_that_blocks_consensus(
    sim: FaultFreeCluster, caplog: Log, seconds: float, lines: int
) -> None:
    writer = sim.first.consensus.wal.writer
    submit = writer.submit

    def submit_and_wait(*arguments: object) -> int:
        ticket = submit(*arguments)
        writer.step()
        sim.first.clock_us += int(seconds * SECOND)
        return ticket

    writer.submit = submit_and_wait
    sim.first.node.propose(b"")
    sim.first.consensus.take_readies()
    assert caplog.text.count("slow fdatasync") == lines
