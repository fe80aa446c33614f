"""The tables and sentences that describe a run, for the terminal, the report and Markdown."""

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from math import inf, nan
from typing import NamedTuple

import numpy as np

from kvnode.client.reads.metrics_page import percentile
from kvnode.loadgen.judging.objectives import Objective, parse_objectives, percentile_of
from kvnode.loadgen.judging.pairs import Pair
from kvnode.loadgen.judging.verdicts import (
    Assessment,
    Ratio,
    Verdict,
    describe_ratio,
    judge_step,
    samples_needed,
)
from kvnode.loadgen.output.comparison import (
    describe_comparison,
    name_measure,
    name_operation,
    operation_names,
)
from kvnode.loadgen.results import (
    ALL,
    GENERATOR_LIMIT,
    Case,
    Figures,
    Measurement,
    Run,
    ServerFigures,
    describe_clients,
    figure,
    over_rounds,
)
from kvnode.loadgen.sending.tally import NOT_SENT
from kvnode.loadgen.workload import PROGRESS, WATCH

PERCENTILES_SHOWN = (50, 99, 99.9, 100)
PRODUCT_COLOURS = {"etcd": "#1f77b4", "kvnode": "#ff7f0e"}
GAPS_SHOWN = 3
UNSENT_PART_MAX = 0.01
CHECKS = {
    "writes": ("writes", "order and effect"),
    "reads": ("reads", "contents, and freshness unless serializable"),
    "events": ("events", "ordered, unique, reliable, atomic"),
    "notifications": ("progress notifications", "neither ahead nor behind"),
    "resumptions": ("resumed watches", "the same events again"),
    "leases": ("lease requests", "IDs and times"),
    "compactions": ("compactions", "old revisions are gone"),
}
"""For each count in `Measurement.checked`: what it counts, and what was checked."""


class TextTable(NamedTuple):
    """Cells of text. The first `labels` columns are names, and the others are figures."""

    title: str
    head: list[str]
    rows: list[list[str]]
    labels: int


class Statement(NamedTuple):
    """A result in words. It is a warning if the figures may not show what the store can do."""

    text: str
    is_warning: bool


def _objectives(run: Run) -> list[Objective]:
    return parse_objectives(run.objectives, [case.workload for case in run.cases])


def _latency_columns(run: Run) -> dict[str, float]:
    """Returns the usual percentiles and those that the objectives name, by their headings."""
    named = (percentile_of(objective.measure) for objective in _objectives(run))
    shown = sorted(value for value in (*PERCENTILES_SHOWN, *named) if value is not None)
    return {"max" if value == 100 else f"p{value:.10g}": value for value in shown}


def _operations(run: Run) -> Iterator[tuple[Case, str, str]]:
    """Yields the benchmark case, the name and the label of each operation that gets a row."""
    judged = {objective.operation for objective in _objectives(run)} - {ALL}
    for case in run.cases:
        if case.load:
            yield case, ALL, run.title(case)
            for name in operation_names(case):
                if name in judged:
                    yield case, name, f"{run.title(case)}: {name}"
            continue
        names = operation_names(case)
        for name in names:
            label = name_operation(name)
            if len(run.cases) > 1:
                label = f"{run.title(case)}: {label}" if len(names) > 1 else run.title(case)
            yield case, name, label


