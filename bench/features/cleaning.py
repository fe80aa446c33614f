"""Checks at full size that background work keeps up with the writes that cause it.

`make bench-cleaning` runs it against real nodes, and docs/design/cleaning.md explains the rule.
Each case prints its figures, and fails if one of them is outside its bound.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from math import ceil, inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from bench.harness.rows import Options
from bench.harness.servers import START_SECONDS, Side, running, urls_of
from kvnode import AsyncClient, Client, put
from kvnode.base.limits import MIB, SEGMENT_BYTES_DEFAULT
from kvnode.client.messages import txn_request
from kvnode.loadgen.results import Figures
from kvnode.loadgen.workload import build_workload
from tests.support.servers.node import Node

KEYS = {"hot": {"count": 10_000, "value_size": 100, "preload": True}}
TXNS = {"kind": "batch", "txn_ops": 100}
IN_FLIGHT = 200
LEASES = 100_000
RESTART_BYTES = 40 * MIB
RESTARTS = 8


class Figure(NamedTuple):
    """A result, and the most that it may be."""

    name: str
    value: float
    most: float = inf


class Sizes(NamedTuple):
    """What a node takes, in MiB."""

    in_use: float
    file: float
    log: float
    memory: float


def _log_mib(node: Node) -> float:
    """Spare segments are left out, because their number is fixed."""
    return len(list(node.data_dir.glob("member/wal/*.wal"))) * SEGMENT_BYTES_DEFAULT / MIB


def _load(side: Side, operation: dict[str, Any], **fields: Any) -> tuple[Figures, float]:
    """Runs a load. Returns its figures, and the longest time in ms without a success."""
    measurement = side.sandbox.run(
        build_workload(
            {
                "keys": KEYS,
                "operations": {"load": operation},
                "clients": IN_FLIGHT,
                "warm_up": 0,
                **fields,
            }
        )
    )
    return measurement.operations["load"], measurement.longest_gap * 1000


def _overwrite(
    side: Side, seconds: float, each_second: Callable[[], object] = lambda: None
) -> tuple[list[Figure], list[Sizes]]:
    """Overwrites the keys at full speed. Takes the sizes and compacts once a second."""
    samples = []
    with ThreadPoolExecutor(1) as pool, side.target.client() as client:
        load = pool.submit(_load, side, TXNS, duration=seconds)
        while time.sleep(1) or not load.done():
            status, memory = client.status(), side.node.memory()
            samples.append(
                Sizes(
                    status.db_size_in_use / MIB,
                    status.db_size / MIB,
                    _log_mib(side.node),
                    (memory.pss_anon + memory.pss_shmem) / MIB,
                )
            )
            client.compact(client.put("mark", "").header.revision)
            each_second()
    figures, gap_ms = load.result()
    return [
        Figure("puts per second", figures.key_rate),
        Figure("errors", figures.failed, 0),
        Figure("p99 of a Txn, ms", figures.latency(99) * 1000),
        Figure("longest pause, ms", gap_ms, 1000),
    ], samples


def freeing(options: Options) -> Iterator[Figure]:
    """The node has a large quota, because the load generator would slow down near a small one."""
    with running(options, "kvnode") as side:
        figures, samples = _overwrite(side, options.seconds or 600)
    yield from figures
    half = len(samples) // 2
    for name, values in zip(Sizes._fields, zip(*samples, strict=True), strict=True):
        what = f"{name.replace('_', ' ')}, peak MiB"
        yield Figure(f"{what}, first half", max(values[:half]))
        yield Figure(f"{what}, second half", max(values[half:]), 2 * max(values[:half]))
    yield Figure("in use, peak MiB", max(sample.in_use for sample in samples), 256)


def defrag(options: Options) -> Iterator[Figure]:
    """Defragments again and again beside the same load, with 100 MB of other keys."""

    def timed() -> float:
        started = time.monotonic()
        client.defragment(timeout=START_SECONDS)
        return time.monotonic() - started

    def start_next() -> None:
        if not runs or runs[-1].done():
            runs.append(pool.submit(timed))

    runs, seconds = [], options.seconds or 45
    with (
        running(options, "kvnode") as side,
        Client(side.node.endpoint) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        for part in range(100):
            client.put_batch([(f"cold/{part}/{n}", bytes(1000)) for n in range(1000)])
        figures, samples = _overwrite(side, seconds, start_next)
    yield from figures
    yield Figure("defragmentations", len(runs))
    yield Figure("the longest of them, s", max(run.result() for run in runs), 20)
    yield Figure("log, peak MiB", max(sample.log for sample in samples), 512)
    yield Figure("in use, peak MiB", max(sample.in_use for sample in samples))


async def _grant(node: Node, ids: range, due_at: float) -> None:
    """Grants leases with one key each, which end in the second before `due_at`."""
    async with AsyncClient(node.endpoint, timeout=START_SECONDS) as client:
        for at in range(0, len(ids), 1000):
            ttl, some = int(due_at - time.monotonic()), ids[at : at + 1000]
            await asyncio.gather(*(client.grant(ttl, lease) for lease in some))
            await client.txn_batch(
                txn_request(success=[put(f"leased/{ids.start}/{lease}", "", lease=lease)])
                for lease in some
            )


def leases(options: Options) -> Iterator[Figure]:
    """Three members end the leases beside 1,000 puts per second. A lease has one key."""
    with running(options, "kvnode", 3) as side, ThreadPoolExecutor(1) as pool:
        leader = side.cluster.leader()
        _load(side, TXNS, total=1)
        started = time.monotonic()
        asyncio.run(_grant(leader, range(-LEASES // 10, 0), started + 3600))  # to learn the speed
        due_at = time.monotonic() + 3 + 15 * (time.monotonic() - started)
        asyncio.run(_grant(leader, range(1, LEASES + 1), due_at))
        time.sleep(due_at - 1 - time.monotonic())
        load = pool.submit(_load, side, {"kind": "put"}, rate=1000, duration=options.seconds or 5)
        with side.target.client() as client:
            while client.range("leased/1/", prefix=True, count_only=True).count:
                time.sleep(0.1)
        yield Figure(f"until {LEASES:,} due leases are gone, s", time.monotonic() - due_at + 1, 10)
        figures, _ = load.result()
    yield Figure("errors", figures.failed, 0)
    yield Figure("p99 of a put, ms", figures.latency(99) * 1000, 100)


def restarts(options: Options) -> Iterator[Figure]:
    """A follower restarts after every 40 MiB of writes."""
    keys = {"large": {"count": 1000, "value_size": 4096}}
    with running(options, "kvnode", 3) as side:
        restarted, other = side.cluster.followers()
        side.target.urls = urls_of([side.cluster.leader()])
        for count in range(1, RESTARTS + 1):
            _load(side, TXNS, keys=keys, clients=4, total=ceil(RESTART_BYTES / 4096 / 100))
            side.cluster.settle()
            most = _log_mib(other) + SEGMENT_BYTES_DEFAULT / MIB
            yield Figure(f"log before restart {count}, MiB", _log_mib(restarted), most)
            restarted.stop()
            restarted.start(START_SECONDS)


CASES = {case.__name__: case for case in (freeing, defrag, leases, restarts)}


def print_figures(rows: Iterable[tuple[str, Figure]]) -> int:
    """Prints the figures of each case in Markdown. Returns 1 if one is outside its bound."""
    missed = False
    print("| case | figure | value | at most | |\n|---|---|---|---|---|")
    for case, (name, value, most) in rows:
        missed |= value > most
        bound = "" if most == inf else f"{most:,.0f}"
        verdict = "**missed**" if value > most else ""
        print(f"| {case} | {name} | {value:,.1f} | {bound} | {verdict} |", flush=True)
    return int(missed)


def main(argv: Sequence[str] | None = None) -> int:
    """Prints a table in Markdown. Returns 1 if a figure is outside its bound."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", nargs="?", choices=CASES, help="default: all")
    parser.add_argument(
        "--seconds",
        type=float,
        default=0,
        help="of load (default: 600 for freeing, 45 for defrag, 5 for leases)",
    )
    args = parser.parse_args(argv)
    with TemporaryDirectory() as folder:
        options = Options(keys=0, seconds=args.seconds, rounds=1, folder=Path(folder) / "run")
        return print_figures(
            (case, figure)
            for case in ([args.case] if args.case else CASES)
            for figure in CASES[case](options)
        )


if __name__ == "__main__":
    sys.exit(main())
