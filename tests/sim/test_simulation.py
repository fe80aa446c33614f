"""Runs simulator seeds and checks that injected bugs are caught. Most seeds run as slow tests."""

from __future__ import annotations

import gc
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.sim import bugs
from tests.sim.__main__ import is_full_run, summary
from tests.sim.bugs import BUGS, SEEDS_MAX, Patch, catch
from tests.sim.simulation import Report, Simulation
from tests.sim.world import SECOND

FAST_SEEDS = 1      # a seed can take a few seconds
SLOW_SEEDS = 1700   # these follow the fast seeds
FULL_RUNS_MIN = 0.5   # about one seed in 22 lacks a quorum for too long to be a full run


def run(first: int, count: int) -> list[Report]:
    """Runs seeds and checks that enough of them were full runs."""
    reports = [Simulation(seed).run() for seed in range(first, first + count)]
    print("\n" + summary(reports))
    assert sum(map(is_full_run, reports)) >= FULL_RUNS_MIN * count
    return reports


def test_seeds() -> None:
    run(0, FAST_SEEDS)


def test_a_seed_replays_exactly() -> None:
    traces = []
    for _ in range(2):
        simulation = Simulation(12, trace=True, faulty_us=20 * SECOND)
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
    simulation = Simulation(2, founders=1, faulty_us=5 * SECOND)
    assert simulation.run().flushes > 0
    assert in_use() == before


@pytest.mark.slow(seconds=400)
@pytest.mark.parametrize("part", range(17))
def test_many_seeds(part: int) -> None:
    count = SLOW_SEEDS // 17
    reports = run(FAST_SEEDS + part * count, count)
    assert any(r.stalls for r in reports) and any(r.bypasses for r in reports)


def test_every_bug_can_be_injected() -> None:
    for bug in BUGS + bugs.HARMLESS:
        catch(bug, seeds=0)


FAST_BUGS = [
    bugs.acknowledged_before_the_sync, bugs.fed_while_a_snapshot_is_saved,
    bugs.vote_not_persisted, bugs.sessions_forgotten_in_a_snapshot, bugs.no_pre_vote_check,
    bugs.replaced_entry_applied, bugs.watch_response_lost,
    bugs.chunks_written_in_arrival_order, bugs.revoked_role_stays,
]


@pytest.mark.parametrize("bug", FAST_BUGS, ids=lambda bug: bug.__name__)
def test_bug_is_caught(bug: Callable[[Patch], None]) -> None:
    found = catch(bug)
    assert found is not None, f"{bug.__name__} was not caught in {SEEDS_MAX} seeds"
    print(f"\n{bug.__name__}: {found[0]} seeds, {found[1]}")


# This one has needed 50 to 130 seeds.
RARE_BUGS = [bugs.installed_before_the_record_is_durable]


@pytest.mark.parametrize("bug", [
    pytest.param(bug, id=bug.__name__,
                 marks=pytest.mark.slow(seconds=900 if bug in RARE_BUGS else 200))
    for bug in BUGS if bug not in FAST_BUGS])
def test_remaining_bug_is_caught(bug: Callable[[Patch], None]) -> None:
    test_bug_is_caught(bug)