def tables(assessment: Assessment) -> list[TextTable]:
    """Returns the figures, the ratios, the errors, the servers' figures and varying settings."""
    run = assessment.run
    figures = []
    key_rates = []
    errors = []
    latency_columns = _latency_columns(run)
    shows_clients = not _shared_clients(run)
    for case, name, label in _operations(run):
        present = {
            target: measurements
            for target, measurements in case.measurements.items()
            if name in measurements[0].operations
        }
        for target, measurements in present.items():
            total = over_rounds(measurements, name)
            clients = _clients_cell(run, case, target, name) if shows_clients else ""
            figures.append(
                [label, target, clients, *_figure_cells(total, latency_columns.values())]
            )
            if total.keys > total.count:
                key_rates.append([label, target, figure(total.key_rate)])
            if name != ALL or case.load:
                errors += [[label, target, text, f"{n:,}"] for text, n in total.errors.items()]
    if len(run.targets) == 1:
        for row in figures + key_rates + errors:
            row[1] = ""  # the column "target", which is then left out
    all_tables = [
        TextTable(
            "Throughput per second, and latency in ms",
            ["", "target", "clients", "samples", "throughput", *latency_columns, "errors"],
            figures,
            labels=2,
        ),
        TextTable("Requests with several keys", ["", "target", "keys/s"], key_rates, labels=2),
        _ratios_table(assessment),
        TextTable("Errors", ["", "target", "kind", "count"], errors, labels=3),
        _servers_table(run),
        _settings_table(run),
    ]
    return [_without_empty_columns(table) for table in all_tables if table.rows]


def _ratios_table(assessment: Assessment) -> TextTable:
    measures = assessment.compared_measures
    rows = [
        [label, f"{pair.target} / {pair.baseline}"]
        + [_ratio_cell(assessment.ratio(pair, name, measure)) for measure in measures]
        for case, name, label in _operations(assessment.run)
        for pair in assessment.pairs
        if pair.case is case
    ]
    head = ["", "targets", *map(name_measure, measures)]
    title = f"Ratios, with {100 * assessment.confidence:.4g}% confidence intervals"
    return TextTable(title, head, rows, labels=2)


def _ratio_cell(ratio: Ratio) -> str:
    return "too few samples" if ratio.value is None else describe_ratio(ratio.value, ratio.interval)


def _clients_cell(run: Run, case: Case, target: str, name: str) -> str:
    """Returns an operation's limit on requests in flight, unless the case's title has it."""
    workload = case.workload_of(target)
    requests = [
        name for name, operation in workload.operations.items() if operation.kind != "compact"
    ]
    clients = workload.clients_of(requests if name == ALL else [name])
    return "" if clients in (0, run.level(case)) else f"{clients:,}"


def _shared_clients(run: Run) -> str:
    cells = {
        _clients_cell(run, case, target, name)
        for case, name, _ in _operations(run)
        for target in case.measurements
        if name not in (WATCH, PROGRESS)
    }
    return cells.pop() if len(cells) == 1 else ""


def _settings(case: Case, target: str) -> dict[str, str]:
    workload = case.workload_of(target)
    measurements = case.measurements[target]
    # A measurement can end early. But the wait for its last responses is not a setting.
    seconds = float(np.mean([measured.operations[ALL].seconds for measured in measurements]))
    seconds = min(seconds, workload.duration or inf)
    shapes = workload.keys.values()
    watches = sum(group.streams * group.per_stream for group in workload.watchers)
    is_rate_in_title = case.load and not workload.nodes
    return {
        "conns": f"{workload.all_conns:,}",
        "watches": f"{watches:,}" if watches else "",
        "rate": f"{figure(workload.rate)}/s" if workload.rate and not is_rate_in_title else "",
        "rounds": str(len(measurements)) if len(measurements) > 1 else "",
        "duration": f"{figure(seconds)} s",
        "keys": f"{sum(shape.count for shape in shapes):,}",
        "key size": _sizes_cell([shape.key_size for shape in shapes if shape.key_size]),
        "value size": _sizes_cell([size for shape in shapes for size in shape.value_sizes]),
    }


def _values_by_setting(run: Run) -> dict[str, set[str]]:
    values: dict[str, set[str]] = {}
    for case in run.cases:
        for target in case.measurements:
            for name, value in _settings(case, target).items():
                values.setdefault(name, set()).add(value)
    return values


def shared_settings(run: Run) -> str:
    """Lists the settings that all measurements share. `tables` has the others."""
    shared = {"clients": _shared_clients(run)} | {
        name: values.pop() for name, values in _values_by_setting(run).items() if len(values) == 1
    }
    return ", ".join(f"{name} {value}" for name, value in shared.items() if value)


