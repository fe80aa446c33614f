"""Load tests from Python: what `kvnode bench` and `kvnode bench compare` do.

result = measure([old, new], "range", rounds=24, slo="p50<=+10%,p99<=+100%", duration=0.1)
assert result.verdict == "passed", result.markdown()
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from types import UnionType
from typing import Any

import msgspec

from kvnode.base.errors import ArgumentError, ConfigError
from kvnode.client.messages import wrong_type
from kvnode.loadgen.judging.objectives import parse_objectives, require_objectives
from kvnode.loadgen.judging.pairs import merge_runs
from kvnode.loadgen.judging.verdicts import Check, Ratio, Verdict, assess
from kvnode.loadgen.output import markdown
from kvnode.loadgen.output.files import write_file
from kvnode.loadgen.output.summary import result_lines
from kvnode.loadgen.prefix_sandbox import PARENT_PREFIX, PrefixSandbox
from kvnode.loadgen.results import Case, Run, read_run
from kvnode.loadgen.runner import default_rounds, recording, run_rounds
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import read_workload


class LoadTest:
    """The results of a load test, or of a comparison of several."""

    def __init__(self, run: Run) -> None:
        self.assessment = assess(run)

    @property
    def verdict(self) -> Verdict | None:
        """The worst verdict of the `checks`. It is None without objectives and faults."""
        return self.assessment.verdict

    @property
    def checks(self) -> list[Check]:
        """One for each objective, workload and target, and for each fault. The worst is first."""
        return self.assessment.checks

    @property
    def summary(self) -> list[str]:
        """The result as lines of text. A comparison starts with the operations that are better,
        worse or unclear."""
        return result_lines(self.assessment)

    @property
    def ratios(self) -> list[Ratio]:
        """The throughput and the latencies of each operation, as ratios to the baseline."""
        assessment = self.assessment
        return [
            assessment.ratio(pair, operation, measure)
            for pair in assessment.pairs
            for operation in pair.case.measurements[pair.target][0].operations
            for measure in assessment.compared_measures
        ]

    @property
    def uncovered_regressions(self) -> list[Ratio]:
        """The figures without an objective that are clearly over 10% worse than the baseline's."""
        return self.assessment.uncovered_regressions()

    def json(self) -> bytes:
        """Returns all measurements and the verdict, as `--save` writes them."""
        run = self.assessment.run
        derived = {
            "target_order": list(run.targets),
            "unknown_capacities": list(filter(run.is_capacity_unknown, run.capacities)),
            "verdict": self.verdict,
            "checks": self.checks,
            "ratios": self.ratios,
            "uncovered_regressions": self.uncovered_regressions,
            "confidence": self.assessment.confidence,
            "not_compared": [str(unpaired) for unpaired in self.assessment.unpaired],
        }
        fields = {"summary": self.summary} | msgspec.structs.asdict(run) | derived
        return msgspec.json.encode(fields)

    def markdown(self) -> str:
        """Returns a summary for a pull request's comment, as `-w markdown` prints it."""
        return markdown.render(self.assessment)

    def html(self) -> str:
        """Returns the report with charts, as `--report` writes it."""
        from kvnode.loadgen.output import report  # plotly is slow to import

        return report.render(self.assessment.run)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Writes `json` to a file, for a later `compare`. Errors: OSError; the old file stays."""
        write_file(path, self.json())


def measure(
    targets: Sequence[Target],
    workload: str,
    *,
    slo: str | None = None,
    rounds: int | None = None,
    prefix: str = PARENT_PREFIX,
    verify: bool = False,
    compact: bool = False,
    **changes: Any,
) -> LoadTest:
    """Runs a workload on each target in turn, like `kvnode bench`, and removes its keys.

    targets: the clusters, each with its own name. The first is the baseline of the others.
    workload: the name of a built-in workload, or the path of a file.
    slo: the objectives, such as "p99<=+10%,rate>=95%".
    rounds: the measurements of each target. The default is 1, or 3 for several targets.
    prefix: the run creates its own key prefix below this one.
    verify: True checks each response and event.
    compact: True allows compactions, which discard the history of the whole store.
    changes: new values for the workload's fields, such as `rate=2000` or `duration="5s"`.

    It returns when all rounds have ended. A missed objective is a verdict, and not an error.

    Errors: TypeError for a wrong type. CallerError for a wrong value or an unusable target, and
        those of `Client`.
    """
    _require_type("`targets`", targets, Sequence, "a list")
    for target in targets:
        _require_type("each of `targets`", target, Target, "a Target")
        _require_type("`urls`", target.urls, list | tuple, "a list")
    _require_type("`workload`", workload, str | os.PathLike, "a name or a path")
    _require_type("`rounds`", rounds, int | None, "an int")
    _require_type("`prefix`", prefix, str, "a str")
    _require_type("`verify`", verify, bool, "True or False")
    _require_type("`compact`", compact, bool, "True or False")
    slo = _checked_slo(slo)
    if not targets or len({target.name for target in targets}) < len(targets):
        raise ArgumentError("`targets` must have at least one target, and no name twice")
    if rounds is not None and rounds < 1:
        raise ArgumentError("`rounds` must be at least 1")
    case = Case(read_workload(workload, **changes))
    parse_objectives(slo, [case.workload], compact, has_baseline=len(targets) > 1)
    run = Run(targets={}, cases=[case], objectives=slo, verified=verify)
    sandboxes = [
        PrefixSandbox(target, parent=prefix, verify=verify, compact=compact, server_metrics=True)
        for target in targets
    ]
    with recording(sandboxes, run):
        run_rounds(sandboxes, case, rounds or default_rounds(len(targets)))
    return LoadTest(run)


def compare(*runs: LoadTest | str | os.PathLike[str], slo: str | None = None) -> LoadTest:
    """Compares load tests with the first of them, like `kvnode bench compare`.

    runs: results of `measure`, or the paths of saved ones. Of a single run, the first target is
        the baseline.
    slo: the objectives. A single run keeps its own by default.

    Errors: OSError, and TypeError for a wrong type. CallerError for a file that is no saved run,
        for a wrong objective, and for a relative one if the workloads differ or the runs have
        nothing in common.
    """
    for given in runs:
        _require_type("each of `runs`", given, LoadTest | str | os.PathLike, "a LoadTest or a path")
    slo = _checked_slo(slo)
    if not runs:
        raise ArgumentError("there are no runs to compare")
    loaded = [
        run.assessment.run if isinstance(run, LoadTest) else read_run(Path(run)) for run in runs
    ]
    labelled = dict(zip(_labels(runs), loaded, strict=True))
    run = merge_runs(labelled) if runs[1:] else loaded[0]
    run = msgspec.structs.replace(run, objectives=slo or run.objectives)
    workloads = [case.workload for case in run.cases]
    objectives = parse_objectives(run.objectives, workloads, has_baseline=len(run.targets) > 1)
    result = LoadTest(run)
    if any(objective.is_relative for objective in objectives):
        for label, part in labelled.items():
            if part.baselines and runs[1:]:
                raise ConfigError(f"{label} is itself a comparison: name one of its runs instead")
        unpaired = result.assessment.unpaired
        if not result.assessment.pairs or any(item.workloads_differ for item in unpaired):
            raise ConfigError(" ".join(["these runs get no verdict:", *map(str, unpaired)]))
    return result


def _require_type(name: str, value: object, kind: type | UnionType, expected: str) -> None:
    if not isinstance(value, kind):
        raise TypeError(f"{name} {wrong_type(expected, value)}")


def _checked_slo(slo: str | None) -> str:
    if slo is not None:
        _require_type("`slo`", slo, str, "a str with commas between the objectives")
        require_objectives(slo)
    return slo or ""


def _labels(runs: Sequence[LoadTest | str | os.PathLike[str]]) -> list[str]:
    """Names each run after its file, with as little of the path as tells them apart."""
    paths = [
        Path(f"run {number}" if isinstance(run, LoadTest) else run)
        for number, run in enumerate(runs, 1)
    ]
    stems = [path.stem for path in paths]
    labels = stems if len(set(stems)) == len(set(paths)) else [*map(str, paths)]
    counts = Counter(labels)
    return [f"{label} ({n})" if counts[label] > 1 else label for n, label in enumerate(labels, 1)]
