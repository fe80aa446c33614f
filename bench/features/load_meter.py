"""Measures what the counting for `kvnode top` costs at saturation.

Run `python -m bench.features.load_meter`. Counting can't be switched off, so the baseline is the
last commit without it. The two builds alternate on one member, with few and small keys, because the
cheapest requests show the cost best. It prints a table in Markdown, and fails if a rate has lost
more than 3%. The CPU time tells more if the generator was the limit.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.harness import other_build
from bench.harness.rows import HEAD, Options
from bench.harness.servers import WARM_UP_PART, Metered, Pair, both_running, rate_row, row
from kvnode.loadgen.results import ALL

WITHOUT_COUNTING = "3adae611"
RATIO_MIN = 0.97
KEYS = 10_000


def cpu_us_per_request(one: Metered) -> float:
    return 1e6 * one.cpu_seconds / (1 + WARM_UP_PART) / one.measurement.operations[ALL].count


def compare(pair: Pair, kind: str, protocol: str) -> bool:
    """Prints two rows. Returns whether the rate is within the bound."""
    name = f"{kind} over {protocol}"
    results = pair.run({kind: {"kind": kind}}, native=protocol == "ZeroMQ", watchers=[])
    rate = rate_row(name, results)
    cpu = row(f"{name}, CPU per request", "us", results, cpu_us_per_request, higher=False)
    print(rate.markdown(), cpu.markdown(), sep="\n", flush=True)
    return rate.ratio >= RATIO_MIN


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", default=WITHOUT_COUNTING, help="a commit or a checkout")
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--seconds", type=float, default=1.0)
    args = parser.parse_args(argv)
    baseline = other_build.checkout(args.against)
    with TemporaryDirectory() as folder:
        options = Options(KEYS, args.seconds, args.rounds, Path(folder), other_build=baseline)
        with both_running(options) as sides:
            pair = Pair(options, sides, value_size=32)
            print(HEAD)
            verdicts = [
                compare(pair, kind, protocol)
                for kind in ("range", "put")
                for protocol in ("gRPC", "ZeroMQ")
            ]
    return int(not all(verdicts))


if __name__ == "__main__":
    sys.exit(main())
