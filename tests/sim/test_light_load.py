"""Counts the work of single requests in virtual time, and looks for lost wake-ups.

The counts leave out what the simulator replaces: sockets, HTTP/2 and the disk. A Python call is a
call of an interpreted function of kvnode, or of a named tuple's constructor.
`pytest -s` lists them.
"""

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median_low
from traceback import walk_stack
from types import FrameType

import pytest

from kvnode.base import typed_modules
from kvnode.base.codes import Code
from tests.oracle.requests import Put, Range
from tests.sim.fault_free import FaultFreeCluster, fault_free_cluster
from tests.sim.gateway import CheckedGateway
from tests.sim.links import Net, Server
from tests.sim.member import Member
from tests.sim.world import SECOND, World

PUT, READ = Put(b"k", b"v"), Range(b"k")
SPARE_CALLS = 10
"""Room for clearer code. The count of frames is exact, because each one wakes a process."""
CHECKS = {CheckedGateway.check_invariants.__code__, World.check_no_work.__code__}
SENDS = {Server.send.__code__, Server.arrive.__code__, Net.send.__code__}


@contextmanager
def idle_cluster() -> Iterator[FaultFreeCluster]:
    with fault_free_cluster() as sim:
        sim.network.long_delays = 0
        sim.wait(2)
        for member in sim.members.values():
            member.consensus.entries.small_bytes = 1000  # the seed may have chosen 0
        yield sim


def start(member: Member, request: Put | Range) -> list[int]:
    """Returns a list that will receive the response's code."""
    codes: list[int] = []
    requests = member.gateway.paths.own
    if isinstance(request, Put):
        requests.propose(request.kind, request.encode(), lambda code, _: codes.append(code))
    else:
        requests.read(request.encode(), lambda code, _: codes.append(code))
    return codes


def is_work_of_a_node(frame: FrameType) -> bool:
    """The simulated links check each frame's header, whereas the real ones remember the result."""
    callers = [caller for caller, _ in walk_stack(frame)]
    if any(caller.f_code in CHECKS for caller in callers):
        return False
    modules = [caller.f_globals.get("__name__", "") for caller in callers]
    return modules[0].startswith(("kvnode.", "namedtuple_")) and "tests.sim.links" not in modules


def count(sim: FaultFreeCluster, member: Member, request: Put | Range) -> tuple[int, Counter[str]]:
    """Returns the frames and the Python calls of all members, until the response arrives."""
    frames = 0
    calls: Counter[str] = Counter()

    def profile(frame: FrameType, event: str, _: object) -> None:
        nonlocal frames
        if event == "call":
            frames += frame.f_code in SENDS
            if is_work_of_a_node(frame):
                calls[frame.f_code.co_qualname] += 1

    codes, deadline = start(member, request), sim.world.now + SECOND
    sys.setprofile(profile)
    try:
        while not codes and sim.world.now < deadline:
            sim.world.run(sim.world.now + 50)
    finally:
        sys.setprofile(None)
    assert codes == [Code.OK]
    return frames, calls


@pytest.mark.parametrize(
    ("sent", "on_leader", "frames", "usual_calls"),
    [
        (PUT, True, 11, 28),
        (PUT, False, 12, 29),
        (READ, True, 4, 2),
        (READ, False, 4, 3),
    ],
    ids=["put", "put on a follower", "read", "read on a follower"],
)
def test_the_work_of_one_request(
    sent: Put | Range, on_leader: bool, frames: int, usual_calls: int
) -> None:
    """The median of a series leaves out the requests that meet a timer."""
    with idle_cluster() as sim:
        counts = [count(sim, sim.first if on_leader else sim.others[0], sent) for _ in range(31)]
    calls = sorted((calls for _, calls in counts), key=Counter.total)[len(counts) // 2]
    print(f"\nframes {[frames for frames, _ in counts]}, {calls.total()} calls: {calls}")
    assert median_low(frames for frames, _ in counts) == frames
    assert calls.total() <= usual_calls + SPARE_CALLS or typed_modules.runs_from_source()


def test_a_read_is_woken_by_the_commit_that_it_waits_for() -> None:
    with idle_cluster() as sim:
        follower = sim.others[0]
        for _ in range(5):  # a timer may hide one lost wake-up
            follower.applier.frozen = True
            count(sim, sim.first, PUT)
            codes = start(follower, READ)
            sim.wait(0.05)
            assert not codes
            follower.applier.thaw()
            sim.wait(0.005)
            assert codes == [Code.OK], "a wake-up was lost"


def test_a_lost_wake_up_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        CheckedGateway, "has_waiting_clients", lambda self: bool(self.paths.proposals.open)
    )
    with pytest.raises(AssertionError, match="a wake-up was lost"):
        test_a_read_is_woken_by_the_commit_that_it_waits_for()


def test_every_member_applies_a_put_at_once() -> None:
    """Go's STM reads at the revision of one member from the next, without asking a quorum."""
    with idle_cluster() as sim:
        members = list(sim.members.values())
        for writer in 4 * members:
            count(sim, writer, PUT)
            while any(member.consensus.entries.in_flight for member in members):
                sim.wait(0.0001)
            sim.wait(0.002)
            assert {member.machine.applied_index for member in members} == {
                writer.machine.applied_index
            }


def test_a_read_waits_for_no_tick_if_the_asked_follower_freezes() -> None:
    with idle_cluster() as sim:
        sim.members[sim.first.node.reads.quickest[0]].frozen = True
        codes = start(sim.first, READ)
        sim.wait(0.006)
        assert codes == [Code.OK]


def test_a_muted_leader_asks_the_other_followers_once_it_resumes() -> None:
    """Meanwhile it sleeps, and the simulated loop checks that it has left no work."""
    with idle_cluster() as sim:
        leader = sim.first.node
        sim.members[leader.reads.quickest[0]].frozen = True
        codes = start(sim.first, READ)
        sim.wait(0.001)
        assert leader.reads.narrow
        leader.mute(True)
        sim.wait(0.01)
        assert not codes
        leader.mute(False)
        sim.until(lambda: codes == [Code.OK], 1)
