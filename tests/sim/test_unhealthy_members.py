"""No change of the members or of the leader relies on a member that can't do its work."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from kvnode.base.codes import Code
from kvnode.config.node_config import Config
from kvnode.net.members import Member as Row
from kvnode.net.members import MemberOp
from tests.oracle.requests import Put
from tests.sim import gateway
from tests.sim.fault_free import FaultFreeCluster, fault_free_cluster
from tests.sim.member import Member
from tests.sim.unhealthy import delay, fill_disk, freeze, freeze_applier, slow_disk
from tests.sim.world import MS, SECOND, Steps


def hang_disk(member: Member) -> None:
    member.sync_us = 1000 * SECOND


def quarantine(member: Member) -> None:
    for other in member.sim.members.values():
        other.consensus.outgoing_snapshots.offer_repair = lambda *_: None
    member.corrupted = True
    member.consensus.integrity.on_corruption("a test says so")


FAULTS = {
    freeze: "does not respond",
    freeze_applier: "has a stalled applier",
    fill_disk: "has a full disk",
    hang_disk: "lags behind",
    delay: "does not respond",
    quarantine: "is in quarantine",
}
Fault = Callable[[Member], None]


@pytest.fixture(autouse=True)
def default_request_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gateway, "TIMEOUT_SECONDS", Config().request_seconds)


@contextmanager
def cluster(members: int = 3) -> Iterator[FaultFreeCluster]:
    with fault_free_cluster(initial_members=members) as sim:
        sim.network.long_delays = 0
        sim.wait(3)  # until the databases are verified
        yield sim


class Writer:
    """Sends a put to one member at a fixed rate, and records the longest wait."""

    def __init__(self, member: Member, pause_us: int = 50 * MS) -> None:
        self.member, self.world = member, member.sim.world
        self.open: set[int] = set()
        self.longest_us = 0
        self.world.spawn(self._run(pause_us))

    def _run(self, pause_us: int) -> Steps:
        request = Put(b"k")
        self.member.sim.checks.record(request)
        while True:
            self.open.add(sent_at := self.world.now)
            self.member.gateway.paths.own.propose(
                request.kind, request.encode(), lambda code, _, at=sent_at: self._done(code, at)
            )
            yield pause_us

    def _done(self, code: int, sent_at: int) -> None:
        assert code == Code.OK
        self.open.remove(sent_at)
        self.longest_us = max(self.longest_us, self.world.now - sent_at)

    @property
    def longest_seconds(self) -> float:
        return max([self.longest_us, *(self.world.now - at for at in self.open)]) / SECOND


def change(through: Member, op: MemberOp, target: int, learner: bool = False) -> tuple[Code, str]:
    """Returns the response's code, and the detail of a refusal."""
    responses = []
    row = Row(target, "", (f"http://m{target}:2380",), learner=learner)
    through.gateway.paths.admin.change_member(
        op, target, row if op == MemberOp.ADD else None, lambda *r: responses.append(r), b""
    )
    through.sim.until(lambda: responses, 10)
    ((code, result),) = responses
    return Code(code), result.decode() if code else ""


def add_learner(sim: FaultFreeCluster, learner: bool = True) -> Member:
    new = next(sim.new_ids)
    assert change(sim.first, MemberOp.ADD, new, learner) == (Code.OK, "")
    return sim.members[new]


def switch_off(leader: Member, flag: str) -> None:
    proposer = leader.consensus.member_requests.proposer
    proposer.config = replace(proposer.config, **{flag: False})


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("target", ["follower", "leader"])
def test_a_removal_that_needs_an_unhealthy_member_is_refused(fault: Fault, target: str) -> None:
    with cluster() as sim:
        healthy, unhealthy = sim.others
        writer = Writer(healthy)
        fault(unhealthy)
        sim.wait(1.5)
        removed = healthy if target == "follower" else sim.first
        code, detail = change(healthy, MemberOp.REMOVE, removed.id)
        assert code == Code.UNHEALTHY
        assert detail.startswith(f"member {unhealthy.id} (m{unhealthy.id}) {FAULTS[fault]}")
        assert sim.has_kept_its_leader()
        assert change(healthy, MemberOp.REMOVE, unhealthy.id) == (Code.OK, "")
        assert writer.longest_seconds < 0.1


def test_an_unhealthy_member_can_be_removed_beside_another_one() -> None:
    with cluster() as sim:
        for member in sim.others:
            fill_disk(member)
        sim.wait(1)
        assert change(sim.first, MemberOp.REMOVE, sim.others[0].id) == (Code.OK, "")


def test_a_short_problem_only_delays_a_removal() -> None:
    with cluster() as sim:
        healthy, hiccuping = sim.others
        Writer(sim.first)
        freeze_applier(hiccuping)
        sim.wait(4)
        sim.world.after(1500 * MS, hiccuping.applier.thaw)
        assert change(sim.first, MemberOp.REMOVE, healthy.id) == (Code.OK, "")
        assert not hiccuping.applier.frozen


def test_disks_that_are_all_slow_make_no_member_unhealthy() -> None:
    with cluster() as sim:
        Writer(sim.first)
        for member in sim.members.values():
            slow_disk(member)
        sim.wait(3)
        assert change(sim.first, MemberOp.REMOVE, sim.others[0].id) == (Code.OK, "")


