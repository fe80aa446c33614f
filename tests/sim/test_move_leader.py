"""MoveLeader waits until its target is healthy, and clients' writes don't wait with it."""

from collections.abc import Iterator

import pytest

from kvnode.base.codes import Code
from kvnode.config.node_config import Config
from kvnode.net.members import MemberOp
from tests.oracle.requests import Put
from tests.sim import unhealthy
from tests.sim.fault_free import FaultFreeCluster, fault_free_cluster
from tests.sim.member import Member
from tests.sim.simulation import Simulation

FAULTS = [unhealthy.freeze, unhealthy.freeze_applier, unhealthy.fill_disk]


@pytest.fixture
def sim(monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultFreeCluster]:
    monkeypatch.setattr("tests.sim.gateway.TIMEOUT_SECONDS", Config().request_seconds)
    with fault_free_cluster() as made:
        made.network.long_delays = 0
        made.wait(2)
        yield made


def move_leader(sim: FaultFreeCluster, target: Member) -> list[int]:
    """Returns the list that receives the response's code."""
    codes: list[int] = []
    admin = sim.first.gateway.paths.admin
    admin.change_member(MemberOp.MOVE_LEADER, target.id, None, lambda c, _: codes.append(c), b"")
    return codes


def keep_writing(sim: FaultFreeCluster, seconds: int) -> None:
    for _ in range(10 * seconds):
        sim.write(Put(b"k"), seconds=0.1)
        sim.wait(0.1)


def ask_for_unhealthy_target(sim: FaultFreeCluster, fault) -> list[int]:
    fault(sim.others[1])
    keep_writing(sim, 3)
    codes = move_leader(sim, sim.others[1])
    keep_writing(sim, 2)
    assert not codes and sim.has_kept_its_leader()
    return codes


@pytest.mark.parametrize("fault", FAULTS)
def test_the_leader_hands_over_once_the_target_has_recovered(sim: FaultFreeCluster, fault) -> None:
    codes = ask_for_unhealthy_target(sim, fault)
    unhealthy.heal(sim.others[1])
    sim.until(lambda: codes, 4)
    assert codes == [Code.OK] and sim.leader() is sim.others[1]


@pytest.mark.parametrize("fault", FAULTS)
def test_the_request_ends_at_its_deadline(sim: FaultFreeCluster, fault) -> None:
    codes = ask_for_unhealthy_target(sim, fault)
    keep_writing(sim, 3)
    assert not codes
    keep_writing(sim, 2)
    assert codes == [Code.TRANSFER_TIMEOUT]
    unhealthy.heal(sim.others[1])
    keep_writing(sim, 3)
    assert sim.has_kept_its_leader()


def test_a_new_request_replaces_one_that_waits(sim: FaultFreeCluster) -> None:
    first = ask_for_unhealthy_target(sim, unhealthy.freeze)
    second = move_leader(sim, sim.others[0])
    sim.until(lambda: second, 0.5)
    assert (first, second) == ([Code.TRANSFER_TIMEOUT], [Code.OK])
    assert sim.leader() is sim.others[0]


@pytest.mark.slow(seconds=20)
def test_planned_operations_with_a_target_that_needs_a_snapshot() -> None:
    Simulation(68, planned=True).run()
