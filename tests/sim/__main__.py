"""Runs the simulator: `--seed 7 [--trace]` replays one seed, and `--seconds 60` runs many.

Prints each seed, and a summary of what they covered. Exits with status 1 at the first seed that
fails a check. Too little activity is reported, but is no failure. `--jobs` sets the number of
processes.
"""

from __future__ import annotations

import argparse
import random
import sys
from collections import Counter

from kvnode.base.typed_modules import build_problem
from tests.sim.seeds import run_many
from tests.sim.simulation import Report, Simulation
from tests.sim.world import SafetyError

OPERATIONS_MIN = 500
SIMULATED_US_MIN = 60_000_000


def is_full_run(report: Report) -> bool:
    """Returns whether a run lasted a minute and had enough operations and at least one fault."""
    return (
        report.simulated_us >= SIMULATED_US_MIN
        and report.operations >= OPERATIONS_MIN
        and report.faults.total() > 0
    )


def summary(reports: list[Report]) -> str:
    """Returns a paragraph that describes what the runs covered."""
    whole = [report for report in reports if is_full_run(report)]
    few = len(reports) - len(whole)
    reports, n = whole, max(1, len(whole))
    faults: Counter[str] = Counter()
    for report in reports:
        faults += report.faults
    total = sum(r.simulated_us for r in reports) / 3.6e9

    def mean(name: str) -> str:
        return f"{sum(getattr(r, name) for r in reports) / n:.1f}"

    lines = [
        f"{len(reports)} seeds"
        + (f" (and {few} with too little activity)" if few else "")
        + f", {total:.1f} simulated hours, {sum(r.operations for r in reports)} operations, "
        f"{sum(r.acknowledged for r in reports)} acknowledged, "
        f"{sum(r.retries for r in reports)} retried, "
        f"{sum(r.watch_events for r in reports)} events watched",
        f"per seed: {mean('elections')} elections, {mean('snapshots')} snapshots installed, "
        f"{mean('changes')} membership changes, {mean('crashes')} crashes, "
        f"{sum(r.faults.total() for r in reports) / n:.1f} faults, "
        f"{mean('reordered')} messages out of order, {mean('watch_streams')} watch streams "
        f"({mean('watch_compacted')} ended by compaction), "
        f"{mean('expiries')} leases expired, "
        f"{mean('sole_reads')} sole-voter reads, "
        f"{mean('flushes')} flushes ({mean('stalls')} with writes waiting), "
        f"{mean('bypasses')} transactions too large for a memtable",
        ", ".join(f"{name} {count}" for name, count in faults.most_common()),
    ]
    lines.append(
        f"{sum(r.user_changes > 0 for r in reports)} seeds with users, "
        f"{sum(r.user_changes for r in reports)} user changes; "
        f"{sum(r.appliers_lost for r in reports)} applier-only exits, "
        f"{sum(r.repaired for r in reports)} members repaired; old disks: "
        f"{sum(r.old_detected for r in reports)} detected by the member, "
        f"{sum(r.old_refused for r in reports)} refused by others, "
        f"{sum(r.old_undetected for r in reports)} would have voted or acknowledged first"
    )
    return "\n".join(lines)


def replay(seed: int, trace: bool) -> int:
    """Runs one seed, prints its trace if requested, and returns the exit status."""
    simulation = Simulation(seed, trace=trace)
    try:
        report = simulation.run()
    except (SafetyError, AssertionError) as error:
        for line in (simulation.world.trace or [])[-200:]:
            print(line)
        print(error, file=sys.stderr)
        if not isinstance(error, SafetyError):
            raise
        return 1
    for line in simulation.world.trace or []:
        print(line)
    print(summary([report]))
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    parser.add_argument("--seed", type=int, help="run this seed only")
    parser.add_argument(
        "--first",
        type=int,
        default=random.randrange(1 << 30),
        help="the first seed (default: a random one)",
    )
    parser.add_argument("--count", type=int, default=1 << 30)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--trace", action="store_true", help="print every step of --seed")
    args = parser.parse_args()
    if args.seed is not None:
        return replay(args.seed, args.trace)
    reports: list[Report] = []
    for result in run_many(range(args.first, args.first + args.count), args.seconds, args.jobs):
        if isinstance(result, str):
            print(f"{result}\n`make sim SEED=N ARGS=--trace` replays seed N", file=sys.stderr)
            print(summary(reports))
            return 1
        reports.append(result)
        print(
            f"seed {result.seed}: {result.operations} operations, {result.faults.total()} faults",
            flush=True,
        )
    print(summary(reports))
    return 0


if __name__ == "__main__":
    sys.exit(build_problem() or main())
