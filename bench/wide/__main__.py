"""Compares every operation through every interface with etcd, and ranks them by CPU time.

make bench-wide                                   all rows
make bench-wide ARGS="'^JSON: get' /metrics"      the rows that match a regular expression
make bench-wide ARGS="--secure"                   three members, with mutual TLS and a login
make bench-wide ARGS="--list"                     only the names
make bench-wide ARGS="--save"                     for the table of `make bench-publish`

A ratio is kvnode / peer, so lower is better. The command fails if an answer is wrong.
"""

import argparse
import re
import signal
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from operator import attrgetter, call
from pathlib import Path

from bench.harness.conditions import describe_run
from bench.harness.rows import FULL_KEYS, ROOT, Options, results_path, save_rows
from bench.harness.servers import SIDES, alternate
from bench.wide import figures
from bench.wide.clients import rows as clients
from bench.wide.commands import rows as commands
from bench.wide.comparison import Comparison, Cost, Measure
from bench.wide.dataset import Dataset
from bench.wide.server import rows as server
from bench.wide.store import Store, started
from tests.support.servers import etcd


def select(args: argparse.Namespace) -> list[Comparison]:
    data = Dataset(args.seed, args.keys)
    rows = [*server.comparisons(data, args.seconds), *commands.comparisons(data, args.secure)]
    if not args.secure:  # the clients' programs take no keys or certificates
        rows += clients.comparisons(data, args.seconds)
    return [row for row in rows if any(re.search(pattern, row.name) for pattern in args.rows)]


def _on_store(side: Measure, store: Store) -> Cost:
    try:
        return side(store)
    except Exception as error:
        error.add_note(f"The store was {store.nodes[0].name}.")
        raise


def measure(rows: Sequence[Comparison], args: argparse.Namespace) -> Iterator[figures.Result]:
    """Yields the result of each row that works, and prints why the others have failed."""
    options = Options(args.keys, args.seconds, args.rounds, args.dir / "wide", (*args.node_flag,))
    for fill, own_rows in groupby(rows, attrgetter("fill")):
        with ExitStack() as stack:
            stores = [stack.enter_context(started(options, name, args.secure)) for name in SIDES]
            for store in stores:
                store.fill(fill())
            for row in own_rows:
                sides = zip((row.peer, row.kvnode), stores, strict=True)
                measures = [partial(_on_store, side, store) for side, store in sides if side]
                try:
                    *peer, own = alternate(args.rounds, measures, call)
                except Exception:
                    print(f"{row.name} has failed:\n{traceback.format_exc()}", file=sys.stderr)
                else:
                    yield figures.result_of(row, peer[0] if peer else [], own)


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "bench.wide", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("rows", nargs="*", default=[""], help="regular expressions for the rows' names")
    add("--list", action="store_true", help="print the names, and measure nothing")
    add("--secure", action="store_true", help="three members, with mutual TLS, CURVE and a login")
    add("--seconds", type=float, default=0.5, help="of each measurement of a server  [0.5]")
    add("--rounds", type=int, default=1, help="[1]")
    add("--keys", type=int, default=100_000, help="of the largest input  [100000]")
    add("--seed", type=int, default=0, help="varies all sizes by up to 10%%  [0]")
    add("--dir", type=Path, default=ROOT / "build", help="for the servers' data")
    add("--node-flag", action="append", default=[], help="for kvnode serve")
    add("--save", action="store_true", help="save the rows for `make bench-publish`")
    return parser.parse_args(argv)


def main(argv: Sequence[str] | None = None) -> int:
    args = parse(argv)
    if not (rows := select(args)):
        sys.exit("No row has such a name. --list shows them all.")
    if args.list:
        print(*(row.name for row in rows), sep="\n")
        return 0
    if not etcd.find("etcd"):
        sys.exit(etcd.why_missing())
    conditions = (
        f"{describe_run()}, `{'--secure ' * args.secure}--keys {args.keys} "
        f"--seconds {args.seconds:g} --rounds {args.rounds} --seed {args.seed}`"
    )
    print(conditions, figures.HEAD, sep="\n", file=sys.stderr)
    results = []
    for result in measure(rows, args):
        print(result.line(), file=sys.stderr)
        results.append(result)
        if args.save:
            rows_to_save = result.saved_as(figures.GROUPS[args.secure], conditions)
            save_rows(results_path(FULL_KEYS), rows_to_save)
    print("", figures.report(results), sep="\n")
    missed = sum(result.misses_goal for result in results)
    print(f"\nRows: {len(rows)}. Above their goal: {missed}. Failed: {len(rows) - len(results)}.")
    return int(len(results) < len(rows))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # also stops the servers
    sys.exit(main())
