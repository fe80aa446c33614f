"""Runs kvnode and etcd through the same network faults, with mutual TLS and etcd's Go client.

    make bench-network                                   all faults, in about 15 minutes
    make bench-network ARGS="--seed 7"                   other scenarios
    make bench-network ARGS="--faults mtu --build main"  one fault, on another build of kvnode

It needs root, Linux 5.19, iproute2, Go and an otherwise idle machine. Use --jobs 1 on a slow one.

Each fault hits one member, the victim, once as the leader and once as a follower. It runs a third
time with the timeouts of k3s or OpenShift. A fault lasts 20 to 28 s. Four times a second, each
member gets a put, a linearizable read and a keep-alive, and it also serves a watch. A call that
fails or takes over 0.5 s counts as a quarter second of outage. The run fails if:

- an acknowledged write is lost, or a failed write runs 15 s late (with the default timeouts);
- a member doesn't serve 30 s after the fault;
- an outage exceeds twice etcd's plus 2 s, in three consecutive runs of the scenario; or
- under `mtu` with the default timeouts, the other members are out for over 8 s.

The check allows for three differences from etcd: a member needs an open peer port, it starts more
slowly, and its keep-alives need a quorum. The logs are saved in build/bench/network.

A run without options, or with only --faults, saves its rows for `make bench-publish`.
"""

from __future__ import annotations

import argparse
import sys
import traceback
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from bench.harness import other_build
from bench.harness.conditions import describe_run
from bench.harness.network import MEMORY_FOLDER, isolate
from bench.harness.rows import FULL_KEYS, ROOT, Options, results_path, save_rows
from bench.harness.servers import SIDES
from bench.network.faults import (
    DEFAULT_TIMERS,
    FAULTS,
    INSTALLERS_TIMERS,
    ROLES,
    Scenario,
    draw_scenarios,
)
from bench.network.figures import TRIALS_HEAD, fault_rows, trial_line
from bench.network.trial import run_trial
from bench.network.verdict import Round, find_failures, needs_another_round
from tests.support.servers import etcd

LOGS = ROOT / "build" / "bench" / "network"


def run_scenario(options: Options, scenario: Scenario) -> list[Round]:
    """Runs both products side by side, as often as the verdict needs, and prints each trial."""
    rounds: list[Round] = []
    while needs_another_round(scenario, rounds):
        with ThreadPoolExecutor(len(SIDES)) as pool:
            rounds.append(Round(*pool.map(partial(run_trial, options, scenario), SIDES)))
        lines = ""
        for product, outcome in rounds[-1]._asdict().items():
            lines += trial_line(scenario, product, outcome) + "\n"
            name = f"{scenario.fault}-{scenario.role}-{scenario.timers}-{product}-{len(rounds)}"
            (LOGS / f"{name}.log").write_text(outcome.log)
        print(lines, end="", flush=True)
    return rounds


def search(
    scenarios: Sequence[Scenario], options: Options, args: argparse.Namespace, results: Path
) -> list[str]:
    """Runs all scenarios, also after one has failed, and saves their rows. Returns the failures."""
    conditions = f"{describe_run(own=options.own_build)}, `--seed {args.seed} --jobs {args.jobs}`"
    print(f"\n## Faults\n\n{conditions}\n\n{TRIALS_HEAD}", flush=True)
    LOGS.mkdir(parents=True, exist_ok=True)
    rounds, failures = {}, []
    with ThreadPoolExecutor(args.jobs) as pool:
        runs = {scenario: pool.submit(run_scenario, options, scenario) for scenario in scenarios}
        for scenario, run in runs.items():
            if error := run.exception():
                traceback.print_exception(error)
                found = ["a trial did not finish: its error is above"]
            else:
                rounds[scenario] = run.result()
                found = list(find_failures(scenario, rounds[scenario]))
            failures += (f"{scenario}: {failure}" for failure in found)
    rows = list(fault_rows(rounds))
    for row in rows:
        row.conditions = conditions
    save_rows(results, rows)
    return failures


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "bench.network", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    timers = (DEFAULT_TIMERS, *INSTALLERS_TIMERS)
    add = parser.add_argument
    add("--faults", nargs="+", choices=FAULTS, metavar="FAULT", help=", ".join(FAULTS))
    add("--roles", nargs="+", choices=ROLES, default=ROLES, help="only scenarios with this victim")
    add("--timers", nargs="+", choices=timers, default=timers, help="only scenarios with these")
    add("--seed", type=int, default=0)
    add("--build", metavar="COMMIT|FOLDER", help="runs this build of kvnode instead")
    add("--jobs", type=int, default=2, help="the scenarios that run at once; each needs a core")
    add("--minutes", type=float, default=30, help="the run fails and ends after this time")
    return parser


def main() -> int:
    """Prints tables in Markdown. Returns 1 after a failure."""
    parser = make_parser()
    args = parser.parse_args()
    scenarios = [
        scenario
        for scenario in draw_scenarios(args.seed)
        if scenario.fault in (args.faults or FAULTS)
        and scenario.role in args.roles
        and scenario.timers in args.timers
    ]
    if not scenarios:
        parser.error("this seed draws no such scenario: try another one")
    # Building may need the real network.
    if not all(map(etcd.find, ("etcd", "prober"))):
        parser.error(etcd.why_missing())
    build = other_build.checkout(args.build) if args.build else None
    isolate(60 * args.minutes)

    is_usual_run = vars(args) | {"faults": None} == vars(parser.parse_args([]))
    results = results_path(FULL_KEYS, "etcd" if is_usual_run else "network-trial")
    folder = MEMORY_FOLDER / "run"
    options = Options(keys=0, seconds=0, rounds=1, folder=folder, own_build=build)
    failures = search(scenarios, options, args, results)
    print("", *failures, f"Failures: {len(failures)}", sep="\n")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
