"""Measures how soon `kvnode render --follow` writes a change, and what it costs while idle.

    python -m bench.following

The time runs from before the put is sent until the file has the value, so it includes the commit.
The template reads one key, and there is no check. It fails if a figure is outside its bound.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from math import inf
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from kvnode import Client
from tests.support.commands import in_background
from tests.support.node import Node

PAUSE_SECONDS = 0.05
WAIT_SECONDS_MAX = 30


def _cpu_ms(pid: int) -> float:
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(path.read_text().split()[0]) for path in threads) / 1e6


def _measure(
    folder: Path, keys: int, changes: int, idle_seconds: float
) -> Iterator[tuple[str, float, float]]:
    """Yields the name, the value and the bound of each figure."""
    template, file = folder / "template", folder / "file"
    template.write_text('{{ key("0") }}')
    command = f"render {template} {file} --prefix /app/ --follow"
    with Node(folder / "data") as node, Client(node.endpoint, timeout=60) as client:
        client.publish({f"/app/{number}": "x" * 100 for number in range(keys)})
        with in_background(f"http://{node.address}", command) as render:
            times = []
            for value in map(str, range(changes)):
                time.sleep(PAUSE_SECONDS)
                started = time.monotonic()
                client.put("/app/0", value)
                while file.read_text() != value:
                    assert time.monotonic() < started + WAIT_SECONDS_MAX, render.tail
                    time.sleep(0.001)
                times.append(1000 * (time.monotonic() - started))
            yield "from put to file, median ms", median(times), 100
            yield "from put to file, longest ms", max(times), 100
            time.sleep(1)
            before = _cpu_ms(render.pid)
            time.sleep(idle_seconds)
            used = (_cpu_ms(render.pid) - before) / idle_seconds
            yield "idle, ms of CPU per second", used, 1
            yield "resident MiB", render.memory().rss / 2**20, inf


def main(argv: Sequence[str] | None = None) -> int:
    """Prints a table in Markdown. Returns 1 if a figure is outside its bound."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--changes", type=int, default=200)
    parser.add_argument("--idle-seconds", type=float, default=20)
    args = parser.parse_args(argv)
    missed = False
    print("| keys | figure | value | at most | |\n|---|---|---|---|---|")
    for keys in (10, 10_000):
        with TemporaryDirectory() as folder:
            for name, value, most in _measure(Path(folder), keys, args.changes, args.idle_seconds):
                missed |= value > most
                bound, verdict = "" if most == inf else most, "**missed**" * (value > most)
                print(f"| {keys:,} | {name} | {value:,.2f} | {bound} | {verdict} |", flush=True)
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