def _settings_table(run: Run) -> TextTable:
    """A case whose targets have the same settings gets one row."""
    names = [name for name, values in _values_by_setting(run).items() if len(values) > 1]
    rows = []
    for case in run.cases if names else []:
        cells = {
            target: tuple(_settings(case, target)[name] for name in names)
            for target in case.measurements
        }
        if len(set(cells.values())) == 1:
            cells = {"": cells.popitem()[1]}
        rows += [[run.title(case), target, *own] for target, own in cells.items()]
    return TextTable("Settings that differ", ["", "target", *names], rows, labels=2)


def _sizes_cell(sizes: Sequence[int]) -> str:
    if not sizes:
        return ""
    return "-".join(f"{size:,}" for size in sorted({min(sizes), max(sizes)})) + " B"


def _servers_table(run: Run) -> TextTable:
    rows = []
    for case in run.cases:
        for target, measurements in case.measurements.items():
            place = [run.title(case), target if len(run.targets) > 1 else ""]
            members = {name for measurement in measurements for name in measurement.servers}
            for member in sorted(members):
                rounds = [
                    measurement.servers[member]
                    for measurement in measurements
                    if member in measurement.servers
                ]
                rows.append([*place, member, *_server_cells(rounds)])
    head = ["", "target", "member", "fsync mean", "fsync p99", "CPU", "elections"]
    return TextTable("Servers: WAL fsync latency in ms, and CPU in cores", head, rows, labels=3)


def _server_cells(rounds: Sequence[ServerFigures]) -> list[str]:
    buckets = Counter[float]()
    for figures in rounds:
        buckets.update({float(bound): count for bound, count in figures.sync_buckets.items()})
    mean = sum(figures.sync_seconds for figures in rounds) / (buckets[inf] or nan)
    p99 = percentile(buckets, 0.99) or nan
    cpu_seconds = sum(figures.cpu_seconds for figures in rounds)
    cores = cpu_seconds / sum(figures.seconds for figures in rounds)
    elections = sum(figures.elections for figures in rounds)
    return [figure(mean * 1000), figure(p99 * 1000), f"{cores:.2f}", str(elections)]


def _figure_cells(total: Figures, percentiles: Iterable[float]) -> list[str]:
    latencies = [figure(seconds * 1000) for seconds in total.latencies([*percentiles])]
    return [f"{total.samples:,}", figure(total.rate), *latencies, f"{total.failed:,}"]


def _without_empty_columns(table: TextTable) -> TextTable:
    used = [any(column) for column in zip(*table.rows, strict=True)]
    head, *rows = (list(itertools.compress(row, used)) for row in (table.head, *table.rows))
    return TextTable(table.title, head, rows, sum(used[: table.labels]))


def notes(run: Run) -> list[str]:
    """Returns what a reader must know to trust the figures."""
    places: dict[str, dict[str, None]] = {}
    for case in run.cases:
        for target, measurements in case.measurements.items():
            place = f"{run.title(case)} on {target}" if len(run.targets) > 1 else run.title(case)
            for text in _notes_of(measurements):
                places.setdefault(text, {})[place] = None
        if len(case.measurements) > 1 and not case.paired:
            text = (
                "These runs were measured at different times. A lasting change of the machine "
                "between them looks like a change of the store."
            )
            places.setdefault(text, {})[case.workload.name] = None
    return [f"{text} ({'; '.join(where)})" for text, where in places.items()] + _many_unsent(run)


def _many_unsent(run: Run) -> list[str]:
    """Names the loads that were not sent as planned. A sweep overloads its target on purpose."""
    sentences = []
    for case in run.cases:
        for target, measurements in case.measurements.items():
            total = over_rounds(measurements, ALL)
            unsent = sum(n for text, n in total.errors.items() if text.startswith(NOT_SENT))
            planned = total.count + total.failed
            if unsent > UNSENT_PART_MAX * planned and not case.load:
                sentences.append(
                    f"{unsent:,} of {planned:,} requests were never sent, so this is not "
                    f"the planned load. ({run.title(case)} on {target})"
                )
    return sentences


