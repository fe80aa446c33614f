"""Reads callgrind's profiles, and compares the counts of two builds.

The format is described at https://valgrind.org/docs/manual/cl-format.html.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import PurePath

from kvnode.loadgen.results import figure

LIBRARY = "lockstep.so"
RATIO_MAX = 1.02
HEAD = "| measure | before | after | ratio |\n|---|---|---|---|"


@dataclass
class Counts:
    """What `units` units of a workload have cost all members together."""

    units: int
    by_role: Counter[str] = field(default_factory=Counter)
    by_function: Counter[str] = field(default_factory=Counter)
    """Both count instructions. Those of a function exclude the functions that it calls."""
    system_calls: int = 0
    wakeups: int = 0

    def add_process(self, role: str, profile: str, wakeups: int) -> None:
        """Adds a profile with uncompressed names, except for the work of the preloaded library."""
        self.wakeups += wakeups
        events: list[str] = []
        binary = function = ""
        lines = iter(profile.splitlines())
        for line in lines:
            if line.startswith("events:"):
                events = line.split()[1:]
            elif line.startswith("ob="):
                binary = PurePath(line[3:]).name
            elif line.startswith("fn="):
                function = f"{binary.partition('.')[0]}: {_stable_name(line[3:])}"
            elif line.startswith("calls="):
                next(lines)  # the cost of the call, which the callee has too
            elif line and line[0] in "+-*0123456789" and binary != LIBRARY:
                costs = dict(zip(events, map(int, line.split()[1:]), strict=False))
                self.by_role[role] += costs["Ir"]
                self.by_function[function] += costs["Ir"]
                self.system_calls += costs.get("sysCount", 0)


def _stable_name(symbol: str) -> str:
    """Removes parameters, the recursion depth, and Cython's numbers, which vary by build."""
    name = re.sub(r"\b['(].*", "", symbol)
    return re.sub(r"^__pyx_\w+?_6kvnode_|(?<=_)\d+", "", name) if "6kvnode" in name else name


def is_regression(before: Counts, after: Counts) -> bool:
    return after.by_role.total() > RATIO_MAX * before.by_role.total()


def table(before: Counts, after: Counts, functions: int) -> Iterator[str]:
    """Yields lines of Markdown with the counts per unit, and the functions that changed most."""

    def line(name: str, old: int, new: int) -> str:
        ratio = f"{new / old:.3f}" if old else "-"
        return f"| {name} | {figure(old / before.units)} | {figure(new / after.units)} | {ratio} |"

    def change(function: str) -> int:
        return abs(after.by_function[function] - before.by_function[function])

    yield HEAD
    yield line("**instructions**", before.by_role.total(), after.by_role.total())
    for role in sorted(before.by_role | after.by_role):
        yield line(f"instructions: {role}", before.by_role[role], after.by_role[role])
    yield line("system calls", before.system_calls, after.system_calls)
    yield line("wake-ups", before.wakeups, after.wakeups)
    changed = sorted(before.by_function | after.by_function, key=change, reverse=True)
    for function in changed[:functions]:
        yield line(f"`{function}`", before.by_function[function], after.by_function[function])
