"""Says which measurements may be compared. Only these *pairs* get a ratio or a relative verdict.

Within one run, the first target is the *baseline* of the others. When saved runs are compared, a
target's baseline is the target of the same name in the first run. Two runs of one target each are
compared whatever the names, because a default name is only an address.

A target and its baseline are a pair in each benchmark case that has both, if their workloads are
equal.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import asdict, replace

from kvnode.loadgen.results import Case, Run

DIFFERENCES_SHOWN = 5


class Pair(NamedTuple):
    """A target and its baseline, which have run the same workload at the same load."""

    case: Case
    target: str
    baseline: str


class Unpaired(NamedTuple):
    """A case in which a target can't be compared. `reason` is a part of a sentence."""

    case: Case
    target: str
    reason: str
    workloads_differ: bool = False

    def __str__(self) -> str:
        return (
            f"{self.case.workload.name} on {self.target} was not compared, because {self.reason}."
        )


def merge_runs(runs: Mapping[str, Run]) -> Run:
    """Puts runs side by side. Their labels become part of the targets' names."""
    merged = Run(targets={}, cases=[], verified=all(run.verified for run in runs.values()))
    for name in ("version", "started", "machine"):
        setattr(merged, name, "; ".join(dict.fromkeys(getattr(run, name) for run in runs.values())))
    cases: dict[object, Case] = {}
    first_names: dict[str, str] = {}
    for label, run in runs.items():
        names = {name: f"{label}/{name}" if len(run.targets) > 1 else label for name in run.targets}
        merged.targets |= {names[name]: about for name, about in run.targets.items()}
        merged.capacities |= {names[name]: capacity for name, capacity in run.capacities.items()}
        merged.unfinished |= {names[name]: why for name, why in run.unfinished.items()}
        if not first_names:
            first_names = names
        elif len(names) == len(first_names) == 1:
            merged.baselines |= zip(names.values(), first_names.values(), strict=True)
        else:
            merged.baselines |= {own: first_names.get(name, "") for name, own in names.items()}
        seen = Counter[object]()  # a run may have the same workload twice
        for case in run.cases:
            has_levels = any(other.varies_clients(case.workload.name) for other in runs.values())
            level = case.workload.clients if has_levels and not case.load else 0
            key = case.workload.name, case.load, level
            seen[key] += 1
            empty = Case(case.workload, load=case.load, paired=False)
            first = cases.setdefault((key, seen[key]), empty)
            for name, measurements in case.measurements.items():
                first.measurements[names[name]] = measurements
                if case.workload_of(name) != first.workload:
                    first.other_workloads[names[name]] = case.workload_of(name)
    merged.cases = list(cases.values())
    merged.cases = [case for series in merged.series() for case in series]
    return merged


def baselines_of(run: Run) -> dict[str, str]:
    """Returns the baseline of each target that should have one. It is "" if it is missing."""
    names = list(run.targets)
    return run.baselines or {name: names[0] for name in names[1:]}


def find_pairs(run: Run) -> tuple[list[Pair], list[Unpaired]]:
    """Returns what can be compared, and what can't.

    A load or a concurrency level that only one side has reached is neither, if they share another.
    """
    pairs = []
    unpaired = []
    for series in run.series():
        for target, baseline in baselines_of(run).items():
            own = [case for case in series if target in case.measurements]
            shared = [case for case in own if baseline in case.measurements]
            if own and not shared:
                unpaired.append(Unpaired(own[0], target, _why_no_baseline(run, baseline)))
            if not own and (others := [case for case in series if baseline in case.measurements]):
                unpaired.append(Unpaired(others[0], target, f"only {baseline} has measured it"))
            for case in shared:
                if differences := _describe_differences(case, target, baseline):
                    reason = f"its workload differs from that of {baseline} in {differences}"
                    unpaired.append(Unpaired(case, target, reason, workloads_differ=True))
                else:
                    pairs.append(Pair(case, target, baseline))
    # The steps of two sweeps all differ in the same way.
    return pairs, list({str(item): item for item in unpaired}.values())


def _why_no_baseline(run: Run, baseline: str) -> str:
    if not baseline:
        names = [name for name in run.targets if name not in run.baselines]
        return f"the first run has no target of this name, but only {', '.join(names)}"
    titles = [run.title(case) for case in run.cases if baseline in case.measurements]
    return f"{baseline} has measured {'only ' + '; '.join(titles) if titles else 'nothing'}"


def _describe_differences(case: Case, target: str, baseline: str) -> str:
    own, other = (_settings(case, name) for name in (target, baseline))
    texts = [
        f"{name} ({own.get(name, 'none')} instead of {other.get(name, 'none')})"
        for name in own | other
        if own.get(name) != other.get(name)
    ]
    more = " and more" if len(texts) > DIFFERENCES_SHOWN else ""
    return ", ".join(texts[:DIFFERENCES_SHOWN]) + more


def _settings(case: Case, target: str) -> dict[str, Any]:
    """Returns the fields of the workload as it was sent, by paths such as keys.pods.count."""
    workload = case.workload_of(target)
    # Without --compact, compactions are left out.
    measured = case.measurements[target][0].operations
    sent = {name: kind for name, kind in workload.operations.items() if name in measured}
    # The seed only draws other requests of the same kind, as each round does.
    return dict(_flatten("", replace(workload, operations=sent, seed=0)))


def _flatten(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Struct):
        value = asdict(value)
    elif isinstance(value, list) and all(isinstance(item, Struct) for item in value):
        value = dict(enumerate(value, 1))
    if isinstance(value, dict):
        for name, item in value.items():
            yield from _flatten(f"{path}.{name}" if path else name, item)
    else:
        yield path, int(value) if isinstance(value, float) and value.is_integer() else value
