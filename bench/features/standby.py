"""Checks that a learner 100 ms away does not slow the voters: `python -m bench.features.standby`.

Two clusters of three voters alternate. Each has a learner behind a proxy, so both take the same
share of this machine. Only one of the proxies delays.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from bench.harness.delay import delayed_peers
from bench.harness.rows import Options
from bench.harness.servers import PUTS, Side, alternate, running, urls_of
from kvnode.loadgen.workload import build_workload

ROUND_TRIP_SECONDS = 0.1
SLOWDOWN_MAX = 1.15  # measurements of one cluster differ by about a tenth


@contextmanager
def with_learner(options: Options, round_trip: float) -> Iterator[Side]:
    """Starts three voters and a learner. The load goes only to the voters, the leader first."""
    with running(options, "kvnode", 3) as side:
        side.target.urls = urls_of([side.cluster.leader(), *side.cluster.followers()])
        learner = side.cluster.new_node("standby")
        with side.target.client(side.target.urls[0]) as client:
            client.member_add([learner.peer_url], learner=True)
        # The learner responds on its own connections. So the way there has to take all the time.
        with delayed_peers([learner], 2 * round_trip):
            learner.start()
            yield side
            side.cluster.settle()


def main(argv: Sequence[str] | None = None) -> int:
    """Prints a table in Markdown. Returns 1 if the distant learner slows the voters."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=4, help="of a measurement (default: 4)")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args(argv)
    missed = False
    print(
        "| clients | median put, ms: learner near | 100 ms away | puts/s: near | 100 ms away "
        f"| slowdown, at most {SLOWDOWN_MAX} |\n|---|---|---|---|---|---|"
    )
    with TemporaryDirectory() as folder, ExitStack() as stack:
        options = Options(0, args.seconds, args.rounds, Path(folder) / "run")
        sides = [
            stack.enter_context(with_learner(options, round_trip))
            for round_trip in (0, ROUND_TRIP_SECONDS)
        ]
        for clients in (1, 200):
            workload = build_workload(
                {
                    "keys": {"hot": {"count": 1000, "value_size": 256, "preload": True}},
                    "operations": PUTS,
                    "clients": clients,
                    "duration": args.seconds,
                    "warm_up": args.seconds / 10,
                }
            )
            results = alternate(
                args.rounds,
                sides,
                lambda side, load=workload: side.run(load).measurement.operations["put"],
            )
            near_ms, far_ms = (
                median(one.latency(50) * 1000 for one in measurements) for measurements in results
            )
            near, far = (median(one.rate for one in measurements) for measurements in results)
            missed |= near / far > SLOWDOWN_MAX
            print(
                f"| {clients} | {near_ms:.2f} | {far_ms:.2f} | {near:,.0f} | {far:,.0f} "
                f"| {near / far:.2f} |",
                flush=True,
            )
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