def _notes_of(measurements: Sequence[Measurement]) -> Iterator[str]:
    for number, measurement in enumerate(measurements, 1):
        yield from measurement.notes
        for start, length in sorted(measurement.gaps, key=lambda gap: -gap[1])[:GAPS_SHOWN]:
            yield (
                f"No request succeeded for {length:.2f} s, from {start:.1f} s into round {number}."
            )
    if skipped := sum(measurement.checked.get("skipped", 0) for measurement in measurements):
        yield (
            f"Verification left out {skipped:,} comparisons with the writes, because responses "
            "lagged too far, or the load added too many keys."
        )
    if conflicts := sum(measurement.conflicts for measurement in measurements):
        yield f"{conflicts:,} compare-and-swaps found their key changed, and were sent again."


def maybe_verdict(assessment: Assessment) -> Statement | None:
    """Returns the verdict in words. The checks give its reasons."""
    run, verdict = assessment.run, assessment.verdict
    if verdict != Verdict.PASSED:
        return Statement(f"Verdict: {verdict}.", is_warning=True) if verdict else None
    text = f"Verdict: {verdict}."
    if run.capacities:  # `conclusions` has the load, and what limited it
        is_warning = any(statement.is_warning for statement in conclusions(run))
    else:
        text += f" The objectives were met: {run.objectives}."
        text, is_warning = _with_limits(text, _measurements_of(run.cases), bool(_many_unsent(run)))
    regressions = uncovered_regressions(assessment)
    return Statement("\n".join([text, *regressions]), is_warning or bool(regressions))


def uncovered_regressions(assessment: Assessment) -> list[str]:
    """Returns a sentence for each regression that a passing verdict would otherwise hide."""
    ratios = assessment.uncovered_regressions() if assessment.verdict == Verdict.PASSED else []
    return [f"Worse, but no objective covers it: {ratio}" for ratio in ratios]


def result_lines(assessment: Assessment) -> list[str]:
    """Returns the headlines and the conclusions as plain text."""
    statements = headlines(assessment) + conclusions(assessment.run)
    return [line for statement in statements for line in statement.text.splitlines()]


def headlines(assessment: Assessment) -> list[Statement]:
    """Returns each workload's comparisons and main figures. `conclusions` has a sweep's result."""
    run = assessment.run
    statements = []
    for cases in run.series():
        pairs = [pair for case in cases for pair in assessment.pairs if pair.case is case]
        if cases[0].load:
            pairs = _main_steps(run, pairs)
            measurements = _measurements_of(pair.case for pair in pairs)
            peaks = []
        else:
            measurements = _measurements_of(cases)
            peaks = [_describe_peaks(run, cases)]
        lines = [line for pair in pairs for line in describe_comparison(assessment, pair)] + peaks
        has_errors = any(measurement.operations[ALL].failed for measurement in measurements)
        if lines:
            statements.append(_with_limits("\n".join(lines), measurements, is_warning=has_errors))
    return statements


def _main_steps(run: Run, pairs: Sequence[Pair]) -> list[Pair]:
    """Returns each target's highest step that its baseline has passed too, or else its lowest."""
    steps: dict[str, Pair] = {}
    for pair in pairs:  # by rising load
        capacities = [run.capacities.get(name) for name in (pair.target, pair.baseline)]
        is_carried = all(capacity and pair.case.load <= capacity.load for capacity in capacities)
        if is_carried or pair.target not in steps:
            steps[pair.target] = pair
    return list(steps.values())


def _describe_peaks(run: Run, cases: Sequence[Case]) -> str:
    targets = [name for name in run.targets if any(name in case.measurements for case in cases)]
    peaks = " ".join(_describe_peak(run, cases, target) for target in targets)
    return f"{cases[0].workload.name}: {peaks}"


