"""Checks that a learner 100 ms away does not slow the voters: `python -m bench.features.standby`.

Two clusters of three voters alternate. Each has a learner, so both take the same share of this
machine. Only one of the learners is far away. The imitated network needs root.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from statistics import median

from bench.harness.network import DISTANCES, MEMORY_FOLDER, imitated_network, isolate
from bench.harness.rows import Options
from bench.harness.servers import PUTS, Side, alternate, running, urls_of
from kvnode.loadgen.workload import build_workload

ROUND_TRIP_SECONDS = 0.1
SLOWDOWN_MAX = 1.15  # measurements of one cluster differ by about a tenth


@contextmanager
def with_learner(options: Options, round_trip: float) -> Iterator[Side]:
    """Starts three voters and a learner. The load goes only to the voters, the leader first."""
    with (
        imitated_network(4, DISTANCES["zones"]) as network,
        running(options, "kvnode", 3, hosts=network.hosts) as side,
    ):
        *voters, standby = network.members
        network.set_between(voters, [standby], delay_seconds=round_trip / 2)
        side.target.urls = urls_of([side.cluster.leader(), *side.cluster.followers()])
        learner = side.cluster.new_node("standby")
        with side.target.client(side.target.urls[0]) as client:
            client.member_add([learner.peer_url], learner=True)
        learner.start()
        yield side
        side.cluster.settle()


def main() -> int:
    """Prints a table in Markdown. Returns 1 if the distant learner slows the voters."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=4, help="of a measurement (default: 4)")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    isolate()
    missed = False
    print(
        "| clients | median put, ms: learner near | 100 ms away | puts/s: near | 100 ms away "
        f"| slowdown, at most {SLOWDOWN_MAX} |\n|---|---|---|---|---|---|"
    )
    with ExitStack() as stack:
        options = Options(0, args.seconds, args.rounds, MEMORY_FOLDER / "run")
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
