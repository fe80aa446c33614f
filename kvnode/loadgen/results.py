"""The results of a run, as they are saved in JSON. Times are in seconds, unless named `ms`.

A `Run` has its benchmark cases, and each `Case` has a `Measurement` for each round on each target.
Only the cases that are the steps of a sweep have a `load`.
"""

import json
import os
import platform
import time
from collections import Counter
from collections.abc import Sequence
from math import isfinite
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec
from hdrh.histogram import HdrHistogram
from msgspec import Meta, Struct, field

from kvnode import __version__
from kvnode.base.errors import ConfigError, require_format
from kvnode.loadgen.sending.tally import WRONG
from kvnode.loadgen.workload import Count, Workload

FORMAT = 2
ALL = "all"
"""The name for all operations together, except for watches and compactions."""
LATENCY_US_MAX = 24 * 3600 * 1_000_000
PERCENTILES = {"p50": 50, "p90": 90, "p95": 95, "p99": 99, "p99.9": 99.9, "max": 100}
GENERATOR_LIMIT = "the generator was the limit"
CLIENTS_LIMIT = "all --clients were busy"
QUOTA_LIMIT = "the quota was the limit"
LIMITS = GENERATOR_LIMIT, CLIENTS_LIMIT, QUOTA_LIMIT
INTERRUPTED = "The load was interrupted."


def new_histogram() -> HdrHistogram:
    """Returns an empty histogram of microseconds, which is accurate to 1%."""
    return HdrHistogram(1, LATENCY_US_MAX, 2)


class Figures(Struct):
    """What one operation did. `count` is its successful requests, or its events for a watch."""

    seconds: Annotated[float, Meta(gt=0)]
    count: Count
    keys: int
    """Keys written or returned."""
    rate: Annotated[float, Meta(ge=0)]
    key_rate: float
    """These two are per second, and leave out the responses that arrived after `seconds`."""
    errors: dict[str, Count]
    histogram: str
    """The latencies in microseconds, in HdrHistogram's compressed base64 encoding. A request that
    got no response, or was never sent, counts with the time that it waited."""
    latency_ms: dict[str, float] = field(default_factory=dict)
    """The histogram's PERCENTILES, for other programs. It is empty if the histogram is."""

    def __post_init__(self) -> None:
        named_latencies = zip(PERCENTILES, self.latencies(list(PERCENTILES.values())), strict=True)
        self.latency_ms = {
            name: round(value * 1000, 3) for name, value in named_latencies if isfinite(value)
        }

    @property
    def failed(self) -> int:
        """The number of errors of all kinds."""
        return sum(self.errors.values())

    @property
    def samples(self) -> int:
        """The number of latencies. A watch has one for each response, and not for each event."""
        return int(self.decoded().get_total_count())

    def decoded(self) -> HdrHistogram:
        """Returns the histogram. Errors: ValueError if it is corrupt."""
        histogram = new_histogram()
        try:
            histogram.decode_and_add(self.histogram)
        except Exception as error:  # hdrh's errors have no common base class
            raise ValueError("a histogram is corrupt") from error
        return histogram

    def latencies(self, percentiles: Sequence[float]) -> list[float]:
        """Returns the latency at each percentile (0 to 100), or NaN if there is none."""
        by_percentile = self.decoded().get_percentile_to_value_dict(percentiles)
        return [by_percentile.get(percentile, float("nan")) / 1e6 for percentile in percentiles]

    def latency(self, percentile: float) -> float:
        """Like `latencies`, for one percentile."""
        return self.latencies([percentile])[0]


def combine(parts: Sequence[Figures], seconds: float) -> Figures:
    """Adds up figures that together took `seconds`."""
    histogram = new_histogram()
    errors = Counter[str]()
    for part in parts:
        histogram.decode_and_add(part.histogram)
        errors.update(part.errors)
    return Figures(
        seconds,
        count=sum(part.count for part in parts),
        keys=sum(part.keys for part in parts),
        rate=sum(part.rate * (part.seconds / seconds) for part in parts),
        key_rate=sum(part.key_rate * (part.seconds / seconds) for part in parts),
        errors=dict(errors),
        histogram=histogram.encode().decode(),
    )


