"""Runs a baseline and kvnode side by side, loads them with `kvnode bench`, and meters the cost.

Both have their default durability, and the same raised quota.

Invariants:
  1. During a side's measurement the other is paused. So each does its background work in its own
     measurements.
  2. The side that goes first changes with every round.
  3. A side's first URL is its leader at the start of the measurement, so a sole client uses the
     leader.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np

from bench.harness import other_build
from bench.harness.network import Distance, Hosts, emulated_network
from bench.harness.rows import Options, Row
from kvnode import Client
from kvnode.base.errors import KvnodeError
from kvnode.loadgen.measurement import Observer
from kvnode.loadgen.prefix_sandbox import PrefixSandbox
from kvnode.loadgen.recorder import Errors, Recorder
from kvnode.loadgen.results import ALL, Measurement
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import Workload, build_workload
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.process import Server
from tests.support.waiting import wait_until

SIDES = ("baseline", "kvnode")
KEY_SET = "pods"
PUTS = {"put": {"kind": "put"}}
QUOTA_FLAG = f"--quota-backend-bytes={128 << 30}"
QUIET_ETCD = ("--warning-apply-duration=1m", "--warning-unary-request-duration=1m")
"""Under full load, etcd would otherwise spend time on a log line for most requests."""
TIMEOUT_SECONDS = 60.0
START_SECONDS = 1800.0
WARM_UP_PART = 0.1


class Metered(NamedTuple):
    """A measurement, and what the servers did during it and its warm-up."""

    measurement: Measurement
    revisions: int
    cpu_seconds: float


class _Starter(Observer):
    """Starts an action as soon as the load is being measured."""

    def __init__(self, pool: ThreadPoolExecutor, action: Callable[[], object]) -> None:
        self._start = partial(pool.submit, action)
        self.started: Future[object] | None = None

    def on_samples(self, recorder: Recorder, samples: np.ndarray, errors: Errors) -> None:
        if recorder.count and self.started is None:
            self.started = self._start()


class Side:
    """One running cluster. Its keys stay from one workload to the next.

    Close `clients` before the cluster stops, or they wait for it.
    """

    def __init__(self, name: str, cluster: Cluster) -> None:
        self.name = name
        self.cluster = cluster
        self.node = cluster.nodes[0]
        self.target = Target(name, urls_of(cluster.nodes), TIMEOUT_SECONDS, cluster.credentials)
        self.clients = ExitStack()
        self.sandbox = self.clients.enter_context(
            PrefixSandbox(self.target, parent="/registry/", compact=True, keep=True)
        )

    def pause(self) -> None:
        """Stops all processes until `resume`."""
        for node in self.cluster.nodes:
            send_signal(node, signal.SIGSTOP)

    def resume(self) -> None:
        """Lets all processes go on, and waits until every member takes a write.

        After a long pause, kvnode fails all writes for a second, because they may be old.
        """
        for node in self.cluster.nodes:
            send_signal(node, signal.SIGCONT)
        for url in self.target.urls:
            with self.target.client(url) as client:
                wait_until(partial(_write_nothing, client), "a write", retry_on=KvnodeError)
        leader = self.cluster.leader()
        self.target.urls = urls_of(sorted(self.cluster.nodes, key=lambda node: node is not leader))

    def native_urls(self) -> list[str]:
        """Returns kvnode's ZeroMQ endpoints, in the order of the gRPC URLs."""
        nodes = dict(zip(urls_of(self.cluster.nodes), self.cluster.nodes, strict=True))
        return [nodes[url].endpoint for url in self.target.urls]

    def run(self, workload: Workload, **target_changes: Any) -> Metered:
        """Runs one measurement. `target_changes` apply to the load's connections."""
        self.sandbox.target = replace(self.target, **target_changes)
        revision, cpu = self.sandbox.revision(), self._cpu_seconds()
        measurement = self.sandbox.run(workload)
        if not measurement.operations[ALL].count or measurement.reached_quota:
            raise RuntimeError(
                f"{self.name}: {measurement.operations[ALL].errors} {measurement.notes}"
            )
        return Metered(measurement, self.sandbox.revision() - revision, self._cpu_seconds() - cpu)

    def run_beside(
        self, action: Callable[[], object], workload: Workload, **target_changes: Any
    ) -> Metered:
        """Measures once, and runs `action` in a thread after the warm-up. Waits for both."""
        with ThreadPoolExecutor(1) as pool:
            self.sandbox.observer = starter = _Starter(pool, action)
            try:
                metered = self.run(workload, **target_changes)
            finally:
                self.sandbox.observer = Observer()
        assert starter.started is not None
        starter.started.result()
        return metered

    def cpu_ms(self) -> float:
        """Returns the CPU time of the threads that run now, without /proc/PID/stat's rounding."""
        files = (
            file
            for node in self.cluster.nodes
            for pid in node.pids()
            for file in Path(f"/proc/{pid}/task").glob("*/schedstat")
        )
        return sum(int(file.read_text().split()[0]) for file in files) / 1e6

    def _cpu_seconds(self) -> float:
        return sum(node.cpu_seconds() for node in self.cluster.nodes if node.running())


