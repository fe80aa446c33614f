"""Turns runs into a report and into rows for benchmarks.json, and those rows into a table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from bench.harness.rows import Row
from bench.planned.load import Costs
from bench.planned.operations import BESIDE_UNHEALTHY, OPERATIONS
from bench.planned.trial import PAIRS, PAIRS_WITH_REMOVAL, Run
from bench.planned.verdict import by_row

GROUP = "planned"
TITLES = {GROUP: "Planned operations: the costs of each run"}
ROW_TITLES = [
    *dict.fromkeys(step.title for steps in OPERATIONS.values() for step in steps),
    PAIRS,
    PAIRS_WITH_REMOVAL,
    *dict.fromkeys(step.title for steps in BESIDE_UNHEALTHY.values() for step in steps),
]


class Measure(NamedTuple):
    name: str
    unit: str
    of_run: Callable[[Costs], float]
    combine: Callable[[Iterable[float]], float] = sum

    def show(self, values: Sequence[float]) -> str:
        if not values:
            return "-"
        total = self.combine(values)
        return f"{total:.2f} {self.unit}" if self.unit else f"{total:,.0f}"


MEASURES = (
    Measure("failed requests", "", lambda costs: costs.failed.total()),
    Measure("lost leases", "", lambda costs: costs.lost_leases.total()),
    Measure("ended watches", "", lambda costs: costs.ended_watches.total()),
    Measure("longest wait", "s", lambda costs: costs.longest_wait_seconds, max),
)
_CONTEXT = (
    Measure("requests", "", lambda costs: costs.requests),
    Measure("sent to a learner", "", lambda costs: costs.refused_by_learner),
)


def describe(run: Run) -> str:
    """Returns a line for the run, and one for each kind of error."""
    costs = run.costs
    errors = Counter(costs.failed)
    errors.update({f"lost lease of {text}": n for text, n in costs.lost_leases.items()})
    errors.update({f"ended watch of {text}": n for text, n in costs.ended_watches.items()})
    return (
        f"{run.description}: {run.seconds:.1f} s, {costs.requests} requests, the longest "
        f"{costs.longest_wait_seconds:.2f} s ({costs.longest_request})"
    ) + "".join(f"\n{count:14} x {text}" for text, count in errors.items())


def report(runs: Sequence[Run]) -> tuple[list[str], list[list[str]]]:
    """Returns the head and the lines of one product's table."""
    measures = (*_CONTEXT, *MEASURES)
    lines = [
        [row, str(len(own)), *(each.show(_values(each, own)) for each in measures)]
        for row, own in by_row(runs).items()
    ]
    return ["operation", "runs", *(measure.name for measure in measures)], lines


def _values(measure: Measure, runs: Sequence[Run]) -> list[float]:
    return [round(measure.of_run(run.costs), 3) for run in runs]


def planned_rows(etcd: Sequence[Run], kvnode: Sequence[Run], conditions: str) -> Iterator[Row]:
    """Yields a row for each step and measure, with a value for each run."""
    of_etcd = by_row(etcd)
    for title, own in by_row(kvnode).items():
        for measure in MEASURES:
            sides = _values(measure, of_etcd.get(title, [])), _values(measure, own)
            name = f"{title}: {measure.name}"
            yield Row(name, measure.unit, *sides, higher=False, group=GROUP, conditions=conditions)


def page_table(
    rows: Mapping[tuple[str, str], Row], runs: Sequence[str]
) -> tuple[list[str], list[list[str]]]:
    """Returns the head and the lines of the published table. `runs` are the page's conditions.

    It has sums and maxima, because the medians of the other tables would hide a rare failure.
    """
    lines = []
    for title in ROW_TITLES:
        own = [rows.get((GROUP, f"{title}: {measure.name}")) for measure in MEASURES]
        if first := own[0]:
            counts = f"{len(first.baseline) or '-'} / {len(first.kvnode)}"
            cells = (
                f"{measure.show(row.baseline)} / {measure.show(row.kvnode)}"
                for measure, row in zip(MEASURES, own, strict=True)
            )
            lines.append([title, counts, *cells, str(runs.index(first.conditions) + 1)])
    return ["etcd / kvnode", "times", *(measure.name for measure in MEASURES), "run"], lines