class Point(NamedTuple):
    """All requests of a short interval that ends at `seconds`.

    The `p99` and `errors` of a measurement's last point include the requests that ended after the
    load.
    """

    seconds: float
    rate: float
    p99: float | None
    errors: int


class ServerFigures(Struct):
    """What one member's /metrics have counted in `seconds`, which include the warm-up."""

    seconds: Annotated[float, Meta(gt=0)]
    cpu_seconds: float
    elections: int
    sync_seconds: float
    """The total time of the WAL fsyncs."""
    sync_buckets: dict[str, int]
    """The cumulative number of fsyncs for each upper bound in seconds. The last bound is "+Inf"."""


class Measurement(Struct):
    """One workload on one target, after the warm-up."""

    operations: dict[str, Figures]
    series: list[Point]
    gaps: list[tuple[float, float]]
    """The start and length of each stall, in which requests waited and none succeeded."""
    longest_gap: float
    conflicts: int
    generator_cpu: float
    """The CPU time of the whole generator, including the warm-up."""
    generator_limited: bool
    reached_quota: bool
    notes: list[str]
    findings: list[str] = field(default_factory=list)
    """What verification found after the load, or could not check. Each fails the run."""
    checked: dict[str, int] = field(default_factory=dict)
    """How much verification has checked, by the names in `summary.CHECKS`, and has `skipped`."""
    servers: dict[str, ServerFigures] = field(default_factory=dict)
    """By the name of each member whose /metrics could be read."""

    def __post_init__(self) -> None:
        if ALL not in self.operations:
            raise ValueError(f"the operation `{ALL}` is missing")

    @property
    def limits(self) -> list[str]:
        """Those of LIMITS that apply. With any of them, the store may be able to do more."""
        applies = {
            GENERATOR_LIMIT: self.generator_limited,
            CLIENTS_LIMIT: any(CLIENTS_LIMIT in note for note in self.notes),
            QUOTA_LIMIT: self.reached_quota,
        }
        return [limit for limit in LIMITS if applies[limit]]

    @property
    def is_wrong(self) -> bool:
        """Whether a response failed its verification."""
        errors = [text for figures in self.operations.values() for text in figures.errors]
        return any(text.startswith(WRONG) for text in errors + self.findings)


def by_round(measurements: Sequence[Measurement], operation: str) -> list[Figures]:
    """Returns an operation's figures in each measurement that has it."""
    return [
        measurement.operations[operation]
        for measurement in measurements
        if operation in measurement.operations
    ]


def over_rounds(measurements: Sequence[Measurement], operation: str) -> Figures:
    """Returns an operation's figures over all measurements of a target."""
    parts = by_round(measurements, operation)
    return combine(parts, sum(part.seconds for part in parts))


class Case(Struct):
    """One workload, and the measurements of each target."""

    workload: Workload
    measurements: dict[str, Annotated[list[Measurement], Meta(min_length=1)]] = field(
        default_factory=dict
    )
    load: int = 0
    """In a sweep, the number of nodes or the rate."""
    paired: bool = True
    """Whether the targets alternated, so that their rounds belong together."""
    other_workloads: dict[str, Workload] = field(default_factory=dict)
    """In a comparison of saved runs, the workload of each target that had other settings."""

    def workload_of(self, target: str) -> Workload:
        """Returns the settings with which a target was measured."""
        return self.other_workloads.get(target, self.workload)

    def is_generator_limited(self, target: str) -> bool:
        """Returns whether the generator was the limit in any round on a target."""
        return any(measured.generator_limited for measured in self.measurements.get(target, ()))


class Capacity(Struct):
    """The highest load of a sweep that met the objectives, and what prevented a higher one."""

    load: int
    unit: str
    limit: str
    inconclusive: str = ""
    """Why a step could not be judged, if there was such a step."""

    @property
    def is_lower_bound(self) -> bool:
        """Whether one of LIMITS may have ended the search, and not the store's speed."""
        return any(limit in self.limit for limit in LIMITS)


def figure(value: float) -> str:
    """Formats a number with at least three significant digits."""
    if not isfinite(value):
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def describe_clients(count: int) -> str:
    """Names a concurrency level."""
    return "1 client" if count == 1 else f"{count:,} clients"


def describe_machine() -> str:
    """Describes this machine in one line."""
    return f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores"