def _write_nothing(client: Client) -> bool:
    client.delete("no such key")
    return True


def urls_of(nodes: Sequence[Server]) -> list[str]:
    """Returns the gRPC URLs of members."""
    return [node.flag("--listen-client-urls") for node in nodes]


def send_signal(node: Server, number: int) -> None:
    """Sends a signal to all processes of a member, if it runs."""
    for pid in node.pids() if node.running() else ():
        with suppress(ProcessLookupError):
            os.kill(pid, number)


@contextmanager
def unstarted(
    options: Options,
    name: str,
    members: int = 1,
    flags: Sequence[str] = (),
    hosts: Hosts = (),
) -> Iterator[Cluster]:
    """Yields the members for `running`. Afterwards, it kills them and removes their data."""
    is_etcd = name != "kvnode" and not options.other_build
    kind, own_flags = (EtcdCluster, QUIET_ETCD) if is_etcd else (Cluster, options.node_flags)
    with TemporaryDirectory(dir=options.folder.parent) as folder:
        cluster = kind(Path(folder), members, QUOTA_FLAG, *flags, *own_flags, hosts=hosts)
        if build := options.own_build if name == "kvnode" else options.other_build:
            for node in cluster.nodes:
                other_build.switch_to(build, node)
        try:
            yield cluster
        finally:
            cluster.kill()


@contextmanager
def running(
    options: Options,
    name: str,
    members: int = 1,
    flags: Sequence[str] = (),
    hosts: Hosts = (),
    mutual_tls: bool = False,
) -> Iterator[Side]:
    """Starts an empty "baseline" or "kvnode".

    `mutual_tls` secures the peer port and the client port. `hosts` are those of a `Network`.
    """
    with unstarted(options, name, members, flags, hosts) as cluster, ExitStack() as stack:
        if mutual_tls:
            cluster.use_mutual_tls(Authority(cluster.folder))
        cluster.start()
        side = Side("etcd" if isinstance(cluster, EtcdCluster) else name, cluster)
        stack.enter_context(side.clients)
        for node in cluster.nodes:
            stack.callback(send_signal, node, signal.SIGCONT)
        yield side


@contextmanager
def both_running(options: Options, members: int = 1, **how: Any) -> Iterator[list[Side]]:
    """Starts both sides. The arguments are those of `running`."""
    with ExitStack() as stack:
        sides = []
        for name in SIDES:
            hosts: Hosts = ()
            if options.distance:
                hosts = stack.enter_context(emulated_network(members, options.distance)).hosts
            sides.append(stack.enter_context(running(options, name, members, hosts=hosts, **how)))
        yield sides


def alternate[T](rounds: int, sides: Sequence[Any], measure: Callable[[Any], T]) -> list[list[T]]:
    """Measures each side once in each round. Returns a list of results for each side."""
    results: list[list[T]] = [[] for _ in sides]
    order = list(zip(sides, results, strict=True))
    for _ in range(rounds):
        for side, own in order:
            own.append(measure(side))
        order.reverse()
    return results


def run_rounds[T](
    rounds: int, sides: Sequence[Side], measure: Callable[[Side], T]
) -> list[list[T]]:
    """Like `alternate`, but only the measured side runs. The others stay paused afterwards."""

    def alone(side: Side) -> T:
        for other in sides:
            if other is not side:
                other.pause()
        os.sync()
        side.resume()
        return measure(side)

    return alternate(rounds, sides, alone)


