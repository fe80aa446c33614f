"""A single member with much data: loading, garbage collection, restarts and snapshots."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

from bench.harness.rows import Options, Row
from bench.harness.servers import (
    PUTS,
    SIDES,
    START_SECONDS,
    TIMEOUT_SECONDS,
    Metered,
    Pair,
    Side,
    alternate,
    both_running,
    device_bytes,
    filled,
    latency_row,
    rate_row,
    running,
    unstarted,
    urls_of,
)
from kvnode import Client, delete, put
from kvnode.base.limits import MIB
from kvnode.client.conditions import Operation
from tests.support.servers.etcd import find
from tests.support.servers.node import CLI
from tests.support.servers.process import Server
from tests.support.waiting import wait_until

IDLE_SECONDS = 3.0  # several flush intervals
IDLE_CPU_MS = 100.0  # an idle server takes less in that time
LARGE_VALUE_KILOBYTES = 5, 9, 30, 100, 1000
LARGE_VALUES_BYTES = 100 * MIB  # of each size
LIST_REPEATS = 3
RESTORE_FLAGS = "--data-dir", "--name", "--initial-cluster", "--initial-advertise-peer-urls"


class Loaded(NamedTuple):
    """What a load cost. The time and the bytes include the clean stop after it."""

    keys_per_second: float
    device_mib: float
    memory_mib: float


def load(options: Options, part: float, value_size: int) -> Iterator[Row]:
    """Loads `part` times the usual number of keys into a new server in each measurement."""
    options = options.scaled(part)

    def measure(name: str) -> Loaded:
        with running(options, name) as side:
            before = device_bytes(options.folder)
            ((metered,),) = Pair(options, [side], value_size).loads
            used = side.node.memory()
            side.clients.close()
            seconds = metered.measurement.operations["load"].seconds + side.node.stop()
            return Loaded(
                options.keys / seconds,
                (device_bytes(options.folder) - before) / MIB,
                (used.pss_anon + used.pss_shmem) / MIB,
            )

    rates, written, memory = zip(
        *(
            map(list, zip(*measurements, strict=True))
            for measurements in alternate(options.rounds, SIDES, measure)
        ),
        strict=True,
    )
    what = f"{options.keys:,} values of {value_size:,} bytes"
    yield Row(f"Load of {what}, by Txns of 100 puts", "keys/s", *rates)
    if all(written[0]):
        yield Row(f"Written to the device for {what}", "MiB", *written, higher=False)
    yield Row(f"Anonymous and shared memory with {what}", "MiB", *memory, higher=False)


def compacted_puts(options: Options, part: float, value_size: int) -> Iterator[Row]:
    """A measurement has three compactions. The warm-up has one more, to start GC."""
    options = options.scaled(part)
    every = options.seconds
    operations = PUTS | {"compact": {"kind": "compact", "every": every}}
    with both_running(options) as sides:
        results = Pair(options, sides, value_size).run(
            operations, warm_up=every, duration=3 * every
        )
    yield rate_row(
        f"Puts of {value_size:,} bytes on {options.keys:,} keys, 1,000 in flight, "
        f"compacted every {every:.3g} s",
        results,
        "put",
    )


def after_mass_delete(options: Options) -> Iterator[Row]:
    """Deleting every second value leaves single free pages, and a larger value needs adjacent ones.

    The CPU time includes the flush, in which LMDB searches for them.
    """
    options = replace(options.scaled(0.3), node_flags=("--flush-interval=1s", *options.node_flags))
    keys = [f"small/{number:08d}" for number in range(options.keys)]
    large_puts = options.keys // 10

    def measure(name: str) -> dict[str, float]:
        def put_cpu_us(prefix: str) -> float:
            before = _cpu_ms_when_idle(side)
            _write(client, (put(f"{prefix}/{n}", bytes(9000)) for n in range(large_puts)))
            return 1000 * (_cpu_ms_when_idle(side) - before) / large_puts

        with running(options, name) as side, side.target.client() as client:
            _write(client, (put(key, bytes(4000)) for key in keys))
            costs = {"before the delete": put_cpu_us("before")}
            _write(client, map(delete, keys[::2]))
            side.sandbox.free_history()
            costs["after the delete and a compaction"] = put_cpu_us("deleted")
            client.defragment(timeout=START_SECONDS)
            return costs | {"after a defragmentation": put_cpu_us("defragmented")}

    results = alternate(options.rounds, SIDES, measure)
    for when in results[0][0]:
        cpu_us = ([costs[when] for costs in own] for own in results)
        yield Row(f"CPU time for a put of 9 kB, {when}", "µs", *cpu_us, higher=False)


def large_values(options: Options) -> Iterator[Row]:
    """Measures values that are stored in several chunks. A put's CPU time includes its flush."""
    options = replace(options, node_flags=("--flush-interval=1s", *options.node_flags))

    def measure(name: str) -> dict[str, float]:
        costs = {}
        with running(options, name) as side, side.target.client() as client:
            for kilobytes in LARGE_VALUE_KILOBYTES:
                value = os.urandom(1000 * kilobytes)
                keys = [f"{kilobytes}/{n:08d}" for n in range(LARGE_VALUES_BYTES // len(value))]
                per_request = min(100, max(1, MIB // len(value)))
                before = side.cpu_ms()
                _write(client, (put(key, value) for key in keys), per_request)
                written = _cpu_ms_when_idle(side)
                for start in LIST_REPEATS * keys[::per_request]:
                    client.range(start, f"{kilobytes}0", limit=per_request)
                listed_ms = (side.cpu_ms() - written) / LIST_REPEATS
                costs[f"a put of {kilobytes:,} kB"] = 1000 * (written - before) / len(keys)
                costs[f"listing a value of {kilobytes:,} kB"] = 1000 * listed_ms / len(keys)
        return costs

    results = alternate(options.rounds, SIDES, measure)
    for what in results[0][0]:
        cpu_us = ([costs[what] for costs in own] for own in results)
        yield Row(f"CPU time for {what}", "µs", *cpu_us, higher=False)


def _cpu_ms_when_idle(side: Side) -> float:
    """Waits for the end of background work, such as the removal of a defragmented file."""

    def is_idle() -> bool:
        before = side.cpu_ms()
        time.sleep(IDLE_SECONDS)
        return abs(side.cpu_ms() - before) < IDLE_CPU_MS  # a thread's exit lowers the sum

    wait_until(is_idle, "an idle server", START_SECONDS)
    return side.cpu_ms()


def _write(client: Client, operations: Iterator[Operation], per_request: int = 100) -> None:
    while some := list(islice(operations, per_request)):
        client.txn(then=some)


def puts_beside_defragmentation(options: Options) -> Iterator[Row]:
    pair = filled(options)

    def measure(side: Side) -> Metered:
        workload = pair.workload(PUTS, rate=500, clients=10_000)
        with side.target.client() as client:
            return side.run_beside(client.defragment, workload, timeout=START_SECONDS)

    yield latency_row("Puts at 500/s beside a defragmentation", pair.measure_both(measure))


def restart(options: Options) -> Iterator[Row]:
    pair = filled(options)

    def after_writes(side: Side) -> float:
        pair.rewrite(side, options.keys // 10)
        return _restart_seconds(side)

    yield Row(
        "From kill -9 after a burst of writes, to the first read",
        "s",
        *pair.measure_both(after_writes),
        higher=False,
    )


def _restart_seconds(side: Side) -> float:
    side.node.kill()
    return _start_seconds(side.node)


def _start_seconds(node: Server) -> float:
    """Starts a sole member that has data, and returns the time up to its first read."""
    started = time.monotonic()
    node.start(START_SECONDS)
    with Client(urls_of([node]), TIMEOUT_SECONDS) as client:
        if client.range("any").revision <= 1:
            raise RuntimeError(f"{node.name} has started without its data")
        return time.monotonic() - started


def snapshots(options: Options) -> Iterator[Row]:
    """Each side uses its own commands.

    A restore counts up to the first read: kvnode builds its index in the command, and etcd at the
    start.
    """

    def seconds(side: Side, etcd_program: str, *words: str) -> float:
        program = [find(etcd_program)] if side.name == "etcd" else side.node.argv[: len(CLI)]
        started = time.monotonic()
        subprocess.run(
            [*program, "snapshot", *words, options.folder / side.name],
            check=True,
            env=side.node.env,
            capture_output=True,
            timeout=START_SECONDS,
        )
        return time.monotonic() - started

    def save(side: Side) -> float:
        return seconds(side, "etcdctl", "save", "--endpoints", side.target.urls[0])

    def restore(side: Side) -> float:
        with unstarted(options, side.name) as cluster:
            (node,) = cluster.nodes
            flags = (f"{name}={node.flag(name)}" for name in RESTORE_FLAGS)
            command_seconds = seconds(side, "etcdutl", "restore", *flags)
            return command_seconds + _start_seconds(node)

    pair = filled(options)
    yield Row("Snapshot save", "s", *pair.measure_both(save), higher=False)
    yield Row(
        "Snapshot restore, start and first read", "s", *pair.measure_both(restore), higher=False
    )
