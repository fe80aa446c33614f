"""Runs the simulator: `--seed 7 [--trace]` replays one seed, and `--seconds 60` runs many.

Prints each seed, and a summary of what they covered. Exits with status 1 at the first seed that
fails a check. Too little activity is reported, but is no failure. `--jobs` sets the number of
processes.
"""

import argparse
import random
import sys
from collections import Counter

from kvnode.base.typed_modules import build_problem
from tests.sim.effects import Effect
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
    """Returns a few paragraphs that describe what the runs covered."""
    few = sum(not is_full_run(report) for report in reports)
    hours = sum(report.simulated_us for report in reports) / 3.6e9
    faults = sum((report.faults for report in reports), Counter[str]())
    effects = sum((report.effects for report in reports), Counter[Effect]())
    paragraphs = [
        f"{len(reports)} seeds ({few} with too little activity), {hours:.1f} simulated hours, "
        f"{sum(report.operations for report in reports)} operations, "
        f"{sum(report.acknowledged for report in reports)} acknowledged, "
        f"{sum(report.retries for report in reports)} retried",
        "Injected: " + ", ".join(f"{name} {count}" for name, count in faults.most_common()),
        "Effects: "
        + ", ".join(f"{kind.value} {effects[kind]}" for kind in Effect if effects[kind]),
    ]
    if missing := [effect.value for effect in Effect if not effects[effect]]:
        paragraphs.append("Never occurred: " + ", ".join(missing))
    return "\n\n".join(paragraphs)


def replay(seed: int, trace: bool, planned: bool) -> int:
    """Runs one seed, prints its trace if requested, and returns the exit status."""
    simulation = Simulation(seed, trace=trace, planned=planned)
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
    parser.add_argument("--planned", action="store_true", help="planned operations, and no faults")
    args = parser.parse_args()
    if args.seed is not None:
        return replay(args.seed, args.trace, args.planned)
    reports: list[Report] = []
    seeds = range(args.first, args.first + args.count)
    for result in run_many(seeds, args.seconds, args.jobs, args.planned):
        if isinstance(result, str):
            flags = '"--trace --planned"' if args.planned else "--trace"
            print(f"{result}\n`make sim SEED=N ARGS={flags}` replays seed N", file=sys.stderr)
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