class Pair:
    """A baseline and kvnode, filled with the same `options.keys` keys."""

    def __init__(self, options: Options, sides: Sequence[Side], value_size: int = 256) -> None:
        self.options = options
        self.sides = sides
        self._keys = {KEY_SET: {"count": options.keys, "value_size": value_size, "preload": False}}
        self._seed = 0
        load = {"kind": "batch", "txn_ops": 100, "distribution": "sequential"}
        workload = self.workload(
            {"load": load}, clients=50, total=-(-options.keys // 100), duration=0, warm_up=0
        )
        loads = run_rounds(1, sides, lambda side: side.run(workload))
        for side, (metered,) in zip(sides, loads, strict=True):
            loaded = metered.measurement.operations["load"]
            if loaded.keys != options.keys:
                raise RuntimeError(
                    f"{side.name} loaded {loaded.keys} of {options.keys} keys: {loaded.errors}"
                )

    def workload(self, operations: dict[str, Any], **fields: Any) -> Workload:
        """Returns a workload on these keys, with a watch on all of them and a new seed."""
        self._seed += 1
        return build_workload(
            {
                "keys": self._keys,
                "operations": operations,
                "watchers": [{}],
                "clients": 1000,
                "conns": 9,
                "duration": self.options.seconds,
                "warm_up": WARM_UP_PART * self.options.seconds,
                "seed": self._seed,
                **fields,
            }
        )

    def rewrite(self, side: Side, keys: int, **target_changes: Any) -> None:
        """Gives about `keys` random keys a new value."""
        side.run(
            self.workload(
                {"rewrite": {"kind": "batch", "txn_ops": 100}},
                clients=50,
                total=keys // 100 + 1,
                duration=0,
                warm_up=0,
            ),
            **target_changes,
        )

    def compact(self) -> None:
        """Frees the history of earlier rows, of which the faster side has more."""
        run_rounds(1, self.sides, lambda side: side.sandbox.free_history())

    def measure_both[T](self, measure: Callable[[Side], T]) -> list[list[T]]:
        """Measures the sides alternately. Returns a list of results for each side."""
        return run_rounds(self.options.rounds, self.sides, measure)

    def run(self, operations: dict[str, Any], **fields: Any) -> list[list[Metered]]:
        """Compacts, and lets the sides alternate."""
        self.compact()
        return self.measure_both(lambda side: side.run(self.workload(operations, **fields)))


def row(
    name: str,
    unit: str,
    results: list[list[Metered]],
    value: Callable[[Metered], float],
    higher: bool = True,
) -> Row:
    """Makes a row from the measurements of both sides. Its note tells what might distort it."""
    notes = []
    for side, measurements in zip(SIDES, results, strict=True):
        if failed := sum(
            figures.failed
            for metered in measurements
            for name, figures in metered.measurement.operations.items()
            if name != ALL
        ):
            notes.append(f"{side}: {failed:,} errors")
        if (
            sum(metered.measurement.generator_limited for metered in measurements)
            > len(measurements) / 2
        ):
            notes.append(f"{side}: the generator was the limit")
    baseline, kvnode = ([value(metered) for metered in measurements] for measurements in results)
    return Row(name, unit, baseline, kvnode, higher, "; ".join(notes))


def rate_row(name: str, results: list[list[Metered]], operation: str = ALL) -> Row:
    """Makes a row of requests or events per second."""
    return row(name, "/s", results, lambda metered: metered.measurement.operations[operation].rate)


def latency_row(
    name: str, results: list[list[Metered]], operation: str = ALL, percentile: int = 99
) -> Row:
    """Makes a row of a percentile of latency, which it adds to the name."""
    return row(
        f"{name}: p{percentile}",
        "ms",
        results,
        lambda metered: metered.measurement.operations[operation].latency(percentile) * 1000,
        higher=False,
    )


def cpu_row(results: list[list[Metered]], seconds: float) -> Row:
    """Makes a row of the members' CPU time, from measurements of `seconds` with warm-up."""
    return row(
        "CPU time per second, all members",
        "ms",
        results,
        lambda metered: metered.cpu_seconds / seconds * 1000,
        higher=False,
    )


_shared = ExitStack()
_pairs: dict[tuple[int, int, bool, Distance | None], Pair] = {}


def filled(options: Options, members: int = 1, mutual_tls: bool = False) -> Pair:
    """Returns both sides with keys. Filling is slow, so they stay until others are needed."""
    set_up = options.keys, members, mutual_tls, options.distance
    if set_up not in _pairs:
        stop_filled()
        sides = _shared.enter_context(both_running(options, members, mutual_tls=mutual_tls))
        _pairs[set_up] = Pair(options, sides)
    return _pairs[set_up]


def ordinary_cluster(options: Options) -> Pair:
    """Returns both sides with three members, and a tenth of the keys."""
    return filled(options.scaled(0.1), 3)


def production_cluster(options: Options) -> Pair:
    """Like `ordinary_cluster`, with mutual TLS on both ports."""
    return filled(options.scaled(0.1), 3, mutual_tls=True)


def stop_filled() -> None:
    """Stops the servers of `filled`."""
    _pairs.clear()
    _shared.close()
