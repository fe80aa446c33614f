"""Runs simulator seeds and checks that injected bugs are caught. Most seeds run as slow tests."""

import gc
import os
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from kvnode.proto.rpc_pb2 import WatchResponse
from tests.sim import bugs, proposal_bugs
from tests.sim.__main__ import is_full_run, summary
from tests.sim.bugs import BUGS, SEEDS_MAX, Patch, catch
from tests.sim.effects import Effect
from tests.sim.simulation import Report, Simulation
from tests.sim.wakeup_bugs import WAKEUP_BUGS
from tests.sim.watchers import Watcher
from tests.sim.world import SECOND, SafetyError
from tests.unit.raft.seeded_bugs import own_write_counted_before_the_sync

FAST_SEEDS = 2  # .ci/run has these; a seed can take a few seconds
SLOW_SEEDS = 1700  # these follow the fast seeds
PART_SEEDS = 25
PLANNED_SEEDS, PLANNED_PART_SEEDS = 100, 10
PLANNED_EFFECTS = (
    Effect.TRANSFER_AT_STOP,
    Effect.KEEP_ALIVE_AT_STOP,
    Effect.LEADER_MOVED,
    Effect.DEFRAGMENTATION,
    Effect.MEMBER_ADDED,
    Effect.MEMBER_PROMOTED,
    Effect.MEMBER_REMOVED,
)
FULL_RUNS_MIN = 0.5  # some seeds lack a quorum for too long to be a full run


def run(first: int, count: int) -> list[Report]:
    """Runs seeds and checks that enough of them were full runs."""
    reports = [Simulation(seed).run() for seed in range(first, first + count)]
    print("\n" + summary(reports))
    assert sum(map(is_full_run, reports)) >= FULL_RUNS_MIN * count
    return reports


@pytest.mark.slow(seconds=20)
def test_seeds() -> None:
    run(0, FAST_SEEDS)


@pytest.mark.smoke
def test_a_seed_replays_exactly() -> None:
    traces = []
    for _ in range(2):
        simulation = Simulation(12, trace=True, faulty_us=12 * SECOND)
        report = simulation.run()
        traces.append((simulation.world.trace, report, simulation.world.steps))
    assert traces[0] == traces[1]


def test_a_run_frees_its_descriptors_and_memtables() -> None:
    """The shared counters can't be closed. They go with the `Simulation` object."""

    def in_use() -> tuple[int, int]:
        files = [os.readlink(fd) for fd in os.scandir("/proc/self/fd")]
        mapped = Path("/proc/self/maps").read_text().count("kvnode-memtable")
        return sum("memfd:counters" not in name for name in files), mapped

    gc.collect()
    before = in_use()
    simulation = Simulation(2, initial_members=1, faulty_us=5 * SECOND)
    assert simulation.run().effects[Effect.FLUSH] > 0
    assert in_use() == before


@pytest.mark.slow(seconds=150)
@pytest.mark.parametrize("first", range(FAST_SEEDS, FAST_SEEDS + SLOW_SEEDS, PART_SEEDS))
def test_many_seeds(first: int) -> None:
    reports = run(first, PART_SEEDS)
    for effect in (Effect.WRITE_STALL, Effect.MEMTABLE_BYPASS):
        assert any(report.effects[effect] for report in reports)


@pytest.mark.slow(seconds=60)
@pytest.mark.parametrize("first", range(0, PLANNED_SEEDS, PLANNED_PART_SEEDS))
def test_planned_operations_fail_no_request(first: int) -> None:
    seeds = range(first, first + PLANNED_PART_SEEDS)
    reports = [Simulation(seed, planned=True).run() for seed in seeds]
    print("\n" + summary(reports))
    for effect in PLANNED_EFFECTS:
        assert any(report.effects[effect] for report in reports), effect
    assert any(report.faults["beside unhealthy"] for report in reports)


@pytest.mark.from_source
def test_every_bug_changes_the_product() -> None:
    """Of the simulator itself, a bug may only change where the faults strike."""
    for bug in BUGS + bugs.HARMLESS:
        with pytest.MonkeyPatch.context() as patch:
            bug(patch)
            changed = {
                owner.__name__ if isinstance(owner, ModuleType) else owner.__module__
                for owner, name, _ in patch._setattr
                if name != "changed"
            }
            changed |= {original.__module__ for _, _, original in patch._setitem}
        changed.discard("tests.sim.faults")
        assert changed and all(name.startswith("kvnode.") for name in changed), (bug, changed)


@pytest.mark.parametrize("loses", ["a response", "revisions between two streams"])
def test_the_checks_notice_a_lost_event(monkeypatch: Patch, loses: str) -> None:
    on_response, request = Watcher.on_response, Watcher.request

    def drop(watcher: Watcher, response: WatchResponse) -> None:
        if not (response.events and watcher.sim.world.chance(0.1)):
            on_response(watcher, response)

    def resume_late(watcher: Watcher) -> bytes:
        owed, watcher.next = watcher.next, watcher.next + 5 * (watcher.next > 0)
        body = request(watcher)
        watcher.next = owed
        return body

    if loses == "a response":
        monkeypatch.setattr(Watcher, "on_response", drop)
    else:
        monkeypatch.setattr(Watcher, "request", resume_late)
    # A watcher that loses the last events sees no gap, but it never catches up.
    with pytest.raises(SafetyError, match=r"watcher \d|clients \[\], watchers at"):
        for seed in range(SEEDS_MAX):
            Simulation(seed, **bugs.aim(8, "kill", initial_members=1)).run()


@pytest.mark.from_source
def test_an_early_commit_is_noticed_without_a_crash() -> None:
    caught = catch(own_write_counted_before_the_sync, seeds=3)
    assert caught is not None and "no majority" in caught[1], caught


@pytest.mark.from_source
@pytest.mark.parametrize("bug", WAKEUP_BUGS, ids=lambda bug: bug.__name__)
def test_a_lost_wake_up_is_noticed_although_timers_hide_it(bug: Callable[[Patch], None]) -> None:
    process = bug.__name__.partition("_")[0]
    caught = catch(bug, seeds=3)
    assert caught is not None and process in caught[1] and "sleeps" in caught[1], caught


FAST_BUGS = [
    bugs.acknowledged_before_the_sync,
    bugs.fed_while_a_snapshot_is_saved,
    bugs.vote_not_persisted,
    bugs.sessions_forgotten_in_a_snapshot,
    bugs.no_pre_vote_check,
    bugs.replaced_entry_applied,
    bugs.chunks_written_in_arrival_order,
    bugs.revoked_role_stays,
    bugs.older_read_index_accepted,
    proposal_bugs.resent_write_reported_as_failed,
    proposal_bugs.gateway_ignores_the_deadline,
]


@pytest.mark.parametrize("bug", FAST_BUGS, ids=lambda bug: bug.__name__)
@pytest.mark.from_source
def test_bug_is_caught(bug: Callable[[Patch], None]) -> None:
    found = catch(bug)
    assert found is not None, f"{bug.__name__} was not caught in {SEEDS_MAX} seeds"
    print(f"\n{bug.__name__}: {found[0]} seeds, {found[1]}")


@pytest.mark.slow(seconds=200)
@pytest.mark.parametrize(
    "bug", [bug for bug in BUGS if bug not in FAST_BUGS], ids=lambda bug: bug.__name__
)
@pytest.mark.from_source
def test_remaining_bug_is_caught(bug: Callable[[Patch], None]) -> None:
    test_bug_is_caught(bug)
