"""Runs etcd and kvnode side by side, loads them with `kvnode bench`, and meters what that costs.

Both have their default durability, and the same raised quota.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple, TypeVar
from urllib.request import urlopen

import numpy as np

from bench.rows import Options, Row
from kvnode.base.limits import MEMTABLE_BYTES_DEFAULT
from kvnode.loadgen.recorder import Errors, Recorder
from kvnode.loadgen.results import ALL, Turn
from kvnode.loadgen.sandbox import Sandbox
from kvnode.loadgen.target import Target
from kvnode.loadgen.turn import Observer
from kvnode.loadgen.workload import Workload, build_workload
from kvnode.storage.flusher import TABLE_PART
from tests.support.cluster import Cluster, EtcdCluster

T = TypeVar("T")

QUOTA_FLAG = f"--quota-backend-bytes={128 << 30}"
TIMEOUT_SECONDS = 60.0
START_SECONDS = 1800.0
SECTOR_BYTES = 512
FULL_TABLE_BYTES = 0.85 * TABLE_PART * MEMTABLE_BYTES_DEFAULT


class Metered(NamedTuple):
    """A turn, and what the servers did during it and its warm-up."""

    turn: Turn
    revisions: int
    cpu_seconds: float
    device_bytes: int


class _Starter(Observer):
    """Starts an action as soon as the load is being measured."""

    def __init__(self, pool: ThreadPoolExecutor, action: Callable[[], object]) -> None:
        self._start = partial(pool.submit, action)
        self.started: Future[object] | None = None

    def on_samples(self, recorder: Recorder, samples: np.ndarray, errors: Errors) -> None:
        if recorder.count and self.started is None:
            self.started = self._start()


class Side:
    """One running cluster. Its keys stay from one workload to the next."""

    def __init__(self, name: str, cluster: Cluster) -> None:
        self.name = name
        self.cluster = cluster
        self.node = cluster.nodes[0]
        self.target = Target(
            name, [f"http://{node.address}" for node in cluster.nodes], TIMEOUT_SECONDS)
        self.sandbox = Sandbox(self.target, parent="/registry/", compact=True, keep=True)

    def run(self, workload: Workload, **target_changes: Any) -> Metered:
        """Runs one turn. `target_changes` apply to the load's connections."""
        self.sandbox.target = replace(self.target, **target_changes)
        before = self._counters()
        turn = self.sandbox.run(workload)
        if not turn.operations[ALL].count or turn.reached_quota:
            raise RuntimeError(f"{self.name}: {turn.operations[ALL].errors} {turn.notes}")
        return Metered(turn, *(b - a for a, b in zip(before, self._counters(), strict=True)))

    def run_beside(
        self, action: Callable[[], object], workload: Workload, **target_changes: Any
    ) -> Metered:
        """Runs one turn, and `action` in a thread from the end of its warm-up. Waits for both."""
        with ThreadPoolExecutor(1) as pool:
            self.sandbox.observer = starter = _Starter(pool, action)
            try:
                metered = self.run(workload, **target_changes)
            finally:
                self.sandbox.observer = Observer()
        assert starter.started is not None
        starter.started.result()
        return metered

    def memtable_bytes(self) -> float:
        """Returns what kvnode has not flushed yet. For etcd it is 0."""
        with urlopen(f"{self.target.urls[0]}/metrics", timeout=TIMEOUT_SECONDS) as page:
            found = re.search(rb"(?m)^kvnode_memtable_bytes (\S+)", page.read())
        return float(found[1]) if found else 0.0

    def wait_flushed(self) -> int:
        """Waits until the memtables are flushed. Returns the bytes written meanwhile."""
        before = _device_bytes(self.node.data_dir)
        while self.memtable_bytes():
            time.sleep(0.2)
        return _device_bytes(self.node.data_dir) - before

    def _counters(self) -> tuple[int, float, int]:
        cpu = sum(node.cpu_seconds() for node in self.cluster.nodes if node.running())
        return self.sandbox.revision(), cpu, _device_bytes(self.node.data_dir)


def _device_bytes(folder: Path) -> int:
    """Returns what all programs have written to the folder's device, or 0 if it has none."""
    os.sync()
    device = folder.stat().st_dev
    stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(stat.read_text().split()[6]) * SECTOR_BYTES if stat.exists() else 0


@contextmanager
def running(
    options: Options, name: str, members: int = 1, flags: Sequence[str] = (), scheme: str = "http"
) -> Iterator[Side]:
    """Starts an empty "etcd" or "kvnode". `scheme` is that of the URLs between the members."""
    kind, own_flags = (EtcdCluster, ()) if name == "etcd" else (Cluster, options.node_flags)
    with TemporaryDirectory(dir=options.folder.parent) as folder:
        cluster = kind(Path(folder), members, QUOTA_FLAG, *flags, *own_flags, scheme=scheme)
        try:
            cluster.start()
            side = Side(name, cluster)
            with side.sandbox:
                yield side
        finally:
            cluster.kill()