class Run(Struct, kw_only=True):
    """Everything that one command measured."""

    format: int = FORMAT
    version: str = __version__
    started: str = field(default_factory=lambda: time.strftime("%Y-%m-%d %H:%M %Z"))
    machine: str = field(default_factory=describe_machine)
    targets: dict[str, str]
    """The URLs, the product with its version, and the members of each target."""
    cases: list[Case]
    capacities: dict[str, Capacity] = field(default_factory=dict)
    objectives: str = ""
    verified: bool = False
    leftovers: list[str] = field(default_factory=list)
    """What stays in the targets, and how to remove it."""
    baselines: dict[str, str] = field(default_factory=dict)
    """In a comparison of saved runs, the first run's counterpart of each later target, or ""."""
    unfinished: dict[str, str] = field(default_factory=dict)
    """For each target of a run that ended early, the reason: INTERRUPTED, or an error."""

    def __post_init__(self) -> None:
        named = {target for case in self.cases for target in case.measurements}
        if unknown := named.union(self.capacities) - self.targets.keys():
            raise ValueError(f"`targets` lacks {min(unknown)}")

    def is_capacity_unknown(self, target: str) -> bool:
        """Returns whether the generator has limited one of the two steps that decide a target's
        sweep: the highest that passed, and the lowest that failed."""
        capacity = self.capacities[target]
        return GENERATOR_LIMIT in capacity.limit or any(
            0 < case.load == capacity.load and case.is_generator_limited(target)
            for case in self.cases
        )

    def varies_clients(self, workload: str) -> bool:
        """Returns whether the workload with this name has several concurrency levels."""
        cases = [case for case in self.cases if case.workload.name == workload and not case.load]
        return len({case.workload.clients for case in cases}) > 1

    def level(self, case: Case) -> int:
        """Returns a case's number of clients if it is one of several levels, and otherwise 0."""
        is_level = not case.load and self.varies_clients(case.workload.name)
        return case.workload.clients if is_level else 0

    def title(self, case: Case) -> str:
        """Names a case."""
        text = case.workload.name
        if case.workload.nodes:
            text += f", {case.workload.nodes:,} nodes"
        elif case.load:
            text += f" at {case.load:,}/s"
        level = self.level(case)
        return f"{text}, {describe_clients(level)}" if level else text

    def series(self) -> list[list[Case]]:
        """Groups the measured cases: the steps of a sweep, a workload's levels, or a single case.

        The load or the concurrency rises within each group.
        """
        groups: dict[object, list[Case]] = {}
        for number, case in enumerate(self.cases):
            key = (case.workload.name, bool(case.load)) if case.load or self.level(case) else number
            if case.measurements:
                groups.setdefault(key, []).append(case)
        return [
            sorted(cases, key=lambda case: case.load or self.level(case))
            for cases in groups.values()
        ]


class _Header(Struct):
    format: int
    target_order: list[str] | None = None
    """The first target is the baseline, but tools reorder the keys of a JSON object."""


def read_run(path: Path) -> Run:
    """Reads a saved run. Errors: OSError, CallerError."""
    try:
        document = json.loads(path.read_bytes())
        header = msgspec.convert(document, _Header)
        require_format(str(path), header.format, FORMAT)
        run = msgspec.convert(document, Run)
        order = header.target_order or list(run.targets)
        if sorted(order) != sorted(run.targets):
            raise ValueError("`target_order` must name each target once")
        if not run.capacities and not run.series():
            raise ValueError("it has no measurement")
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise ConfigError(
            f"{path} was not written by `kvnode bench --save`, or is incomplete: {error}"
        ) from None
    if not header.target_order and len(order) > 1 and next(iter(document)) != "format":
        raise ConfigError(
            f"{path} has lost the order of its targets, because its keys were reordered: add "
            f'"target_order": {json.dumps(order)} to it, with the baseline first'
        )
    by_target: list[dict[str, Any]] = [run.targets, run.capacities, run.baselines, run.unfinished]
    for mapping in by_target + [case.measurements for case in run.cases]:
        mapping |= {name: mapping.pop(name) for name in order if name in mapping}
    # The files of 0.8 record an interruption only in a note.
    for case in run.cases:
        for target, measurements in case.measurements.items():
            if INTERRUPTED in measurements[-1].notes:
                run.unfinished.setdefault(target, INTERRUPTED)
    return run
