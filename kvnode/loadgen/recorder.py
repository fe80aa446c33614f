"""Turns the send loop's samples into histograms and a time series, in a fixed amount of memory.

A *sample* is a row of a numpy array: when a request ended, its latency, its operation and its
number of keys. If its field `unanswered` is n > 0, it stands for n requests that timed out or were
never sent. Those count in the latencies with the time that they waited. Otherwise a store that
stalls would look fast. The totals called ALL leave out watches and compactions.
"""

from collections import Counter
from collections.abc import Mapping
from itertools import compress

import numpy as np

from kvnode.loadgen.results import ALL, LATENCY_US_MAX, Figures, Point, combine, new_histogram
from kvnode.loadgen.sending.tally import SAMPLE
from kvnode.loadgen.workload import WATCH, Workload

POINTS_MAX = 2000
HISTOGRAM_BITS = 8  # the precision of `new_histogram`
DRAIN_MEDIANS = 2
"""The measured time includes responses up to this many median latencies after the load ends."""

Errors = Mapping[tuple[int, str], int]


def _latencies(samples: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the distinct latencies in microseconds, in rising order, and their counts.

    Recording a value takes as long as sending a request. So they are rounded to the histogram's
    precision, which leaves few.
    """
    latencies = samples["latency_ns"]
    unanswered = samples["unanswered"]
    micros = np.minimum(latencies // 1000, LATENCY_US_MAX)
    shift = np.maximum(np.frexp(micros)[1] - HISTOGRAM_BITS, 0)
    # Keep the highest HISTOGRAM_BITS bits, so 1,003 becomes 1,000.
    micros = micros >> shift << shift
    values, counts = np.unique(micros[latencies >= 0], return_counts=True)
    # A sample that stands for several requests has been counted only once so far.
    several = np.flatnonzero(unanswered > 1)
    np.add.at(counts, np.searchsorted(values, micros[several]), unanswered[several] - 1)
    return values, counts


def _worse(latency: float | None, other: float | None) -> float | None:
    """Returns the higher latency, or None if neither was measured."""
    return max(latency or 0, other or 0) or None


class _Totals:
    """The running totals of one operation."""

    def __init__(self, counts_keys: bool) -> None:
        self.histogram = new_histogram()
        self.errors: Counter[str] = Counter()
        self.count = self.keys = 0
        self._counts_keys = counts_keys

    def add(self, samples: np.ndarray) -> None:
        count, keys = self._successes(samples)
        self.count += count
        self.keys += keys
        values, counts = _latencies(samples)
        for value, count in zip(values.tolist(), counts.tolist(), strict=True):
            self.histogram.record_value(value, count)

    def figures(self, seconds: float, late: np.ndarray) -> Figures:
        late_count, late_keys = self._successes(late)
        return Figures(
            seconds,
            self.count,
            self.keys,
            rate=(self.count - late_count) / seconds,
            key_rate=(self.keys - late_keys) / seconds,
            errors=dict(self.errors),
            histogram=self.histogram.encode().decode(),
        )

    def _successes(self, samples: np.ndarray) -> tuple[int, int]:
        keys = samples["keys"][samples["unanswered"] == 0]
        key_count = int(keys.sum())
        count = key_count if self._counts_keys else len(keys)
        return count, key_count


class Recorder:
    """The figures of one measurement so far. `names` lists the operations by their numbers."""

    def __init__(self, workload: Workload) -> None:
        self.names = workload.names
        self.series: list[Point] = []
        self.count = self.failed = 0
        self._totals = [_Totals(counts_keys=name == WATCH) for name in self.names]
        self._after_end = [np.empty(0, SAMPLE)]
        self._in_all = np.array([name in workload.names_in_totals for name in self.names])
        self._intervals = 0
        self._intervals_per_point = 1

    def add(self, samples: np.ndarray, errors: Errors, end_seconds: float = np.inf) -> None:
        """Adds what `Tally.take` returned to the totals. The load ends at `end_seconds`."""
        for number, totals in enumerate(self._totals):
            own = samples.compress(samples["operation"] == number)
            if len(own):
                totals.add(own)
        self.count = sum(totals.count for totals in compress(self._totals, self._in_all))
        if len(samples) and samples["at_ns"][-1] > end_seconds * 1e9:
            self._after_end.append(samples[samples["at_ns"] > end_seconds * 1e9])
        for (number, text), count in errors.items():
            self._totals[number].errors[text] += count
            self.failed += count

    def add_point(self, seconds: float, samples: np.ndarray, errors: Errors) -> None:
        """Extends the series to `seconds`. The points of a long run cover several intervals."""
        count, p99 = self._count_and_p99(samples)
        points = self.series
        rate = count / (seconds - (points[-1].seconds if points else 0))
        points.append(Point(seconds, rate, p99, sum(errors.values())))
        if self._intervals % self._intervals_per_point:
            self._join(len(points) - 2)
        self._intervals += 1
        if len(points) > POINTS_MAX:
            self._intervals_per_point *= 2
            for index in range(POINTS_MAX // 2):
                self._join(index)

    def add_to_last_point(self, samples: np.ndarray, errors: Errors) -> None:
        """Adds what follows the load's end. As a point, it would look like a drop in throughput."""
        last = self.series[-1]
        _, p99 = self._count_and_p99(samples)
        self.series[-1] = last._replace(
            p99=_worse(last.p99, p99), errors=last.errors + sum(errors.values())
        )

    def _count_and_p99(self, samples: np.ndarray) -> tuple[int, float | None]:
        samples = samples.compress(self._in_all[samples["operation"]])
        if not len(samples):
            return 0, None
        values, counts = _latencies(samples)
        p99 = values[np.searchsorted(counts.cumsum(), counts.sum() * 99 // 100, "right")]
        return int(np.count_nonzero(samples["unanswered"] == 0)), int(p99) / 1e6

    def _join(self, index: int) -> None:
        """Joins a point with the next. The worse p99 stays, so that a spike remains visible."""
        start = self.series[index - 1].seconds if index else 0
        first, second = self.series[index : index + 2]
        count = first.rate * (first.seconds - start)
        count += second.rate * (second.seconds - first.seconds)
        self.series[index : index + 2] = [
            Point(
                second.seconds,
                rate=count / (second.seconds - start),
                p99=_worse(first.p99, second.p99),
                errors=first.errors + second.errors,
            )
        ]

    def figures(self, end_seconds: float) -> dict[str, Figures]:
        """Returns the figures of each operation and of ALL.

        A slow last response counts in the latencies, but does not stretch the measured time.
        """
        histogram = new_histogram()
        for totals in compress(self._totals, self._in_all):
            if totals.histogram.get_total_count():
                histogram.add(totals.histogram)
        drained = end_seconds + DRAIN_MEDIANS * histogram.get_value_at_percentile(50) / 1e6
        last = np.concatenate(self._after_end)
        last = last[last["unanswered"] == 0]
        is_late = last["at_ns"] / 1e9 > drained
        seconds = max(end_seconds, int(last["at_ns"][~is_late].max(initial=0)) / 1e9)
        figures_by_name = {
            name: totals.figures(seconds, last[is_late & (last["operation"] == number)])
            for number, (name, totals) in enumerate(zip(self.names, self._totals, strict=True))
        }
        return figures_by_name | {
            ALL: combine(list(compress(figures_by_name.values(), self._in_all)), seconds)
        }
