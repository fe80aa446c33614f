"""How `make bench` measures, saves and publishes its rows."""

from __future__ import annotations

import itertools
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.__main__ import measure
from bench.groups import BUILDS, USUAL, Group
from bench.harness.rows import ROOT, Options, Row, read_rows, save_rows
from bench.harness.servers import Side, alternate, both_running, run_rounds, stop_filled
from bench.publish import FAILOVERS, README_ROWS, publish
from tests.support.servers.etcd import find, why_missing
from tests.support.waiting import wait_until


@pytest.mark.parametrize(
    ("row", "end"),
    [
        (Row("x", "/s", [10, 100, 10], [20, 700, 60]), "| 6 [2-7] |  |"),
        (Row("x", "/s", [2], [1]), "| 0.5 | **baseline ahead** |"),
        (Row("x", "s", [1], [2], higher=False), "| 2 | **baseline ahead** |"),
        (Row("x", "s", [2], [1.6], higher=False), "| 0.8 |  |"),
        (Row("x", "/s", [], [3]), "| - |  |"),
    ],
)
def test_ratios_and_remarks(row: Row, end: str) -> None:
    assert row.markdown().endswith(end)


def test_a_failure_loses_no_other_row(tmp_path: Path) -> None:
    def fails(_: Options) -> Iterator[Row]:
        yield Row("before", "s", [1], [1])
        yield Row("nothing", "s", [1], [float("nan")])

    groups = {"g": Group("G", [fails, lambda _: [Row("after", "s", [1], [1])]])}
    assert measure(groups, Options(1, 1, 1, tmp_path / "files"), tmp_path / "rows") == ["g"]
    assert [row.name for row in read_rows(tmp_path / "rows")] == ["before", "after"]


def test_publishing_keeps_rows_that_were_not_measured_again(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    shutil.copy(ROOT / "README.md", tmp_path)
    for value, names in ((77, README_ROWS), (88, FAILOVERS)):
        results = tmp_path / f"{value}.json"
        save_rows(results, [Row(name, "/s", [1], [value], group=group) for group, name in names])
        publish(results, tmp_path)
    readme = (tmp_path / "README.md").read_text()
    assert "88 ms (etcd: 1 ms) after kill -9" in readme and "| 77.00 | 77.00 |" in readme
    assert "| 1 /s | 77 /s | 77 |" in (tmp_path / "docs/reference/benchmarks.md").read_text()
    assert (tmp_path / "docs/images/benchmark.svg").read_text().count("<polyline") == 8


def test_the_sides_alternate_in_going_first() -> None:
    numbers = itertools.count()
    assert alternate(3, "ab", lambda _: next(numbers)) == [[0, 3, 4], [1, 2, 5]]


@pytest.mark.slow(seconds=10)
def test_only_the_measured_side_runs(tmp_path: Path) -> None:
    def paused(side: Side) -> bool:
        return all(
            Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("T")
            for pid in side.node.pids()
        )

    def measure(own: Side) -> None:
        wait_until(
            lambda: all(paused(side) == (side is not own) for side in sides),
            "only the other side is paused",
        )

    with both_running(Options(1, 1, 1, tmp_path / "files", other_build=ROOT)) as sides:
        run_rounds(2, sides, measure)


def rows_of(groups: dict[str, Group], options: Options) -> set[tuple[str, str]]:
    results = options.folder.with_name("rows")
    try:
        assert not measure(groups, options, results)
    finally:
        stop_filled()
    return {(row.group, row.name) for row in read_rows(results)}


@pytest.mark.slow(seconds=100)
def test_a_small_run_has_the_rows_of_the_readme(tmp_path: Path) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    assert rows_of(USUAL, Options(50_000, 0.5, 1, tmp_path / "files")) == README_ROWS


@pytest.mark.slow(seconds=40)
def test_two_builds_are_compared(tmp_path: Path) -> None:
    assert len(rows_of(BUILDS, Options(50_000, 0.5, 1, tmp_path / "files", other_build=ROOT))) == 6


@pytest.mark.slow
def test_the_micro_benchmarks_run() -> None:
    subprocess.run(
        [sys.executable, "-m", "pytest", "bench/micro", "--benchmark-disable"], cwd=ROOT, check=True
    )
