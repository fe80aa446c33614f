"""Service level objectives, such as p99<10ms, list:max<2s, errors<0.1% and rate>5000.

A relative objective, such as p99<=+10% or rate>=95%, bounds the ratio to a baseline's figure.
"""

import operator
import re
from collections.abc import Iterable
from math import isfinite
from typing import NamedTuple

from kvnode.base.errors import ConfigError
from kvnode.base.text.durations import parse_duration
from kvnode.loadgen.results import ALL
from kvnode.loadgen.workload import Workload

UNSIGNED_PERCENT_MIN = 50
"""Whoever writes rate>5% probably means "at most 5% less", and would never see a regression."""
_SIGNS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_OBJECTIVE = re.compile(r"(?:([\w-]+):)?(p100|p\d\d?(?:\.\d{1,9})?|max|errors|rate)([<>]=?)(.+)")


class Objective(NamedTuple):
    """A bound on a measure of one operation, or of ALL.

    The bound is in seconds, per second, or in percent of the requests. A relative one is a ratio.
    """

    text: str
    operation: str
    measure: str
    sign: str
    bound: float
    is_relative: bool

    def allows(self, value: float) -> bool:
        """Returns whether a value in the unit of `bound` meets the objective."""
        return bool(_SIGNS[self.sign](value, self.bound))


NO_ERRORS = Objective("errors<=0%", ALL, "errors", "<=", bound=0, is_relative=False)


def implied_objectives(objectives: Iterable[Objective], workload: Workload) -> list[Objective]:
    """Returns a bound on the errors of each operation that these objectives leave without one.

    The default is NO_ERRORS. A bound on the errors of ALL replaces it. Watches and compactions are
    not part of ALL, so each of them must meet that bound by itself.
    """
    bounds = [objective for objective in objectives if objective.measure == "errors"]
    covered = {objective.operation for objective in bounds}
    general = [objective for objective in bounds if objective.operation == ALL]
    if general:
        covered.update(workload.names_in_totals)
    return [
        objective._replace(operation=name, text=f"{name}:{objective.text.removeprefix(f'{ALL}:')}")
        for name in workload.names
        if name not in covered
        for objective in general or [NO_ERRORS]
    ]


def percentile_of(measure: str) -> float | None:
    """Returns a latency's percentile, from 0 to 100, and None for other measures."""
    if measure in ("rate", "errors"):
        return None
    return 100 if measure == "max" else float(measure[1:])


def require_objectives(text: str) -> None:
    """Refuses an empty item, so that an unset variable in a script can't switch a check off."""
    if not all(part.strip() for part in text.split(",")):
        raise ConfigError(f'"{text}" has an empty objective: write one, such as p99<10ms')


def parse_objectives(
    text: str, workloads: Iterable[Workload], compact: bool = True, has_baseline: bool = True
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
    objectives = [_parse(part) for part in dict.fromkeys(text.replace(" ", "").split(",")) if part]
    for objective in objectives:
        if objective.operation not in names:
            raise ConfigError(
                f"the objective {objective.text} must name one of the operations "
                f"{', '.join(sorted(names))}"
            )
        if objective.operation in compactions and not compact:
            raise ConfigError(f"the objective {objective.text} needs --compact")
        if objective.is_relative and not has_baseline:
            raise ConfigError(
                f"the objective {objective.text} needs a baseline: measure two targets, or "
                "compare two saved runs"
            )
    return objectives


def _parse(text: str) -> Objective:
    try:
        match = _OBJECTIVE.fullmatch(text)
        if not match:
            raise ValueError
        operation, measure, sign, bound = match.groups()
        is_relative = measure != "errors" and bound.endswith("%")
        if is_relative:
            number = _parse_ratio(text, measure, bound)
            if sign.startswith(">") != (measure == "rate"):
                raise ConfigError(
                    f"the objective {text} would pass a regression: bound a latency from above, "
                    "as in p99<=+10%, and the rate from below, as in rate>=95%"
                )
        elif measure == "errors":
            if not bound.endswith("%") or bound.startswith(("+", "-")):
                raise ValueError
            number = float(bound.removesuffix("%"))
        elif measure == "rate":
            number = float(bound.removesuffix("/s"))
        else:
            number = parse_duration(bound)
        if not isfinite(number):
            raise ValueError
        return Objective(text, operation or ALL, measure, sign, number, is_relative)
    except ValueError:
        raise ConfigError(
            f'"{text}" is not an objective: write p99<10ms, max<1s, errors<0.1% or rate>5000, '
            "p99<=+10% or rate>=95% of a baseline, or put:p99<10ms for one operation"
        ) from None


def _parse_ratio(text: str, measure: str, bound: str) -> float:
    """Reads +10% or 110% as 1.1."""
    percent = float(bound.removesuffix("%"))
    if percentile_of(measure) == 100:
        raise ConfigError(
            f"the objective {text} would compare two single requests: use a percentile, such as p99"
        )
    if bound.startswith(("+", "-")):
        percent += 100
    elif percent < UNSIGNED_PERCENT_MIN:
        raise ConfigError(
            f"the objective {text} is ambiguous: write +{bound} for more than the baseline, "
            f"or -{bound} for less"
        )
    if percent <= 0:
        raise ValueError
    return percent / 100
