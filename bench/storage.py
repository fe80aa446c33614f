"""Loading, memory, restarts and snapshots of a single member."""

from __future__ import annotations

import shutil
import subprocess
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import mean

from bench.requests import PUTS
from bench.rows import Options, Row
from bench.servers import START_SECONDS, Pair, Side, alternate, filled, row, running
from kvnode.base.limits import MIB
from tests.support.etcd import find
from tests.support.node import CLI


def load(options: Options) -> Iterator[Row]:
    yield from _load_rows(filled(options), f"{options.keys:,} keys", 3, 2, 0.3)


def other_load(options: Options, part: float, value_size: int, goal: float) -> Iterator[Row]:
    """Loads `part` times the usual number of keys into new servers."""
    options = replace(options, keys=round(options.keys * part))
    with running(options, "etcd") as etcd, running(options, "kvnode") as kvnode:
        pair = Pair(options, [etcd, kvnode], value_size)
        yield from _load_rows(pair, f"{options.keys:,} values of {value_size:,} bytes", goal)


def _load_rows(
    pair: Pair, what: str, rate_goal: float, device_goal: float | None = None,
    memory_goal: float | None = None,
) -> Iterator[Row]:
    used = [side.node.memory() for side in pair.sides]
    yield row(f"Load of {what}, by Txns of 100 puts", "keys/s", pair.loads,
              lambda one: one.turn.operations["load"].key_rate, goal=rate_goal)
    if pair.loads[0][0].device_bytes:
        written = ([(one.device_bytes + side.wait_flushed()) / MIB]
                   for side, (one,) in zip(pair.sides, pair.loads, strict=True))
        yield Row("Written to the device by that load", "MiB", *written, False, device_goal)
    yield Row("Memory after that load, anonymous and shared", "MiB",
              *([(one.pss_anon + one.pss_shmem) / MIB] for one in used), False, memory_goal)
    yield Row("Memory after that load, with mapped files", "MiB",
              *([one.pss / MIB] for one in used), higher=False)


def beyond_memory(options: Options) -> Iterator[Row]:
    """Loads 30 GB at full size. It takes about twice as much disk."""
    options = replace(options, keys=3 * options.keys)
    what = f"{options.keys:,} values of 10 KB"
    with running(options, "kvnode") as side:
        ((loaded,),) = Pair(options, [side], 10_000).loads
        rates = [point.rate * 100 for point in loaded.turn.timeline]
        tenth = len(rates) // 10 + 1
        yield Row(f"Load of {what}, first tenth of the time", "keys/s", [], [mean(rates[:tenth])])
        yield Row(f"Load of {what}, last tenth of the time", "keys/s", [], [mean(rates[-tenth:])])
        yield Row("Restart after kill -9", "s", [], [_restart_seconds(side)], higher=False)


def restart(options: Options) -> Iterator[Row]:
    pair = filled(options)

    def after_writes(side: Side) -> float:
        side.sandbox.run(pair.workload(PUTS, warm_up=0, duration=options.seconds / 2))
        pair.fill_memtable(side)
        return _restart_seconds(side)

    yield Row("Restart after kill -9 with a full memtable, to the first read", "s",
              *alternate(options, pair.sides, after_writes), higher=False, goal=0.5)


def _restart_seconds(side: Side) -> float:
    side.node.kill()
    started = time.monotonic()
    side.node.start(START_SECONDS)
    with side.target.client() as client:
        client.get("any")
        return time.monotonic() - started


def snapshots(options: Options) -> Iterator[Row]:
    """Each side uses its own commands."""
    def seconds(side: Side, etcd_program: str, *words: str | Path) -> float:
        program = [find(etcd_program)] if side.name == "etcd" else CLI
        started = time.monotonic()
        subprocess.run([*program, "snapshot", *words, options.folder / side.name], check=True,
                       capture_output=True, timeout=START_SECONDS)
        return time.monotonic() - started

    def save(side: Side) -> float:
        return seconds(side, "etcdctl", "save", "--endpoints", side.target.urls[0])

    def restore(side: Side) -> float:
        shutil.rmtree(options.folder / "restored", ignore_errors=True)
        return seconds(side, "etcdutl", "restore", "--data-dir", options.folder / "restored")

    sides = filled(options).sides
    yield Row("Snapshot save", "s", *alternate(options, sides, save), higher=False)
    yield Row("Snapshot restore", "s", *alternate(options, sides, restore), higher=False)
