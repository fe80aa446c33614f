"""Repeats planned operations on three members under a checked load, alone and in random pairs.

    python -m bench.planned
    python -m bench.planned replace remove_leader --runs 20 --gateways 4
    python -m bench.planned --runs 0 --pair-seconds 1800 --previous v0.7.0

It fails on a wrong answer. On kvnode it also fails on a lost lease, an ended watch, a wait of over
a second, or a failed request. A real learner may refuse requests, and a lock may take longer.
A second cluster of kvnode, with five members, runs the operations beside an unhealthy member.
A busy machine can break the limits on waits and leases. A failed run keeps its logs.

The members have mutual TLS and users. They serve four of etcd's Go clients, and on kvnode also a
native Python client. These put, read and watch keys, compete for a lock, and hold sessions of 2 to
5 s. The Go clients have their default settings, but they dial a member as soon as it is back.
Otherwise the operations would outrun gRPC's reconnection backoff. They don't have a learner among
their endpoints until it is promoted, because it would end their watches. The operator's own
requests, such as `member add`, are repeated until they succeed, and are not counted.
"""

from __future__ import annotations

import argparse
import logging
import shutil
import signal
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from bench.harness import other_build
from bench.harness.conditions import describe_run
from bench.harness.rows import FULL_KEYS, ROOT, results_path, save_rows
from bench.planned import figures
from bench.planned.operations import BESIDE_UNHEALTHY, OPERATIONS
from bench.planned.trial import Plan, Run, run_trial
from bench.planned.verdict import broken_promises, wrong_answers
from bench.sections import markdown
from tests.cluster.versions.builds import Build
from tests.soak.evidence import Evidence
from tests.support.servers import etcd

NAMES = [*OPERATIONS, *BESIDE_UNHEALTHY]


def find_build(source: str) -> Build:
    """`source` is "kvnode" for this checkout, a built folder, or a commit."""
    folder = ROOT if source == "kvnode" else Path(source).resolve()
    if not other_build.python_of(folder).exists():
        folder = other_build.checkout(source)
    return Build(source, folder, [str(other_build.python_of(folder)), "-m", "kvnode"])


def measure(product: str, args: argparse.Namespace) -> tuple[list[Run], list[str]]:
    """Runs a product's trials. Returns the runs and the faults."""
    build = None if product == "etcd" else find_build(product)
    previous = find_build(args.previous) if args.previous else None
    names = args.operations or NAMES
    plan = Plan(build, (), args.runs, args.pair_seconds, args.gateways, previous, args.seed)
    plans = [replace(plan, operations=[name for name in names if name in OPERATIONS])]
    if build and args.runs:
        beside = [name for name in names if name in BESIDE_UNHEALTHY]
        plans.append(replace(plan, operations=beside, pair_seconds=0))
    results = [measure_trial(product, plan, args.keep) for plan in plans if plan.operations]
    return [run for runs, _ in results for run in runs], [f for _, found in results for f in found]


def measure_trial(product: str, plan: Plan, keep: bool) -> tuple[list[Run], list[str]]:
    """Runs one trial, and prints its table. Returns the runs and the faults."""
    evidence = Evidence(Path(tempfile.mkdtemp(prefix="kvnode-planned-")))
    print(f"\n{product}: logs and evidence are in {evidence.folder}", flush=True)
    runs: list[Run] = []

    def on_run(run: Run) -> None:
        runs.append(run)
        evidence.say(figures.describe(run))

    run_trial(plan, evidence, on_run)
    print("", markdown(*figures.report(runs)), sep="\n", flush=True)
    faults = wrong_answers(evidence) + (list(broken_promises(runs)) if plan.build else [])
    if not (faults or keep):
        shutil.rmtree(evidence.folder)
    return runs, [f"{product}: {fault}" for fault in faults]


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "make bench-planned",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("operations", nargs="*", metavar="OPERATION", help=f"{', '.join(NAMES)}  [all]")
    add("--runs", type=int, default=1, help="of each operation alone  [1]")
    add("--pair-seconds", type=float, default=0, help="of random pairs, after those runs  [0]")
    add("--products", nargs="+", default=["kvnode"], help="kvnode, etcd, a folder or a commit")
    add("--gateways", type=int, default=1, help="of each member of kvnode  [1]")
    add("--previous", metavar="BUILD", help="a built folder or a commit; `upgrade` needs it")
    add("--seed", type=int, default=0, help="chooses the members and the pairs  [0]")
    add("--keep", action="store_true", help="keep the evidence after a success too")
    add("--save", action="store_true", help="save the rows for `make bench-publish`")
    args = parser.parse_args(argv)
    if unknown := [name for name in args.operations if name not in NAMES]:
        parser.error(f"unknown operation {unknown[0]}: choose from {', '.join(NAMES)}")
    if "upgrade" in args.operations and not args.previous:
        parser.error("`upgrade` needs --previous")
    if args.save and sorted(args.products) != ["etcd", "kvnode"]:
        parser.error("--save needs --products etcd kvnode")
    if not etcd.find("application"):
        parser.error(etcd.why_missing())
    return args


def main(argv: Sequence[str] | None = None) -> int:
    """Prints each run, and a table for each product. Returns 1 if there is a fault."""
    args = parse(argv)
    logging.getLogger("kvnode.client").setLevel(logging.ERROR)  # it warns of each stopped member
    conditions = f"{describe_run()}, `--gateways={args.gateways}`"
    print(conditions)
    runs, faults = {}, []
    for product in args.products:
        runs[product], found = measure(product, args)
        faults += found
    if args.save:
        rows = figures.planned_rows(runs["etcd"], runs["kvnode"], conditions)
        save_rows(results_path(FULL_KEYS), list(rows))
    print("", *faults, f"Faults: {len(faults)}", sep="\n")
    return int(bool(faults))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members are stopped
    sys.exit(main())
