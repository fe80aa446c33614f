"""Counts the work of single requests in virtual time, and looks for lost wake-ups.

The counts leave out what the simulator replaces: sockets, HTTP/2 and the disk. A Python call is a
call of an interpreted function of kvnode, or of a named tuple's constructor.
`pytest -s` lists them.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import permutations
from statistics import median_low
from traceback import walk_stack
from types import FrameType

import pytest

from kvnode._core.shared.counters import WRITING
from kvnode.base.codes import Code
from kvnode.raft.node import RaftNode
from kvnode.server.consensus import consensus, entry_path
from kvnode.server.consensus.entry_path import EntryPath
from tests.oracle.requests import Put, Range
from tests.sim.calm import Calm, calm
from tests.sim.gateway import CheckedGateway
from tests.sim.links import Net, Server
from tests.sim.member import Member
from tests.sim.world import MS, SECOND
from tests.support import compiled

PUT, READ = Put(b"k", b"v"), Range(b"k")
SPARE_CALLS = 10
"""Room for clearer code. The count of frames is exact, because each one wakes a process."""
SENDS = {Server.send.__code__, Server.arrive.__code__, Net.send.__code__}


@contextmanager
def quiet_cluster() -> Iterator[Calm]:
    with calm() as sim:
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
    if any(caller.f_code is CheckedGateway.check_invariants.__code__ for caller in callers):
        return False
    modules = [caller.f_globals.get("__name__", "") for caller in callers]
    return modules[0].startswith(("kvnode.", "namedtuple_")) and "tests.sim.links" not in modules


def count(sim: Calm, member: Member, request: Put | Range) -> tuple[int, Counter[str]]:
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
        (PUT, True, 7, 14),
        (PUT, False, 9, 15),
        (READ, True, 4, 2),
        (READ, False, 4, 3),
    ],
    ids=["put", "put on a follower", "read", "read on a follower"],
)
def test_the_work_of_one_request(
    sent: Put | Range, on_leader: bool, frames: int, usual_calls: int
) -> None:
    """The median of a series leaves out the requests that meet a timer."""
    with quiet_cluster() as sim:
        counts = [count(sim, sim.first if on_leader else sim.others[0], sent) for _ in range(31)]
    calls = sorted((calls for _, calls in counts), key=Counter.total)[len(counts) // 2]
    print(f"\nframes {[frames for frames, _ in counts]}, {calls.total()} calls: {calls}")
    assert median_low(frames for frames, _ in counts) == frames
    assert calls.total() <= usual_calls + SPARE_CALLS or compiled.uses_source()


def test_a_read_is_woken_by_the_commit_that_it_waits_for() -> None:
    with quiet_cluster() as sim:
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


def test_an_unused_follower_learns_of_a_commit_within_10_ms() -> None:
    with quiet_cluster() as sim:
        for _ in range(5):
            count(sim, sim.first, PUT)
            index = sim.first.node.log.committed
            sim.until(lambda: not any(one.consensus.entries.in_flight for one in sim.others), 1)
            sim.wait(0.01)
            assert [one.node.log.committed for one in sim.others] == [index, index]


@pytest.mark.parametrize("pause", [0, 0.006])
def test_every_member_applies_a_put_within_10_ms_while_more_follow(pause: float) -> None:
    with quiet_cluster() as sim:
        writer, lags = sim.others[0], []

        def check(index: int) -> None:
            lags.append(index - min(one.machine.applied_index for one in sim.members.values()))

        for _ in range(12):
            count(sim, writer, PUT)
            sim.world.after(10 * MS, partial(check, writer.machine.applied_index))
            sim.wait(pause)
        sim.wait(0.02)
    assert max(lags) == 0


@pytest.mark.parametrize("sent", [PUT, READ], ids=["put", "read"])
def test_a_client_that_changes_members_waits_for_no_timer(
    sent: Put | Range, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consensus, "LAG_SECONDS", 0.5)
    monkeypatch.setattr(entry_path, "LAG_SECONDS", 0.5)
    with quiet_cluster() as sim:
        for one, other in permutations(sim.members.values(), 2):
            started = sim.world.now
            count(sim, one, PUT)
            count(sim, other, sent)
            assert sim.world.now - started < 20 * MS, "it waited for a timer"


def test_a_write_waits_for_no_timer_after_the_log_was_shortened(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The write gets an index that a replaced entry had while this member was unused."""
    with quiet_cluster() as sim:
        deposed = sim.first
        sim.network.isolate(deposed.id, [one.id for one in sim.others], inward=True, outward=True)
        for _ in range(10):
            deposed.node.propose(b"")
        sim.until(sim.has_new_leader, 10)
        deposed.counters.set_bit(WRITING, 1, True)  # a second gateway writes without a pause
        sim.network.restore()
        sim.wait(1)
        monkeypatch.setattr(entry_path, "LAG_SECONDS", 0.5)
        started = sim.world.now
        count(sim, deposed, PUT)
        assert sim.world.now - started < 20 * MS, "it waited for a timer"


@pytest.mark.slow(seconds=3)
@pytest.mark.parametrize(
    ("owner", "name"), [(EntryPath, "_is_awaited"), (RaftNode, "report_waiting")]
)
@pytest.mark.from_source
def test_a_forgotten_client_is_caught(owner: type, name: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, lambda *_: False)
        with pytest.raises(AssertionError, match="it waited for a timer"):
            test_a_client_that_changes_members_waits_for_no_timer(PUT, patch)


def test_a_read_waits_for_no_tick_if_the_asked_follower_freezes() -> None:
    with quiet_cluster() as sim:
        sim.members[sim.first.node.reads.quickest[0]].frozen = True
        codes = start(sim.first, READ)
        sim.wait(0.006)
        assert codes == [Code.OK]