def _describe_peak(run: Run, cases: Sequence[Case], target: str) -> str:
    totals = {
        run.level(case): over_rounds(case.measurements[target], ALL)
        for case in cases
        if target in case.measurements
    }
    level, total = max(totals.items(), key=lambda item: item[1].rate)
    name = target if len(run.targets) > 1 else "the store"
    failed = sum(each.failed for each in totals.values())
    errors = f", and {failed:,} failed" if failed else ""
    if not total.count:
        return f"{name} served no request{errors}."
    rate = f"{figure(total.rate)} requests/s"
    served = f"peaked at {rate} with {describe_clients(level)}" if level else f"served {rate}"
    return f"{name} {served}{describe_p99(total)}{errors}."


def describe_p99(total: Figures) -> str:
    """Returns the end of a sentence about throughput, or "" if there are too few samples."""
    has_enough = total.samples >= samples_needed(tail_percent=1)
    return f", at a p99 of {figure(total.latency(99) * 1000)} ms" if has_enough else ""


def conclusions(run: Run) -> list[Statement]:
    """Returns what a sweep and verification have shown."""
    statements = []
    for target, capacity in run.capacities.items():
        if run.is_capacity_unknown(target):
            statements.append(Statement(_describe_unknown_capacity(run, target), is_warning=True))
            continue
        for case in run.cases:
            if 0 < case.load == capacity.load and target in case.measurements:
                # A saved sweep may have searched with other objectives, or with too few samples.
                verdict, which = judge_step(_objectives(run), case, target)
                load = f"{capacity.load:,} {capacity.unit}"
                text = f"{target} carries {load}. {capacity.limit}"
                if verdict != Verdict.PASSED:
                    text = f"The sweep of {target} found {load}, but that does not pass {which}."
                is_warning = capacity.is_lower_bound or verdict != Verdict.PASSED
                statements.append(_with_limits(text, case.measurements[target], is_warning))
    measurements = _measurements_of(run.cases)
    if not measurements:
        return statements
    has_fault = any(measurement.is_wrong or measurement.findings for measurement in measurements)
    if run.verified and not has_fault:  # a fault has a check
        statements.append(Statement(_describe_checks(measurements), bool(_many_unsent(run))))
    return statements


def _describe_unknown_capacity(run: Run, target: str) -> str:
    capacity = run.capacities[target]
    text = f"The capacity of {target} is unknown, because {GENERATOR_LIMIT}."
    passed = [
        case.load
        for case in run.cases
        if target in case.measurements
        and case.load <= capacity.load
        and not case.is_generator_limited(target)
        and judge_step(_objectives(run), case, target)[0] == Verdict.PASSED
    ]
    if passed:
        text += f" It met the objectives at {max(passed):,} {capacity.unit}, and may carry more."
    return text


def _with_limits(text: str, measurements: Sequence[Measurement], is_warning: bool) -> Statement:
    """Turns a result into a warning if something other than the store has limited it."""
    counts = Counter(limit for measurement in measurements for limit in measurement.limits)
    for limit, count in counts.items():
        if limit not in text:
            where = f" in {count} of {len(measurements)} measurements"
            text += f" {limit.capitalize()}{where if len(measurements) > 1 else ''}."
    return Statement(text, is_warning or bool(counts))


def _measurements_of(cases: Iterable[Case]) -> list[Measurement]:
    return [
        measurement
        for case in cases
        for measurement in itertools.chain(*case.measurements.values())
    ]


def _describe_checks(measurements: Iterable[Measurement]) -> str:
    counts = Counter[str]()
    for measurement in measurements:
        counts.update(measurement.checked)
    done = [
        f"{counts[name]:,} {what} ({how})" for name, (what, how) in CHECKS.items() if counts[name]
    ]
    absent = [what for name, (what, _) in CHECKS.items() if not counts[name]]
    text = f"Verification found no fault in {', '.join(done)}. " if done else ""
    return f"{text}Not checked: {', '.join([*absent, 'the expiry of leases'])}."
