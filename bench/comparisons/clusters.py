"""What only three members show: failover, and Kubernetes' load."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from functools import partial

from bench.harness.rows import Options, Row
from bench.harness.servers import (
    PUTS,
    START_SECONDS,
    Side,
    both_running,
    cpu_row,
    latency_row,
    production_cluster,
    run_rounds,
    send_signal,
    urls_of,
)
from kvnode.loadgen.workload import read_workload

KILLED = "No writes after kill -9 of the leader"
FROZEN = "No writes after the leader freezes"
FAILOVER_SECONDS = 4.0
"""The length of a measurement, and its timeout. An election takes up to 2 s."""


def failover(options: Options) -> Iterator[Row]:
    """The followers get a put every 2 ms, and the longest time without a success counts."""
    pair = production_cluster(options)
    pair.compact()

    def gap_ms(fault: int, side: Side) -> float:
        leader = side.cluster.leader()
        urls = urls_of(side.cluster.followers())
        workload = pair.workload(PUTS, rate=500, clients=5000, duration=FAILOVER_SECONDS)

        def strike() -> None:
            send_signal(leader, fault)
            time.sleep(FAILOVER_SECONDS)
            leader.kill()

        metered = side.run_beside(strike, workload, urls=urls, timeout=FAILOVER_SECONDS)
        leader.start(START_SECONDS)
        return metered.measurement.longest_gap * 1000

    for name, fault in ((KILLED, signal.SIGKILL), (FROZEN, signal.SIGSTOP)):
        yield Row(name, "ms", *pair.measure_both(partial(gap_ms, fault)), higher=False)


def kubernetes(options: Options) -> Iterator[Row]:
    """At full size there are 2,000 nodes, which both sides carry."""
    workload = read_workload("kubernetes", nodes=options.keys // 500, duration=2 * options.seconds)
    with both_running(options, 3) as sides:
        run_rounds(1, sides, lambda side: side.sandbox.prepare(workload))
        results = run_rounds(options.rounds, sides, lambda side: side.run(workload))
    for percentile in (50, 99):
        yield latency_row(f"Requests of {workload.nodes:,} nodes", results, percentile=percentile)
    yield cpu_row(results, workload.warm_up + workload.duration)
