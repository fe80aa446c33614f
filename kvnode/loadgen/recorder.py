"""Turns the send loop's samples into histograms and a timeline, in a fixed amount of memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import numpy as np

from kvnode.loadgen.results import ALL, LATENCY_US_MAX, Figures, Point, combine, new_histogram
from kvnode.loadgen.workload import WATCH, Workload

POINTS_MAX = 2000
HISTOGRAM_BITS = 8      # the precision of `new_histogram`

Errors = Mapping[tuple[int, str], int]


class _Totals:
    """The running totals of one operation."""

    def __init__(self) -> None:
        self.histogram = new_histogram()
        self.errors: Counter[str] = Counter()
        self.count = self.keys = 0
        self.last_seconds = 0.0

    def add(self, samples: np.ndarray) -> None:
        self.count += len(samples)
        self.keys += int(samples["keys"].sum())
        self.last_seconds = int(samples["at_ns"][-1]) / 1e9
        latencies = samples["latency_ns"]
        # Recording a value takes as long as sending a request. So round the values to the
        # histogram's precision, and record each distinct one once.
        micros = np.minimum(latencies[latencies >= 0] // 1000, LATENCY_US_MAX)
        shift = np.maximum(np.frexp(micros)[1] - HISTOGRAM_BITS, 0)
        values, counts = np.unique(micros >> shift << shift, return_counts=True)
        for value, count in zip(values.tolist(), counts.tolist(), strict=True):
            self.histogram.record_value(value, count)


class Recorder:
    """The figures of one turn so far. `names` lists the operations by their numbers."""

    def __init__(self, workload: Workload) -> None:
        self.names = [*workload.operations, *([WATCH] if workload.watchers else [])]
        self.timeline: list[Point] = []
        self.count = self.failed = 0
        self._totals = [_Totals() for _ in self.names]
        self._in_all = np.array(
            [name != WATCH and workload.operations[name].kind != "compact" for name in self.names])
        self._intervals = 0
        self._intervals_per_point = 1

    def add(self, samples: np.ndarray, errors: Errors) -> None:
        """Adds what `Tally.take` returned to the totals."""
        for number, totals in enumerate(self._totals):
            if len(own := samples.compress(samples["operation"] == number)):
                totals.add(own)
                self.count += len(own) if self._in_all[number] else 0
        for (number, text), count in errors.items():
            self._totals[number].errors[text] += count
            self.failed += count

    def add_point(self, seconds: float, samples: np.ndarray, errors: Errors) -> None:
        """Extends the timeline to `seconds`. The points of a long run cover several intervals."""
        latencies = samples["latency_ns"][self._in_all[samples["operation"]]]
        rank = len(latencies) * 99 // 100
        p99 = int(np.partition(latencies, rank)[rank]) / 1e9 if len(latencies) else None
        points = self.timeline
        rate = len(latencies) / (seconds - (points[-1].seconds if points else 0))
        points.append(Point(seconds, rate, p99, sum(errors.values())))
        if self._intervals % self._intervals_per_point:
            self._join(len(points) - 2)
        self._intervals += 1
        if len(points) > POINTS_MAX:
            self._intervals_per_point *= 2
            for index in range(POINTS_MAX // 2):
                self._join(index)

    def _join(self, index: int) -> None:
        """Joins a point with the next. The worse p99 stays, so that a spike remains visible."""
        start = self.timeline[index - 1].seconds if index else 0
        a, b = self.timeline[index : index + 2]
        count = a.rate * (a.seconds - start) + b.rate * (b.seconds - a.seconds)
        self.timeline[index : index + 2] = [Point(
            b.seconds, count / (b.seconds - start), max(a.p99 or 0, b.p99 or 0) or None,
            a.errors + b.errors)]

    def figures(self, seconds: float) -> dict[str, Figures]:
        """Returns the figures of each operation and of ALL, for a load that ended at `seconds`."""
        found = {
            name: Figures(max(seconds, one.last_seconds), one.keys if name == WATCH else one.count,
                          one.keys, dict(one.errors), one.histogram.encode().decode())
            for name, one in zip(self.names, self._totals, strict=True)}
        parts = [found[name] for number, name in enumerate(self.names) if self._in_all[number]]
        return found | {ALL: combine(parts, max(part.seconds for part in parts))}