def test_a_hung_applier_is_noticed_without_writes() -> None:
    """That needs only the reports, which members of every release send."""
    with cluster() as sim:
        freeze_applier(sim.others[1])
        sim.wait(3)
        assert change(sim.first, MemberOp.REMOVE, sim.others[0].id)[0] == Code.UNHEALTHY


@pytest.mark.parametrize("learner", [True, False])
def test_only_a_learner_is_added_beside_a_full_disk(learner: bool) -> None:
    with cluster() as sim:
        switch_off(sim.first, "auto_promote")
        fill_disk(sim.others[0])
        sim.wait(1)
        code, _ = change(sim.first, MemberOp.ADD, next(sim.new_ids), learner)
        assert code == (Code.OK if learner else Code.UNHEALTHY)


@pytest.mark.parametrize("fault", FAULTS)
def test_an_unhealthy_learner_is_not_promoted(fault: Fault) -> None:
    with cluster(1) as sim:
        learner = add_learner(sim)
        sim.wait(8)
        writer = Writer(sim.first)
        fault(learner)
        sim.wait(1.5)
        code, detail = change(sim.first, MemberOp.PROMOTE, learner.id)
        assert code == Code.LEARNER_NOT_READY and FAULTS[fault] in detail
        assert writer.longest_seconds < 0.1


def test_a_full_learner_is_promoted_automatically_once_it_has_space() -> None:
    with cluster(1) as sim:
        learner = add_learner(sim, learner=False)
        fill_disk(learner)
        sim.wait(10)
        assert sim.first.node.sole
        learner.log_disk_full = False
        sim.until(lambda: not sim.first.node.sole, 2)


def test_the_strict_check_can_be_skipped() -> None:
    with cluster() as sim:
        switch_off(sim.first, "strict_reconfig_check")
        learner = add_learner(sim)
        assert change(sim.first, MemberOp.PROMOTE, learner.id)[0] == Code.LEARNER_NOT_READY
        sim.wait(8)
        fill_disk(learner)
        sim.wait(1)
        assert change(sim.first, MemberOp.PROMOTE, learner.id) == (Code.OK, "")
        fill_disk(sim.others[0])
        sim.wait(1)
        assert change(sim.first, MemberOp.REMOVE, sim.others[1].id) == (Code.OK, "")


@pytest.mark.parametrize(
    "round_trip_ms", [500, pytest.param(800, marks=pytest.mark.slow(seconds=5))]
)
def test_a_distant_member_is_promoted_under_load(round_trip_ms: int) -> None:
    with cluster() as sim:
        retention = sim.first.consensus.retention
        retention.tail_bytes = retention.lagging_bytes = retention.kept_bytes = 1 << 26
        learner = add_learner(sim, learner=False)
        delay(learner, round_trip_ms * MS // 2)
        sim.until(lambda: learner.up, 5)
        Writer(sim.first, pause_us=2 * MS)
        sim.until(lambda: learner.id in sim.first.node.configuration.voters, 10)


@pytest.mark.parametrize("fault", [slow_disk, delay])
def test_a_lagging_follower_does_not_name_itself_as_the_successor(fault: Fault) -> None:
    with cluster(5) as sim:
        lagging, healthy, *_ = sim.others
        writer = Writer(healthy)
        fault(lagging)
        sim.wait(3)
        assert change(lagging, MemberOp.REMOVE, sim.first.id) == (Code.OK, "")
        assert sim.leader() in sim.others[1:] and sim.leader().node.term == sim.term + 1
        assert writer.longest_seconds < 0.1


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("seconds", [0, 1])
@pytest.mark.parametrize("event", ["stop", "removal", "full disk"])
def test_the_successor_is_healthy(fault: Fault, seconds: int, event: str) -> None:
    with cluster(5) as sim:
        unhealthy, *_, healthy = sim.others
        writer = Writer(healthy)
        sim.wait(0.12)
        fault(unhealthy)
        sim.wait(seconds)
        if event == "stop":
            sim.first.loop.after(0, sim.first.consensus.stop)
        elif event == "removal":
            assert change(healthy, MemberOp.REMOVE, sim.first.id) == (Code.OK, "")
        else:
            fill_disk(sim.first)
        sim.until(lambda: sim.leader() in sim.others[1:], 0.3 if seconds else 1)
        sim.wait(1)
        assert writer.longest_seconds < (0.1 if seconds else 0.9)


def test_the_next_successor_is_tried_if_the_first_falls_silent() -> None:
    with cluster(5) as sim:
        node = sim.first.node
        sim.first.loop.after(0, sim.first.consensus.stop)
        while not node.transferee:
            sim.world.run(sim.world.now + 10)
        freeze(first_choice := sim.members[node.transferee])
        sim.until(sim.has_new_leader, 0.4)
        assert sim.leader() is not first_choice


def test_a_leader_that_stops_prefers_an_unhealthy_successor_to_an_election() -> None:
    with cluster() as sim:
        for member in sim.others:
            fill_disk(member)
        sim.wait(1)
        sim.first.loop.after(0, sim.first.consensus.stop)
        sim.until(sim.has_new_leader, 0.1)
