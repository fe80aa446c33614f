"""Turns the costs of the wide comparison into rows, and prints them."""

from collections.abc import Iterable, Sequence
from statistics import median
from typing import NamedTuple

from msgspec.structs import replace

from bench.harness.rows import Row
from bench.wide.comparison import Comparison, Cost
from kvnode.loadgen.results import figure

GROUPS = "wide", "wide_secure"
TITLES = dict(
    zip(
        GROUPS,
        ("Every interface: one member", "Every interface: three secure members"),
        strict=True,
    )
)
CPU = ": CPU time"
HEAD = (
    f"{'':58}{'time, µs':^28}{'CPU time, µs':^28}\n{'':58}"
    + 2 * f"{'peer':>10}{'kvnode':>11}{'ratio':>7}"
)


class Result(NamedTuple):
    """Both rows have the microseconds of one operation, in each round."""

    time: Row
    cpu: Row
    goal: float | None

    @property
    def cpu_ratio(self) -> float:
        """0 without a peer."""
        return self.cpu.ratio if self.cpu.baseline else 0

    @property
    def misses_goal(self) -> bool:
        return self.goal is not None and self.cpu_ratio > self.goal

    def saved_as(self, group: str, conditions: str) -> list[Row]:
        return [replace(row, group=group, conditions=conditions) for row in (self.time, self.cpu)]

    def line(self) -> str:
        """Returns the result as a line below HEAD."""
        text = f"{self.time.name:58}"
        for row in (self.time, self.cpu):
            peer, ratio = (
                (figure(median(row.baseline)), f"{row.ratio:.2f}") if row.baseline else "--"
            )
            text += f"{peer:>10}{figure(median(row.kvnode)):>11}{ratio:>7}"
        return text + (f"  above {self.goal:g}" if self.misses_goal else "")


def result_of(comparison: Comparison, peer: Sequence[Cost], kvnode: Sequence[Cost]) -> Result:
    def row(name: str, field: str) -> Row:
        def microseconds(side: Sequence[Cost]) -> list[float]:
            return [round(getattr(cost, field) * 1e6, 1) for cost in side]

        return Row(name, "µs", microseconds(peer), microseconds(kvnode), higher=False)

    name = comparison.name
    return Result(row(name, "seconds"), row(name + CPU, "cpu_seconds"), comparison.goal)


def report(results: Iterable[Result]) -> str:
    """Returns all results. Those with a goal come first, and the worst ratio of CPU times first."""
    ranked = sorted(results, key=lambda result: (result.goal is None, -result.cpu_ratio))
    return "\n".join([HEAD, *(result.line() for result in ranked)])
