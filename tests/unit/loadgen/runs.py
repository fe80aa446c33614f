"""Makes measurements and runs without a store."""

from collections.abc import Sequence

import numpy as np

from kvnode.loadgen.api import LoadTest
from kvnode.loadgen.recorder import Recorder
from kvnode.loadgen.results import Case, Measurement, Run
from kvnode.loadgen.sending.tally import SAMPLE
from kvnode.loadgen.workload import Workload, read_workload

PUT = read_workload("put")


def samples(micros: Sequence[int]) -> np.ndarray:
    rows = np.zeros(len(micros), SAMPLE)
    rows["latency_ns"], rows["keys"] = np.array(micros) * 1000, 1
    return rows


def measurement(micros: Sequence[int], failed: int = 0, kind: str = "no leader") -> Measurement:
    """Returns a second of puts with these latencies."""
    recorder = Recorder(PUT)
    recorder.add(samples(micros), {(0, kind): failed})
    return Measurement(recorder.figures(1), [], [], 0, 0, 0, False, False, [])


def rounds(*micros: int, count: int = 500) -> list[Measurement]:
    """Returns a round for each latency, which all its requests have."""
    return [measurement([latency] * count) for latency in micros]


def load_test(slo: str = "", workload: Workload = PUT, **targets: list[Measurement]) -> LoadTest:
    return LoadTest(
        Run(targets=dict.fromkeys(targets, ""), cases=[Case(workload, targets)], objectives=slo)
    )
