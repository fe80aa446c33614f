"""How `make bench` measures, saves and publishes its rows."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.__main__ import measure
from bench.groups import GROUPS, Group
from bench.publish import BARS, CLAIMS, publish
from bench.rows import FULL_KEYS, ROOT, Options, Row, read_rows, save_rows
from bench.servers import stop_filled
from tests.support.etcd import find, why_missing


@pytest.mark.parametrize(("row", "end"), [
    (Row("x", "/s", [10, 100, 10], [20, 700, 60]), "| 6 [2-7] |  |"),
    (Row("x", "/s", [2], [1]), "| 0.5 | **baseline ahead** |"),
    (Row("x", "s", [1], [2], higher=False), "| 2 | **baseline ahead** |"),
    (Row("x", "s", [2], [1.6], higher=False, goal=0.8), "| goal ≤ 0.8: met |"),
    (Row("x", "/s", [], [3], goal=4), "| - | goal ≥ 4: **missed** |"),
])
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
    for value, names in ((77, BARS | CLAIMS), (88, CLAIMS)):
        results = tmp_path / f"{value}.json"
        save_rows(results, [Row(name, "/s", [1], [value], group=group) for group, name in names])
        publish(results, tmp_path)
    assert "88.0 times as many writes" in (tmp_path / "README.md").read_text()
    assert "| 1 /s | 77 /s | 77 |" in (tmp_path / "docs/benchmarks.md").read_text()
    assert "77.0 ×" in (tmp_path / "docs/images/benchmark.svg").read_text()


@pytest.mark.slow(seconds=150)
def test_a_small_run_has_the_rows_of_the_readme(tmp_path: Path) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    wanted = {(group, name.replace(f"{FULL_KEYS:,}", "5,000")) for group, name in BARS | CLAIMS}
    groups = {name: group for name, group in GROUPS.items() if name in dict(wanted)}
    options = Options(5000, 0.5, 1, tmp_path / "files", ("--flush-interval=1s",))
    try:
        assert not measure(groups, options, tmp_path / "rows")
    finally:
        stop_filled()
    assert wanted <= {(row.group, row.name) for row in read_rows(tmp_path / "rows")}


@pytest.mark.slow
def test_the_micro_benchmarks_run() -> None:
    subprocess.run([sys.executable, "-m", "pytest", "bench/micro", "--benchmark-disable"],
                   cwd=ROOT, check=True)