class Pair:
    """A baseline and kvnode, filled with the same `options.keys` keys."""

    def __init__(self, options: Options, sides: Sequence[Side], value_size: int = 256) -> None:
        self.options = options
        self.sides = sides
        self._keys = {"pods": {"count": options.keys, "value_size": value_size, "preload": False}}
        self._seed = 0
        load = {"kind": "batch", "txn_ops": 100, "distribution": "sequential"}
        workload = self.workload(
            {"load": load}, clients=50, total=-(-options.keys // 100), duration=0, warm_up=0)
        self.loads = [[side.run(workload)] for side in sides]
        if any(one.turn.operations["load"].keys != options.keys for (one,) in self.loads):
            raise RuntimeError("not all keys were loaded")

    def workload(self, operations: dict[str, Any], **fields: Any) -> Workload:
        """Returns a workload on these keys, with a watch on all of them and a new seed."""
        self._seed += 1
        return build_workload({
            "keys": self._keys, "operations": operations, "watchers": [{}], "clients": 1000,
            "conns": 10, "duration": self.options.seconds, "warm_up": self.options.seconds / 4,
            "seed": self._seed, **fields})

    def rewrite(self, side: Side, keys: int, **target_changes: Any) -> None:
        """Gives about `keys` random keys a new value."""
        side.run(self.workload({"rewrite": {"kind": "batch", "txn_ops": 100}}, clients=50,
                               total=keys // 100 + 1, duration=0, warm_up=0), **target_changes)

    def fill_memtable(self, side: Side) -> None:
        """Writes until kvnode's memtable is nearly full. A small store gets fewer writes."""
        for _ in range(30 if side.name == "kvnode" else 0):
            if side.memtable_bytes() < FULL_TABLE_BYTES:
                self.rewrite(side, self.options.keys // 100)

    def run(
        self, operations: dict[str, Any], native: bool = False, full_memtable: bool = False,
        **fields: Any,
    ) -> list[list[Metered]]:
        """Lets the sides take turns. With `native`, kvnode is loaded over ZeroMQ."""
        def turn(side: Side) -> Metered:
            if full_memtable:
                self.fill_memtable(side)
            workload = self.workload(operations, **fields)
            if native and side.name == "kvnode":
                return side.run(workload, urls=side.cluster.endpoints.split(","))
            return side.run(workload)

        return alternate(self.options, self.sides, turn)


def alternate(options: Options, sides: Sequence[Any], measure: Callable[[Any], T]) -> list[list[T]]:
    """Measures each side once in each round. Returns a list of results for each side."""
    rounds = [[measure(side) for side in sides] for _ in range(options.rounds)]
    return [list(results) for results in zip(*rounds, strict=True)]


def row(
    name: str, unit: str, results: list[list[Metered]], value: Callable[[Metered], float],
    higher: bool = True, goal: float | None = None,
) -> Row:
    """Makes a row from the turns of both sides. Its note tells what might distort it."""
    notes = []
    for side, turns in zip(("baseline", "kvnode"), results, strict=True):
        if failed := sum(figures.failed for one in turns
                         for name, figures in one.turn.operations.items() if name != ALL):
            notes.append(f"{side}: {failed:,} errors")
        if sum(one.turn.generator_limited for one in turns) > len(turns) / 2:
            notes.append(f"{side}: the generator was the limit")
    baseline, kvnode = ([value(one) for one in turns] for turns in results)
    return Row(name, unit, baseline, kvnode, higher, goal, note="; ".join(notes))


def rate_row(
    name: str, results: list[list[Metered]], operation: str = ALL, goal: float | None = None
) -> Row:
    """Makes a row of requests or events per second."""
    return row(name, "/s", results, lambda one: one.turn.operations[operation].rate, goal=goal)


def p99_row(
    name: str, results: list[list[Metered]], operation: str = ALL, goal: float | None = None
) -> Row:
    """Makes a row of the 99th percentile of latency."""
    return row(name, "ms", results, lambda one: one.turn.operations[operation].latency(99) * 1000,
               higher=False, goal=goal)


_shared = ExitStack()
_pairs: dict[int, Pair] = {}


def filled(options: Options, members: int = 1) -> Pair:
    """Returns etcd and kvnode with keys. Filling is slow, so they run until `stop_filled`."""
    if members not in _pairs:
        stop_filled()
        _pairs[members] = Pair(options, [_shared.enter_context(running(options, name, members))
                                         for name in ("etcd", "kvnode")])
    return _pairs[members]


def stop_filled() -> None:
    """Stops the servers of `filled`."""
    _pairs.clear()
    _shared.close()
