"""Fills a large store, and works on it on a disk with 3,000 IOPS and 125 MB/s. This needs root.

    python -m bench.large_stores three_members large_values
    python -m bench.large_stores beside_etcd --operations load restart --rounds 3
    python -m bench.large_stores large_values --scale 0.03 --seconds 5
    python -m bench.large_stores beyond_memory leased_keys --operations verification

Meanwhile a probe client reads and writes one key, renews a lease of 5 s, and asks /livez. The run
fails if the probe client waits for over 2 s or loses its lease, if there is an election, if a
process is killed, or if an operation fails. It also fails if large_values causes over five times
the disk traffic of three_members, which may come from an earlier run with the same options.

Each outcome is saved at once, with the members' logs, in build/bench/large_stores. With the default
sizes, it is also saved for `make bench-publish`.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from bench.harness.conditions import describe_run
from bench.harness.rows import FULL_KEYS, results_path, save_rows
from bench.large_stores.operations import OPERATIONS, run_operation
from bench.large_stores.outcomes import (
    GROWTH_MAX,
    Outcome,
    long_waits,
    published_rows,
    read_outcomes,
    save_outcome,
    traffic_growth,
)
from bench.large_stores.stores import QUARTERS, STORES
from bench.large_stores.trial import new_trial
from kvnode.base.limits import MIB

RESULTS = results_path(FULL_KEYS).parent / "large_stores"
SAMPLE_SECONDS = 60.0
HEAD = (
    "| operation | s | keys/s | longest wait, s | reads | MB read | writes | MB written "
    "| private MB | file, MB | |\n" + "|---" * 11 + "|"
)


def outcomes_path(
    store: str, product: str, args: argparse.Namespace, round_number: int = 1
) -> Path:
    sizes = f"{args.scale:g}x-{args.seconds:g}s" + f"-{args.memory_mib}MiB" * bool(args.memory_mib)
    return RESULTS / f"{store}-{product.replace('/', '_')}-{sizes}-{round_number}.json"


def print_outcome(operation: str, outcome: Outcome) -> None:
    rate = f"{outcome.keys / outcome.seconds:,.0f}" if outcome.keys else ""
    slowest = max(outcome.waits, key=outcome.waits.__getitem__, default="none")
    reads, read_bytes, writes, written_bytes = outcome.traffic
    print(
        f"| {operation} | {outcome.seconds:.1f} | {rate} | {outcome.longest_wait:.2f} ({slowest}) "
        f"| {reads:,} | {read_bytes / 1e6:,.0f} | {writes:,} | {written_bytes / 1e6:,.0f} "
        f"| {outcome.private_bytes / 1e6:,.0f} | {outcome.file_bytes / 1e6:,.0f} "
        f"| {'; '.join(outcome.incidents())} |",
        flush=True,
    )


def run_store(
    name: str, product: str, args: argparse.Namespace, round_number: int
) -> Iterator[str]:
    """Prints and saves each outcome, and yields the faults."""
    store = STORES[name].scaled(args.scale)
    store = replace(store, memory_bytes=args.memory_mib * MIB or store.memory_bytes)
    path = outcomes_path(name, product, args, round_number)
    conditions = describe_run()
    began = time.monotonic()
    print(f"\n{name} on {product}: {store.keys:,} keys, {store.memory_bytes // MIB:,} MiB")
    print(conditions, HEAD, sep="\n\n", flush=True)
    with (
        new_trial(store, product, args.folder, args.seconds) as trial,
        path.with_suffix(".log").open("a") as log,
    ):
        for operation, rules in OPERATIONS.items():
            if operation not in ("fill", *args.operations) or not rules.suits(trial):
                continue
            outcome = run_operation(operation, trial, args.patience, log)
            outcome.conditions = conditions
            print_outcome(operation, outcome)
            save_outcome(path, operation, outcome)
            publish(name, args, round_number)
            if not trial.is_etcd:
                faults = outcome.incidents() + long_waits(outcome, rules.held_up)
                yield from (f"{name} on {product}, {operation}: {fault}" for fault in faults)
            if operation == "fill" and not outcome.keys:
                break  # the store lacks its size
    print(f"\nThat took {(time.monotonic() - began) / 60:.1f} minutes.")


def publish(store: str, args: argparse.Namespace, rounds: int) -> None:
    """Saves the rows of the rounds so far. Files of later rounds are from an earlier run."""
    if (args.scale, args.seconds, args.memory_mib) == (1, SAMPLE_SECONDS, 0):
        sides = [
            [read_outcomes(outcomes_path(store, side, args, n)) for n in range(1, rounds + 1)]
            for side in ("etcd", "kvnode")
        ]
        save_rows(results_path(FULL_KEYS), list(published_rows(store, *sides)))


def compare_traffic(store: str, quarter: str, args: argparse.Namespace) -> Iterator[str]:
    """Prints how the traffic of each whole operation has grown, and yields the faults."""
    large, small = (read_outcomes(outcomes_path(name, "kvnode", args)) for name in (store, quarter))
    print(f"\nDisk traffic of {store}, against {quarter}:")
    for name in (name for name in args.operations if OPERATIONS[name].is_whole):
        if any(name not in side or side[name].error for side in (small, large)):
            print(f"  {name}: not measured on both")
            continue
        growth = traffic_growth(small[name], large[name])
        print(f"  {name}: {growth:.1f} times")
        if growth > GROWTH_MAX:
            yield f"{store}, {name}: {growth:.1f} times the disk traffic of {quarter}"


def main(argv: Sequence[str] | None = None) -> int:
    """Prints tables in Markdown. Returns 1 if kvnode has a fault."""
    stores = (f"  {name:15}{store.title}" for name, store in STORES.items())
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(["stores:", *stores]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("stores", nargs="+", choices=STORES, metavar="STORE")
    names = list(OPERATIONS)
    add("--operations", nargs="+", choices=names, default=names, metavar="NAME", help="%(choices)s")
    add("--products", nargs="+", help="etcd, kvnode, or a built checkout's path")
    add("--rounds", type=int, default=1, help="each fills a new store for each product")
    add("--scale", type=float, default=1, help="a factor for the keys and the memory")
    add("--memory-mib", type=int, default=0, help="another limit for each member")
    add("--seconds", type=float, default=SAMPLE_SECONDS, help="of lists, a load and a scrub")
    add("--patience", type=float, default=1800, help="the seconds after which an operation hangs")
    add("--folder", type=Path, default=RESULTS, help="for the disks; it needs up to 50 GB")
    args = parser.parse_args(argv)
    if "restore" in args.operations and "backup" not in args.operations:
        parser.error("restore needs backup")
    RESULTS.mkdir(parents=True, exist_ok=True)
    faults: list[str] = []
    for name in args.stores:
        products = list(args.products or STORES[name].products)
        for round_number in range(1, args.rounds + 1):
            for product in products:
                faults += run_store(name, product, args, round_number)
            products.reverse()
    for store, quarter in QUARTERS.items():
        if {store, quarter} & set(args.stores):
            faults += compare_traffic(store, quarter, args)
    print("", *faults, f"Faults: {len(faults)}", sep="\n")
    return int(bool(faults))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the disks are removed
    sys.exit(main())
