"""What only three members show: failover, the cost of TLS between them, and Kubernetes' load."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from bench.requests import PUTS
from bench.rows import Options, Row
from bench.servers import START_SECONDS, Pair, Side, alternate, filled, rate_row, running
from kvnode.loadgen.objectives import parse_objectives
from kvnode.loadgen.recorder import Errors, Recorder
from kvnode.loadgen.results import Run
from kvnode.loadgen.runner import sweep
from kvnode.loadgen.turn import Observer
from kvnode.loadgen.workload import Workload, read_workload
from tests.support.authority import Authority
from tests.support.process import Server

FAILOVER_SECONDS = 4.0
"""The length of a turn, and its timeout. etcd needs up to 2 s for an election."""


class _Killer(Observer):
    """Kills a server as soon as the load is being measured."""

    def __init__(self, server: Server) -> None:
        self._server = server

    def on_samples(self, recorder: Recorder, samples: np.ndarray, errors: Errors) -> None:
        if recorder.count:
            self._server.kill()


def failover(options: Options) -> Iterator[Row]:
    """The followers get a put every 2 ms, and the longest time without a success counts."""
    pair = filled(options, 3)

    def gap_ms(side: Side) -> float:
        leader = side.cluster.leader()
        urls = [f"http://{node.address}" for node in side.cluster.nodes if node is not leader]
        workload = pair.workload(PUTS, rate=500, clients=5000, duration=FAILOVER_SECONDS)
        side.sandbox.observer = _Killer(leader)
        gap = side.run(workload, urls=urls, timeout=FAILOVER_SECONDS).turn.longest_gap
        side.sandbox.observer = Observer()
        leader.start(START_SECONDS)
        return gap * 1000

    yield Row("No writes after kill -9 of the leader", "ms",
              *alternate(options, pair.sides, gap_ms), higher=False)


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
