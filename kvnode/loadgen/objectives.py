"""Service level objectives, such as p99<10ms, list:max<2s, errors<0.1% and rate>5000."""

from __future__ import annotations

import operator
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvnode.base.errors import ConfigError
from kvnode.base.text.durations import parse_duration
from kvnode.loadgen.results import ALL, Figures, Measurement, over_rounds
from kvnode.loadgen.workload import Workload

_SIGNS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_OBJECTIVE = re.compile(r"(?:([\w-]+):)?(p100|p\d\d?(?:\.\d+)?|max|errors|rate)([<>]=?)(.+)")


class Objective(NamedTuple):
    """A bound on a measure of one operation, or of ALL."""

    text: str
    operation: str
    measure: str
    sign: str
    bound: float

    @property
    def percentile(self) -> float | None:
        """The percentile of the latency that it bounds, from 0 to 100. None for other measures."""
        if self.measure in ("rate", "errors"):
            return None
        return 100 if self.measure == "max" else float(self.measure[1:])

    def value(self, figures: Figures) -> tuple[float, str]:
        """Returns the measured value in the unit of `bound`, and as text."""
        if self.measure == "rate":
            return figures.rate, f"{figures.rate:,.0f}/s"
        if self.percentile is None:
            percent = 100 * figures.failed / (figures.count + figures.failed or 1)
            return percent, f"{percent:.3g}%"
        seconds = figures.latency(self.percentile)
        text = f"{seconds * 1000:,.2f} ms" if figures.count else "no success"
        return seconds, text


def parse_objectives(
    text: str, workloads: Iterable[Workload], compact: bool = True
) -> list[Objective]:
    """Parses comma-separated objectives for these workloads. Errors: ConfigError.

    compact: whether their compactions will run.
    """
    names = {ALL}
    compactions = set()
    for workload in workloads:
        names.update(workload.names)
        compactions |= {
            name for name, operation in workload.operations.items() if operation.kind == "compact"
        }
    objectives = [_parse(part) for part in text.replace(" ", "").split(",") if part]
    for objective in objectives:
        if objective.operation not in names:
            raise ConfigError(
                f"the objective {objective.text} must name one of the operations "
                f"{', '.join(sorted(names))}"
            )
        if objective.operation in compactions and not compact:
            raise ConfigError(f"the objective {objective.text} needs --compact")
    return objectives


def _parse(text: str) -> Objective:
    try:
        match = _OBJECTIVE.fullmatch(text)
        if not match:
            raise ValueError
        operation, measure, sign, bound = match.groups()
        if measure == "errors":
            if not bound.endswith("%"):
                raise ValueError
            number = float(bound.removesuffix("%"))
        elif measure == "rate":
            number = float(bound.removesuffix("/s"))
        else:
            number = parse_duration(bound)
        return Objective(text, operation or ALL, measure, sign, number)
    except ValueError:
        raise ConfigError(
            f'"{text}" is not an objective: write p99<10ms, max<1s, errors<0.1% or '
            "rate>5000, or put:p99<10ms for one operation"
        ) from None


def misses(objectives: Sequence[Objective], measurements: Sequence[Measurement]) -> list[str]:
    """Describes each objective that a target's measurements missed.

    A failed request has no latency. So no request may fail, unless an objective allows errors.
    """
    names = measurements[0].operations
    missed = []
    for objective in objectives:
        if objective.operation in names:
            value, text = objective.value(over_rounds(measurements, objective.operation))
            if not _SIGNS[objective.sign](value, objective.bound):
                missed.append(f"{objective.text} ({text})")
    may_fail = {objective.operation for objective in objectives if objective.measure == "errors"}
    if objectives and ALL not in may_fail:
        failed = sum(
            measurement.operations[name].failed
            for measurement in measurements
            for name in names.keys() - may_fail - {ALL}
        )
        if failed:
            missed.append(f"no errors ({failed:,})")
    return missed
