"""Lets targets alternate: for some rounds of one workload, or in a search for the highest load.

That search is a sweep, and a load passes if it meets the objectives. Each target has a
`PrefixSandbox`, which runs the loads under a prefix of its own.

A machine's speed drifts. So the targets alternate, in the opposite order in every other round.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from math import sqrt
from typing import Any

from msgspec.structs import replace

from kvnode.base.limits import MIB
from kvnode.loadgen.judging.objectives import Objective
from kvnode.loadgen.judging.verdicts import Verdict, has_missed, judge_step
from kvnode.loadgen.prefix_sandbox import PrefixSandbox
from kvnode.loadgen.quota import QuotaError
from kvnode.loadgen.results import INTERRUPTED, QUOTA_LIMIT, Capacity, Case, Run
from kvnode.loadgen.workload import Workload, read_workload

SWEEP_PRECISION = 1.1
SWEEP_LOAD_MAX = 10_000_000
OVERVIEW_MIB = {"put": 30, "range": 0, "txn": 30, "list": 0, "watch": 10, "lease": 0}
"""The workloads of a run without arguments, and what each may write. Their keys add 5 MiB."""
OVERVIEW_KEYS = 10_000
OVERVIEW_SECONDS = 3.0


def overview(targets: int, rounds: int, levels: Sequence[dict[str, Any]]) -> list[Workload]:
    """Returns short versions of the basic workloads. They share the time and the bytes.

    levels: the changes to the workloads' fields, for each concurrency level.
    """
    measurements = targets * rounds * len(levels)
    seconds = max(OVERVIEW_SECONDS / measurements, 0.5)
    workloads = []
    for name, mib in OVERVIEW_MIB.items():
        short = {"count": OVERVIEW_KEYS // targets, "max_written": mib * MIB // measurements}
        if name != "lease":  # the reads need the keys, and equal sets are written only once
            short["preload"] = True
        for changes in levels:
            timing = {} if "total" in changes else {"duration": seconds, "warm_up": seconds / 6}
            workloads.append(read_workload(name, **{**short, **timing, **changes}))
    return workloads


def default_rounds(targets: int) -> int:
    """Returns the number of rounds. A comparison needs several, to show its noise."""
    return 3 if targets > 1 else 1


@contextmanager
def recording(sandboxes: Sequence[PrefixSandbox], run: Run) -> Iterator[None]:
    """Enters the sandboxes for the block that measures. Completes `run`, also after an error."""
    try:
        with ExitStack() as stack:
            for sandbox in sandboxes:
                stack.enter_context(sandbox)
            run.targets = {sandbox.target.name: sandbox.about for sandbox in sandboxes}
            yield
            if any(sandbox.observer.stopped for sandbox in sandboxes):
                run.unfinished = dict.fromkeys(run.targets, INTERRUPTED)
    except BaseException as error:
        run.unfinished = dict.fromkeys(run.targets, str(error) or type(error).__name__)
        raise
    finally:
        for case in run.cases:
            case.workload = sandboxes[0].with_actual_key_sizes(case.workload)
        run.leftovers = [sandbox.leftover for sandbox in sandboxes if sandbox.leftover]


def run_rounds(sandboxes: Sequence[PrefixSandbox], case: Case, rounds: int) -> None:
    """Adds `rounds` measurements of each target to a `Case`. Errors: as for `PrefixSandbox.run`."""
    workload = case.workload
    for sandbox in sandboxes:
        if not sandbox.observer.stopped:
            sandbox.prepare(workload)
    for number in range(rounds):
        for sandbox in reversed(sandboxes) if number % 2 else sandboxes:
            if not sandbox.observer.stopped:
                measurement = sandbox.run(replace(workload, seed=workload.seed + number))
                case.measurements.setdefault(sandbox.target.name, []).append(measurement)
                if all(operation.kind != "compact" for operation in workload.operations.values()):
                    sandbox.free_history()


@dataclass
class CapacitySearch:
    """Doubles a load until it fails, and then bisects. `load` is the next to try, or 0."""

    load: int
    most: int
    passed: int = 0
    failed: int = 0

    def record(self, passed: bool) -> None:
        """Takes the outcome of `load`, and chooses the next."""
        if passed:
            self.passed = self.load
        else:
            self.failed = self.load
        if not self.failed:
            self.load = min(self.load * 2, self.most)
        elif not self.passed:
            self.load = max(self.load // 4, 1)
        elif self.failed > self.passed * SWEEP_PRECISION:
            self.load = round(sqrt(self.passed * self.failed))
        if self.load in (self.passed, self.failed):
            self.load = 0


def sweep(
    sandboxes: Sequence[PrefixSandbox],
    workload_at: Callable[[int], Workload],
    objectives: Sequence[Objective],
    run: Run,
    first: int,
    most: int = SWEEP_LOAD_MAX,
    rounds: int = 1,
) -> None:
    """Finds each target's highest load that meets the objectives, and adds all steps to `run`.

    A load is a number of nodes if the workload has nodes, and otherwise a rate. A step with too few
    samples is no result, and only a higher load can bring more. So the search goes on above it.

    objectives: absolute ones.
    """
    unit = "nodes" if workload_at(first).nodes else "requests/s"
    searches = {sandbox: CapacitySearch(min(first, most), most) for sandbox in sandboxes}
    while pending := [(sandbox, search) for sandbox, search in searches.items() if search.load]:
        for sandbox, search in pending:
            case = next((case for case in run.cases if case.load == search.load), None)
            if case is None:
                case = Case(workload_at(search.load), load=search.load)
                run.cases = sorted([*run.cases, case], key=lambda case: case.load)
            verdict, outcome = _try_load(sandbox, case, objectives, rounds)
            if sandbox.observer.stopped:
                return
            sandbox.observer.on_step(sandbox.target.name, case, outcome)
            search.record(passed=verdict != Verdict.FAILED)
            capacity = run.capacities.setdefault(
                sandbox.target.name, Capacity(load=0, unit=unit, limit="No higher load was tried.")
            )
            if verdict == Verdict.PASSED:
                capacity.load = case.load
            elif verdict == Verdict.FAILED:
                capacity.limit = f"At {case.load:,}, {outcome}."
            else:
                capacity.inconclusive = f"At {case.load:,}, {outcome}."
            name = sandbox.target.name
            steps = [step for step in run.cases if name in step.measurements]
            if search.failed and all(has_missed(objectives, step, name) for step in steps):
                capacity.inconclusive = ""  # nothing suggests that a longer step would pass


def _try_load(
    sandbox: PrefixSandbox, case: Case, objectives: Sequence[Objective], rounds: int
) -> tuple[Verdict, str]:
    """Returns whether the target sustains this load, and the same as a part of a sentence."""
    no_room = Verdict.FAILED, f"{QUOTA_LIMIT}, so it may carry more"
    try:
        run_rounds([sandbox], case, rounds)
    except QuotaError:
        return no_room
    if sandbox.observer.stopped:
        return Verdict.INCONCLUSIVE, "it was interrupted"
    measurements = case.measurements[sandbox.target.name]
    if any(measurement.reached_quota for measurement in measurements):
        return no_room
    verdict, which = judge_step(objectives, case, sandbox.target.name)
    if verdict == Verdict.PASSED:
        return verdict, "it met the objectives"
    if verdict == Verdict.INCONCLUSIVE:
        return verdict, f"it was inconclusive for {which}"
    limits = dict.fromkeys(limit for measurement in measurements for limit in measurement.limits)
    doubt = f", but {' and '.join(limits)}" if limits else ""
    return verdict, f"it missed {which}{doubt}"
