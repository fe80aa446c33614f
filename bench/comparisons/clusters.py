"""What only three members show: failover, locks at a distance, and Kubernetes' load."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import grpc

from bench.harness.network import Distance
from bench.harness.rows import Options, Row
from bench.harness.servers import (
    PUTS,
    START_SECONDS,
    TIMEOUT_SECONDS,
    Side,
    alternate,
    both_running,
    cpu_row,
    latency_row,
    production_cluster,
    run_rounds,
    send_signal,
    urls_of,
)
from kvnode.loadgen.workload import read_workload
from kvnode.proto.rpc_pb2 import LeaseGrantRequest, LeaseGrantResponse
from kvnode.proto.v3lock_pb2 import LockRequest

KILLED = "No writes after kill -9 of the leader"
FROZEN = "No writes after the leader freezes"
FAILOVER_SECONDS = 4.0
"""The length of a measurement, and its timeout. An election takes up to 2 s."""
LOCKS = 640
FAR_APART = Distance(round_trip_ms=300, sync_ms=0)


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


def free_locks(options: Options) -> Iterator[Row]:
    """One connection to the leader requests many locks at once, each with a name of its own."""

    def round_trips(side: Side) -> float:
        with grpc.insecure_channel(side.cluster.leader().address) as channel:
            grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
            lock = channel.unary_unary("/v3lockpb.Lock/Lock")
            granted = grant(LeaseGrantRequest(TTL=3600).SerializeToString(), TIMEOUT_SECONDS)
            lease = LeaseGrantResponse.FromString(granted).ID
            requests = [
                LockRequest(name=b"%x/%d" % (lease, number), lease=lease).SerializeToString()
                for number in range(LOCKS)
            ]
            started = time.monotonic()
            for call in [lock.future(request, TIMEOUT_SECONDS) for request in requests]:
                call.result()
            return (time.monotonic() - started) * 1000 / FAR_APART.round_trip_ms

    with both_running(replace(options, distance=FAR_APART), 3) as sides:
        results = alternate(options.rounds, sides, round_trips)
    name = f"{LOCKS} free locks: round trips of {FAR_APART.round_trip_ms} ms"
    yield Row(name, "", *results, higher=False)


def kubernetes(options: Options) -> Iterator[Row]:
    """At full size there are 2,000 nodes, which both sides carry."""
    workload = read_workload("kubernetes", nodes=options.keys // 500, duration=2 * options.seconds)
    with both_running(options, 3) as sides:
        run_rounds(1, sides, lambda side: side.sandbox.prepare(workload))
        results = run_rounds(options.rounds, sides, lambda side: side.run(workload))
    for percentile in (50, 99):
        yield latency_row(f"Requests of {workload.nodes:,} nodes", results, percentile=percentile)
    yield cpu_row(results, workload.warm_up + workload.duration)
