"""A row of the comparison, and the options that all measurements get.

A measurement is a function that takes `Options` and yields rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from math import isfinite
from pathlib import Path
from statistics import median

import msgspec
from msgspec import UNSET, UnsetType

from bench.harness.network import Distance
from kvnode.loadgen.results import figure

ROOT = Path(__file__).resolve().parents[2]
FULL_KEYS = 1_000_000
HEAD = "| measure | baseline | kvnode | ratio | |\n|---|---|---|---|---|"
CPU_SUFFIX = ": members' CPU time per request"
"""A row's name with this suffix names the CPU time of the same measurements."""
CLIENT_CPU_SUFFIX = ": client's CPU time per request"


@dataclass(frozen=True)
class Options:
    """The size of a run. `seconds` is the length of a measurement, and `folder` is empty."""

    keys: int
    seconds: float
    rounds: int
    folder: Path
    node_flags: tuple[str, ...] = ()
    other_build: Path | None = None
    """A built checkout of kvnode that is the baseline, instead of etcd."""
    own_build: Path | None = None
    """A built checkout that is measured, instead of this one."""
    distance: Distance | None = None
    """With this, `both_running` gives each side an emulated network, instead of loopback."""

    def scaled(self, part: float) -> Options:
        """Returns these options with `part` times as many keys."""
        return replace(self, keys=round(self.keys * part))


class Row(msgspec.Struct):
    """One value for each round and side. The baseline is etcd, unless the name says otherwise."""

    name: str
    unit: str
    baseline: list[float]
    kvnode: list[float]
    higher: bool = True
    """Whether a higher value is better."""
    note: str = ""
    group: str = ""
    conditions: str = ""
    limit: float | UnsetType = UNSET
    """The worst value that kvnode may have in any round. A worse one fails the run."""

    @property
    def misses_limit(self) -> bool:
        if self.limit is UNSET:
            return False
        return min(self.kvnode) < self.limit if self.higher else max(self.kvnode) > self.limit

    @property
    def ratio(self) -> float:
        """The median of the rounds' ratios. A ratio of medians would hide the machine's drift."""
        return median(ratios(self.kvnode, self.baseline))

    def markdown(self) -> str:
        """Returns the row as a line below HEAD."""
        found = ratios(self.kvnode, self.baseline)
        remarks = [self.note] if self.note else []
        if found and (self.ratio < 1 if self.higher else self.ratio > 1):
            remarks.insert(0, "**baseline ahead**")
        if self.limit is not UNSET:
            bound = f"{'at least' if self.higher else 'at most'} {spread([self.limit], self.unit)}"
            remarks.append(f"**missed**: {bound}" if self.misses_limit else f"goal: {bound}")
        cells = (
            self.name,
            spread(self.baseline, self.unit),
            spread(self.kvnode, self.unit),
            spread(found),
            "; ".join(remarks),
        )
        return f"| {' | '.join(cells)} |"


def ratios(values: Iterable[float], baseline: Iterable[float]) -> list[float]:
    """Divides round by round."""
    pairs = zip(values, baseline, strict=False)
    return [value / base for value, base in pairs if base > 0 and isfinite(value)]


def spread(values: Sequence[float], unit: str = "") -> str:
    """Formats the median, and the range if there are several values."""
    if not values:
        return "-"
    text = f"{figure(median(values))} {unit}".rstrip()
    return f"{text} [{figure(min(values))}-{figure(max(values))}]" if len(values) > 1 else text


def kvnode_row(
    name: str, unit: str, value: float, limit: float | UnsetType = UNSET, higher: bool = False
) -> Row:
    """Makes a row of a single value that has no baseline."""
    return Row(name, unit, [], [float(value)], higher, limit=limit)


def results_path(keys: int, baseline: str = "etcd") -> Path:
    """Each size and baseline has its own file, so that a trial never replaces a full run."""
    return ROOT / "build" / "bench" / f"{baseline}-{keys}.json"


def read_rows(path: Path) -> list[Row]:
    """Returns the saved rows, if there are any."""
    return msgspec.json.decode(path.read_bytes(), type=list[Row]) if path.exists() else []


def save_rows(path: Path, rows: list[Row]) -> None:
    """Adds rows to a file. They replace the rows with the same group and name."""
    if not all(isfinite(value) for row in rows for value in (*row.baseline, *row.kvnode)):
        raise ValueError("a round measured nothing, so the row is not saved")
    merged = {(row.group, row.name): row for row in read_rows(path) + rows}
    write_rows(path, merged.values())


def write_rows(path: Path, rows: Iterable[Row]) -> None:
    """Replaces the file. Each row gets a line, so that Git shows which have changed."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"[\n" + b",\n".join(map(msgspec.json.encode, rows)) + b"\n]\n")
