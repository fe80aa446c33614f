"""How `make bench` measures, saves and publishes its rows."""

import itertools
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from bench.__main__ import main, measure
from bench.groups import GROUPS, SHORT, USUAL, Group
from bench.harness import emulated_cores, network
from bench.harness.chart import chart
from bench.harness.rows import ROOT, Options, Row, read_rows, save_rows
from bench.harness.servers import Side, alternate, both_running, run_rounds, stop_filled
from bench.large_stores import outcomes
from bench.planned.figures import planned_rows
from bench.planned.load import Costs
from bench.planned.trial import Run
from bench.publish import README_ROWS, publish
from bench.sections import cpu_key, page_sections, readme_tables
from bench.storm.figures import storm_rows
from bench.storm.trial import Outcome
from bench.summary import FAILOVERS, FEEDER, PAGE_TABLES, PEAK_MEMORY, PROTOCOLS, README_TABLES
from tests.support.servers.etcd import Etcd, require
from tests.support.waiting import wait_until

QUIET_PUT = "quiet", "Put: p50"
SHOWN = {key for table in (*README_TABLES, *PAGE_TABLES.values()) for key in table.labels}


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


@pytest.mark.parametrize(
    ("values", "higher", "remark"),
    [
        ([1, 1, 2], False, "goal: at most 2 s"),
        ([1, 1, 3], False, "**missed**: at most 2 s"),
        ([3, 3, 2], True, "goal: at least 2 s"),
        ([3, 3, 1], True, "**missed**: at least 2 s"),
    ],
)
def test_a_round_beyond_the_limit_fails_the_run_and_is_saved(
    tmp_path: Path, values: list[float], higher: bool, remark: str
) -> None:
    groups = {"g": Group("G", [lambda _: [Row("x", "s", [], values, higher, limit=2)]])}
    failed = measure(groups, Options(1, 1, 1, tmp_path / "files"), tmp_path / "rows")
    assert bool(failed) == ("missed" in remark)
    (saved,) = read_rows(tmp_path / "rows")
    assert saved.markdown().endswith(f"| {remark} |")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A copy of the pages that get figures."""
    pages = "README.md", "docs/reference/benchmarks.md", "docs/reference/protocol.md"
    for name in (*pages, "docs/images/benchmark.svg"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    return tmp_path


def measured(keys: Iterable[tuple[str, str]], value: int, run: str = "a machine") -> list[Row]:
    return [Row(name, "/s", [1], [value], group=group, conditions=run) for group, name in keys]


def publish_rows(rows: list[Row], root: Path) -> None:
    results = root / "results.json"
    results.unlink(missing_ok=True)
    save_rows(results, rows)
    publish(results, root)


def test_publishing_keeps_rows_that_were_not_measured_again(root: Path) -> None:
    publish_rows(measured(README_ROWS, 77), root)
    publish_rows(measured(FAILOVERS, 88), root)
    readme = (root / "README.md").read_text()
    assert "after kill -9 of the leader | 1 /s | **88 /s** |" in readme
    assert "Put latency at light load, loopback | 1 /s | **77 /s** |" in readme
    assert "| 1 /s | 77 /s | 77 |" in (root / "docs/reference/benchmarks.md").read_text()


def test_planned_operations_are_published_as_sums_and_maxima(root: Path) -> None:
    def run(row: str, failed: int, wait: float) -> Run:
        return Run(row, "", 1, Costs(failed=Counter(error=failed), longest_wait_seconds=wait))

    etcd = [run("Backup", 0, 0.1), run("Backup", 0, 0.1), run("Backup", 3, 7)]
    kvnode = [run("Backup", 1, 0.2), run("Backup", 1, 0.1), run("Rolling upgrade", 0, 0.3)]
    publish_rows([*measured(README_ROWS, 77), *planned_rows(etcd, kvnode, "planned run")], root)
    page = (root / "docs/reference/benchmarks.md").read_text()
    assert "| Backup | 3 / 2 | 3 / 2 | 0 / 0 | 0 / 0 | 7.00 s / 0.20 s | 2 |" in page
    assert "| Rolling upgrade | - / 1 | - / 0 | - / 0 | - / 0 | - / 0.30 s | 2 |" in page
    assert "2. planned run" in page


def test_the_readme_draws_the_zones_and_lists_loopback_too(root: Path) -> None:
    zones = {(group, name) for group, name in README_ROWS if group == "zones"}
    publish_rows(measured(zones, 77) + measured(README_ROWS - zones, 88), root)
    readme = (root / "README.md").read_text()
    assert "| Puts, 1,000 in flight, three zones | 1 /s | **77 /s** |" in readme
    assert "| Puts, one at a time, loopback | 1 /s | **88 /s** |" in readme
    assert (root / "docs/images/benchmark.svg").read_text().count(">77<") == 16


@pytest.mark.parametrize(
    ("row", "end"),
    [
        (Row("x", "s", [1, 3], [2, 4]), "| 2 s | **3 s** |"),
        (Row("x", "s", [1, 3], [2, 4], higher=False), "| **2 s** | 3 s |"),
        (Row("x", "s", [1, 7], [2, 4]), "| 4 s | 3 s |"),
        (Row("x", "s", [], [2, 4]), "| - | 3 s |"),
    ],
)
def test_the_readme_marks_the_side_that_has_won_every_round(row: Row, end: str) -> None:
    assert readme_tables({QUIET_PUT: row}).endswith(end)


def test_the_readme_has_a_table_for_each_peer() -> None:
    row = Row("x", "/s", [2], [1])
    etcd, nats = readme_tables({QUIET_PUT: row, ("nats", "Puts, one at a time"): row}).split("\n\n")
    assert "| etcd | kvnode |" in etcd and "| NATS | kvnode over ZeroMQ |" in nats
    assert nats.endswith("| Puts, one at a time, loopback | **2 /s** | 1 /s |")


def test_four_times_the_value_is_four_times_the_height() -> None:
    svg = chart({"Puts": [Row("", "/s", [20], [10]), Row("", "/s", [25], [100])]}, (1, 10))
    heights = [float(height) for height in re.findall(r'<rect x=.* height="(.*?)"', svg)]
    assert [100 * height / max(heights) for height in heights] == pytest.approx(
        [20, 10, 25, 100], abs=0.1
    )


def test_only_the_rows_behind_the_tables_are_kept(root: Path) -> None:
    published = root / "docs/reference/benchmarks.json"
    storm = "storm_waits", "`connections`, 1,000: resume all"
    save_rows(published, measured([("gone", "x"), ("failover", "old name"), storm], 1))
    publish_rows(measured(README_ROWS | {("storm_cpu", "in no table")}, 1), root)
    assert {(row.group, row.name) for row in read_rows(published)} == README_ROWS | {storm}


def test_the_readme_needs_all_its_rows(root: Path) -> None:
    with pytest.raises(SystemExit, match='ARGS="quiet"'):
        publish_rows(measured(README_ROWS - {QUIET_PUT}, 1), root)
    assert not (root / "docs/reference/benchmarks.json").exists()


def test_the_pages_show_the_saved_rows(root: Path) -> None:
    """If this fails, run `make bench-publish`."""
    pages = {path: path.read_text() for path in root.rglob("*.*")}
    publish_rows(read_rows(ROOT / "docs/reference/benchmarks.json"), root)
    assert [path.name for path, text in pages.items() if path.read_text() != text] == []


def test_the_summary_names_rows_that_exist() -> None:
    rows = read_rows(ROOT / "docs/reference/benchmarks.json")
    assert SHOWN - {(row.group, row.name) for row in rows} == {PEAK_MEMORY}  # which is derived


def test_the_page_shows_the_peak_memory_of_each_side(root: Path) -> None:
    def side(**megabytes: int) -> list[outcomes.Outcomes]:
        return [{name: outcomes.Outcome(private_bytes=n * 10**6) for name, n in megabytes.items()}]

    etcd, kvnode = side(lists=7, load=9, defrag=8), side(lists=1, load=2, defrag=3)
    store = outcomes.published_rows("beside_etcd", etcd, kvnode)
    publish_rows([*measured(README_ROWS, 1), *store], root)
    assert "page cache | 9 MB | 3 MB |" in (root / "docs/reference/benchmarks.md").read_text()


def test_later_rows_are_published_with_their_own_run_and_cpu_time(root: Path) -> None:
    publish_rows(measured(README_ROWS, 1), root)
    rates = measured([*PROTOCOLS, FEEDER], 5, "another machine")
    publish_rows(rates + measured(map(cpu_key, PROTOCOLS), 7), root)
    page = (root / "docs/reference/benchmarks.md").read_text()
    assert "| 1 /s | 5 /s | 5 | ZeroMQ (one round) | 1 /s, 7 /s | 2 |" in page
    assert "1. a machine\n2. another machine\n" in page
    assert "Go program | 1 /s | **5 /s** |" in (root / "README.md").read_text()


@pytest.mark.parametrize(
    ("row", "end"),
    [
        (Row("x", "/s", [1, 3], [2, 4]), "| 2 /s | 3 /s | 1.67 [1.33-2] | kvnode |"),
        (Row("x", "s", [1, 3], [2, 4], higher=False), "| **etcd** |"),
        (Row("x", "/s", [1, 5], [2, 4]), "| varies by round |"),
        (Row("x", "s", [], [2, 2], note="baseline: killed"), "| - | 2 s | - | - (etcd: killed) |"),
        (Row("x", "/s", [1, 1, 1], [2, 2]), "| 1 /s | 2 /s | 2 [2-2] | - |"),
    ],
)
def test_the_summary_says_who_is_ahead(row: Row, end: str) -> None:
    assert page_sections({QUIET_PUT: row})["latency"].endswith(f"{end} 1 |")


def test_storms_are_published_with_their_errors(root: Path) -> None:
    served = Outcome(figures={"burst": 3}, cpu_seconds=1)
    failed = Outcome(errors={"get": {"etcdserver: timed\nout": 5}}, cpu_seconds=2)
    rows = [*storm_rows("gets", 5, failed, served), *storm_rows("gets", 50, None, served)]
    publish_rows(measured(README_ROWS, 1) + rows, root)
    page = (root / "build/bench/tables.md").read_text()
    assert '| `gets`, 5 | 2 s | 1 s | 0.5 | baseline: "timed out" |' in page
    assert '| `gets`, 5: burst | - | 3 s | - | baseline: "timed out" |' in page
    assert "| `gets`, 50 | - | 1 s | - |  |" in page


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
    require("etcd")
    groups = {
        name: group for name, group in USUAL.items() if name not in ("nats", "zones", "cores")
    }
    needed = {(group, name) for group, name in README_ROWS if group in groups}
    assert rows_of(groups, Options(50_000, 0.5, 1, tmp_path / "files")) >= needed


@pytest.mark.slow(seconds=50)
def test_the_short_groups_have_the_rows_that_the_pages_show(tmp_path: Path) -> None:
    def without_sizes(keys: Iterable[tuple[str, str]]) -> set[str]:
        return {re.sub(r"[\d,]+ keys", "", name) for group, name in keys if group in SHORT}

    require("etcd")
    rows = rows_of(SHORT, Options(20_000, 0.5, 1, tmp_path / "files"))
    assert without_sizes(rows) >= without_sizes([*SHOWN, *map(cpu_key, PROTOCOLS)])


@pytest.mark.slow(seconds=150)
def test_one_run_measures_on_loopback_and_in_zones() -> None:
    if reason := network.missing():
        pytest.skip(reason)
    require("etcd")
    words = "-m bench zones idle --keys 10000 --seconds 0.5 --rounds 1"
    output = subprocess.check_output([sys.executable, *words.split()], cwd=ROOT, text=True)
    assert re.findall(r"(?m)^## .*\((\w+), ", output) == ["idle", "zones"]
    assert all(f"| {name} |" in output for group, name in README_ROWS if group == "zones")


def test_without_root_emulations_are_left_out_unless_they_are_named(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run = Mock(return_value=0)
    monkeypatch.setattr("bench.__main__.run", run)
    monkeypatch.setattr("bench.__main__.signal", Mock())
    monkeypatch.setattr(network, "missing", lambda: "needs root")
    monkeypatch.setattr(emulated_cores, "missing", lambda: "needs root")
    monkeypatch.setattr(sys, "argv", ["bench"])
    assert main() == 0
    assert run.call_args.args[0] == ["quiet", "production", "failover", "nats"]
    assert re.findall(r"leaves out (\w+)", capsys.readouterr().out) == ["zones", "cores"]
    monkeypatch.setattr(sys, "argv", ["bench", "quiet", "zones"])
    with pytest.raises(SystemExit):
        main()
    assert run.call_count == 1


@pytest.mark.slow(seconds=40)
@pytest.mark.parametrize(("name", "count"), [("builds", 6), ("single_list", 10), ("import", 2)])
def test_two_builds_are_compared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, count: int
) -> None:
    monkeypatch.setattr(Etcd, "__init__", Mock(side_effect=AssertionError("etcd was started")))
    options = Options(10_000, 0.5, 1, tmp_path / "files", other_build=ROOT)
    assert len(rows_of({name: GROUPS[name]}, options)) == count


@pytest.mark.slow(seconds=150)
@pytest.mark.parametrize(
    ("name", "count"),
    [
        ("quota", 10),
        ("archive", 4),
        ("rollback", 23),
        ("background_work", 32),
        ("logins", 3),
        ("native_port", 16),
        ("mass_delete", 3),
        ("nats", 33),
        ("nats_python", 33),
        ("bindings", 33),
        ("sustained", 6),
    ],
)
def test_a_group_has_all_its_rows(tmp_path: Path, name: str, count: int) -> None:
    """The limits are not checked, because most depend on the machine's speed."""
    require("etcd")
    measure({name: GROUPS[name]}, Options(10_000, 0.5, 1, tmp_path / "files"), tmp_path / "rows")
    assert len(read_rows(tmp_path / "rows")) == count


@pytest.mark.slow
def test_the_micro_benchmarks_run() -> None:
    subprocess.run(
        [sys.executable, "-m", "pytest", "bench/micro", "--benchmark-disable"], cwd=ROOT, check=True
    )
