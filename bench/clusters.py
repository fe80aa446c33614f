"""What only three members show: failover, catching up, the cost of TLS, and Kubernetes' load."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial

from bench.requests import PUTS
from bench.rows import Options, Row
from bench.servers import (
    START_SECONDS,
    Metered,
    Pair,
    Side,
    alternate,
    filled,
    p99_row,
    rate_row,
    running,
)
from kvnode.loadgen.objectives import parse_objectives
from kvnode.loadgen.results import Run
from kvnode.loadgen.runner import sweep
from kvnode.loadgen.workload import Workload, read_workload
from tests.support.authority import Authority
from tests.support.node import Node

FAILOVER_SECONDS = 4.0
"""The length of a turn, and its timeout. etcd needs up to 2 s for an election."""


def failover(options: Options) -> Iterator[Row]:
    """The followers get a put every 2 ms, and the longest time without a success counts."""
    pair = filled(options, 3)

    def gap_ms(side: Side) -> float:
        leader = side.cluster.leader()
        urls = [f"http://{node.address}" for node in side.cluster.nodes if node is not leader]
        workload = pair.workload(PUTS, rate=500, clients=5000, duration=FAILOVER_SECONDS)
        one = side.run_beside(leader.kill, workload, urls=urls, timeout=FAILOVER_SECONDS)
        leader.start(START_SECONDS)
        return one.turn.longest_gap * 1000

    yield Row("No writes after kill -9 of the leader", "ms",
              *alternate(options, pair.sides, gap_ms), higher=False)


def puts_beside_catch_up(options: Options) -> Iterator[Row]:
    """A follower returns after it has missed a new value for half of the keys."""
    pair = filled(options, 3)

    def turn(side: Side) -> Metered:
        away = next(node for node in side.cluster.followers() if node is not side.node)
        urls = [f"http://{side.cluster.leader().address}"]
        away.kill()
        pair.rewrite(side, options.keys // 2, urls=urls)
        workload = pair.workload(PUTS, rate=500, duration=5 * options.seconds)
        one = side.run_beside(partial(away.start, START_SECONDS), workload, urls=urls)
        while _applied(side, away) < _applied(side, side.node):
            time.sleep(0.1)
        return one

    yield p99_row("Put p99 at 500/s beside a member that catches up",
                  alternate(options, pair.sides, turn))


def _applied(side: Side, node: Node) -> int:
    return side.cluster.status(node).raftAppliedIndex


def tls(options: Options) -> Iterator[Row]:
    flags = Authority(options.folder).peer_flags()
    with (running(options, "kvnode", 3) as plain,
          running(options, "kvnode", 3, flags, "https") as secure):
        yield rate_row("Random puts with TLS between members, against kvnode without",
                       Pair(options, [plain, secure]).run(PUTS))


def kubernetes(options: Options) -> Iterator[Row]:
    def workload_at(nodes: int) -> Workload:
        return read_workload("kubernetes", nodes=nodes, duration=10 * options.seconds)

    run = Run(targets={}, cases=[])
    with running(options, "etcd", 3) as etcd, running(options, "kvnode", 3) as kvnode:
        sweep([etcd.sandbox, kvnode.sandbox], workload_at, parse_objectives("p99<100ms", []), run,
              first=max(options.keys // 500, 100), most=options.keys // 10)
    limits = " ".join(f"{name}: {found.limit}" for name, found in run.capacities.items())
    yield Row("Kubernetes nodes carried at p99 < 100 ms", "nodes",
              *([capacity.load] for capacity in run.capacities.values()),
              goal=4, note=limits)
