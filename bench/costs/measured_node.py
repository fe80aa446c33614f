"""A real node whose processes record the CPU time of their longest turn.

Each process runs a short timer. A turn keeps that timer from firing, so the CPU time between two
ticks is that of a turn, plus at most TICK_SECONDS. The node never garbage-collects compacted
records, as if a long read were open.
"""

from __future__ import annotations

import mmap
import sys
import time
from pathlib import Path
from typing import Any

from kvnode.cli.main import main
from kvnode.server.applier.gc_job import LongReadTracker
from kvnode.server.heartbeats import Heartbeats, Later
from tests.support.servers.node import Node

PROCESSES = ("gateway-0", "consensus", "applier")
TICK_SECONDS = 0.003
IDLE_SECONDS = 0.001  # of CPU in a tick
# The numbers of a process: the CPU time of its longest tick and of all busy ones, and the monotonic
# time of its last tick and of the last busy one.
LONGEST, BUSY, TICK_AT, BUSY_AT = range(4)


def map_numbers(path: Path) -> dict[str, memoryview[float]]:
    with path.open("r+b") as file:
        numbers = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")
    return {name: numbers[4 * at : 4 * at + 4] for at, name in enumerate(PROCESSES)}


class MeasuredNode(Node):
    def __init__(self, folder: Path, *flags: str) -> None:
        super().__init__(folder / "data", *flags)
        path = folder / "turns"
        path.write_bytes(bytes(mmap.PAGESIZE))
        self.numbers = map_numbers(path)
        self.argv[: self.argv.index("serve")] = [sys.executable, "-m", __name__, str(path)]

    def reset(self) -> None:
        for numbers in self.numbers.values():
            numbers[LONGEST] = 0

    def idle_seconds(self, since: float) -> float:
        """Returns for how long all processes have been idle, after this monotonic time."""
        busy_at = max(since, *(numbers[BUSY_AT] for numbers in self.numbers.values()))
        return min(numbers[TICK_AT] for numbers in self.numbers.values()) - busy_at

    def busy_seconds(self) -> float:
        return sum(numbers[BUSY] for numbers in self.numbers.values())

    def longest_turn(self) -> tuple[float, str]:
        """Returns its seconds of CPU and its process, since `reset`."""
        return max((numbers[LONGEST], name) for name, numbers in self.numbers.items())


def serve(path: Path) -> None:
    keep_beating = Heartbeats.keep_beating

    def beat_and_measure(self: Heartbeats, title: str, later: Later, *more: Any) -> None:
        numbers = map_numbers(path)[title]

        def tick(before: float) -> None:
            now = time.thread_time()
            numbers[LONGEST] = max(numbers[LONGEST], now - before)
            if now - before > IDLE_SECONDS:
                numbers[BUSY] += now - before
                numbers[BUSY_AT] = time.monotonic()
            numbers[TICK_AT] = time.monotonic()
            later(TICK_SECONDS, lambda: tick(now))

        tick(time.thread_time())
        keep_beating(self, title, later, *more)

    Heartbeats.keep_beating = beat_and_measure  # type: ignore[method-assign,assignment]
    LongReadTracker.poll = lambda self, *_: 1  # type: ignore[method-assign]
    main()


if __name__ == "__main__":
    serve(Path(sys.argv.pop(1)))
