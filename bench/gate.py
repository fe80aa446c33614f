"""Measures how often a relative objective of `kvnode bench` gives the right verdict.

    python -m bench.gate                        # both rows, 40 runs each
    python -m bench.gate --rows same --runs 10

Each run compares two targets with the settings of docs/guides/run-a-load-test.md. In the row
`same`, both are one node. In the row `slower`, each reaches that node through a proxy, and the
second proxy adds half to the latency. The table also judges the same rounds by other objectives.
"""

import argparse
import multiprocessing
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from ctypes import c_double
from math import nan
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from kvnode.loadgen.api import LoadTest, compare, measure
from kvnode.loadgen.judging.verdicts import Verdict
from kvnode.loadgen.target import Target
from tests.support.servers.etcd import Etcd
from tests.support.servers.node import Node

WORKLOAD = "range"
ROUNDS = 24
SETTINGS: dict[str, Any] = {"clients": 1, "conns": 1, "duration": "0.1s", "warm_up": "0.02s"}
OBJECTIVES = ("p50<=+10%,p99<=+100%,errors<=0%", "p50<=+10%", "p99<=+10%", "rate>=90%")
"""The first is the guide's."""
ROWS = ("same", "slower")
SLOWDOWN = 1.5
HOLD_SECONDS_MAX = 0.01
"""After a longer silence the connection was idle, which is no latency."""
READ_BYTES = 1 << 16


def _carry(source: socket.socket, sink: socket.socket, part: c_double | None) -> None:
    """Passes on bytes, after holding them for a part of the time since the last hold was over.

    A single client sends a request as soon as it has a response. So that time is the whole latency,
    including the client's and the proxy's own share, and every percentile grows by the same part.
    A part of 0 sleeps too, so that both proxies pay for a sleep's overshoot.
    """
    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    due = time.monotonic()
    with suppress(OSError):
        while data := source.recv(READ_BYTES):
            if part is not None:
                now = time.monotonic()
                hold = min(part.value * (now - due), HOLD_SECONDS_MAX)
                due = now + hold
                time.sleep(hold)
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)


def _connect(near: socket.socket, port: int, part: c_double) -> None:
    with near, socket.create_connection(("127.0.0.1", port)) as far:
        requests = threading.Thread(target=_carry, args=(near, far, None))
        requests.start()
        _carry(far, near, part)
        requests.join()


def _serve(listener: socket.socket, port: int, part: c_double) -> None:
    while True:
        threading.Thread(target=_connect, args=(listener.accept()[0], port, part)).start()


@contextmanager
def proxy(port: int, part: c_double) -> Iterator[str]:
    """Yields the address of a proxy for a local port. It has its own process, and its own GIL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        process = multiprocessing.get_context("spawn").Process(
            target=_serve, args=(listener, port, part), daemon=True
        )
        process.start()
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            process.kill()
            process.join()


def measure_row(row: str, port: int, runs: int, rounds: int) -> list[LoadTest]:
    """Runs the gate, and prints the check of each run."""
    results = []
    no_part, part = (multiprocessing.RawValue(c_double, value) for value in (0, SLOWDOWN - 1))
    with ExitStack() as stack:
        old, new = (
            stack.enter_context(proxy(port, own)) if row == "slower" else f"127.0.0.1:{port}"
            for own in (no_part, part)
        )
        for number in range(1, runs + 1):
            targets = [Target("old", [f"http://{old}"]), Target("new", [f"http://{new}"])]
            result = measure(targets, WORKLOAD, slo=OBJECTIVES[0], rounds=rounds, **SETTINGS)
            print(f"{row} {number}: {result.verdict}. {result.checks[0]}", flush=True)
            results.append(result)
            # A longer hold also cools the caches, which would make the slowdown easier to find.
            # So the next run holds for a corrected part.
            part.value *= min(max(0.8, SLOWDOWN / _median_ratio([result], OBJECTIVES[0])), 1.25)
    return results


def _median_ratio(results: Sequence[LoadTest], objective: str) -> float:
    ratios = (ratio for result in results for ratio in result.ratios)
    values = [
        ratio.value for ratio in ratios if ratio.value and objective.startswith(ratio.measure)
    ]
    return median(values) if values else nan


def table_lines(row: str, results: Sequence[LoadTest]) -> Iterator[str]:
    """Yields the count of each verdict, and the median ratio, for each objective."""
    for objective in OBJECTIVES:
        counts = Counter(compare(result, slo=objective).verdict for result in results)
        ratio = _median_ratio(results, objective)
        cells = [row, f"`{objective}`", f"{ratio:.2f}"]
        yield f"| {' | '.join(cells + [str(counts[verdict]) for verdict in Verdict])} |"


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--rows", nargs="+", choices=ROWS, default=ROWS, help="default: all")
    add("--runs", type=int, default=40, help="of each row (default: 40)")
    add("--rounds", type=int, default=ROUNDS, help=f"of each run (default: {ROUNDS})")
    add("--etcd", action="store_true", help="measure etcd instead of kvnode")
    add("--save", type=Path, metavar="FOLDER", help="keep each run, for `kvnode bench compare`")
    args = parser.parse_args(argv)
    lines = [f"| row | objective | median ratio | {' | '.join(Verdict)} |", "|---" * 7 + "|"]
    with TemporaryDirectory() as folder, ExitStack() as stack:
        server = Etcd(Path(folder)) if args.etcd else Node(Path(folder))
        stack.enter_context(server)
        for row in args.rows:
            results = measure_row(row, server.port, args.runs, args.rounds)
            lines += table_lines(row, results)
            if args.save:
                args.save.mkdir(parents=True, exist_ok=True)
                for number, result in enumerate(results, 1):
                    result.save(args.save / f"{row}-{number}.json")
    print("", *lines, sep="\n")


if __name__ == "__main__":
    main()
