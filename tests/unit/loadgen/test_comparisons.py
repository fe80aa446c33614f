"""What is compared with what, how each output says it, and the files of `kvnode bench compare`."""

import json
import re
import shutil
from pathlib import Path

import pytest
from markdown_it import MarkdownIt
from msgspec.structs import replace

from kvnode.base.errors import ConfigError
from kvnode.cli.main import run as run_command
from kvnode.loadgen.api import LoadTest, compare
from kvnode.loadgen.output.summary import headlines, tables
from kvnode.loadgen.output.terminal import print_run
from kvnode.loadgen.results import ALL, Capacity, Case, Measurement, Run, combine
from kvnode.loadgen.workload import read_workload
from tests.unit.loadgen.runs import PUT, load_test, measurement, rounds

SAVED_BY_0_8 = Path(__file__).with_name("saved_by_0.8")
FAST, SLOW = rounds(100, 101, 99), rounds(245, 247, 243)
SLO = "p99<=+10%"


def p99_ratios(result: LoadTest) -> dict[tuple[str, str, str], float]:
    ratios = [ratio for ratio in result.ratios if ratio.measure == "p99"]
    return {(r.workload, r.target, r.baseline): round(r.value, 1) for r in ratios}


def sweep_of(latencies: dict[int, int]) -> LoadTest:
    cases = [
        Case(replace(PUT, rate=load), {"a": rounds(latency, latency)}, load)
        for load, latency in latencies.items()
    ]
    capacities = {"a": Capacity(max(latencies), "requests/s", "")}
    return LoadTest(Run(targets={"a": ""}, cases=cases, capacities=capacities))


# --- pairs ----------------------------------------------------------------------------------------


def test_a_target_is_compared_with_its_namesake(tmp_path: Path) -> None:
    old, new = load_test(etcd=SLOW, kvnode=FAST), load_test(kvnode=SLOW, etcd=SLOW)
    result = compare(old, new, slo=SLO)
    assert p99_ratios(result) == {
        ("put", "run 2/kvnode", "run 1/kvnode"): 2.4,
        ("put", "run 2/etcd", "run 1/etcd"): 1,
    }
    assert [check.verdict for check in result.checks] == ["regressed", "passed"]
    result.save(tmp_path / "both.json")
    assert json.loads(compare(tmp_path / "both.json").json()) == json.loads(result.json())


def test_single_targets_are_compared_whatever_their_names() -> None:
    assert compare(load_test(a=FAST), load_test(b=FAST), slo=SLO).verdict == "passed"


def test_a_target_without_a_baseline_does_not_pass() -> None:
    old = load_test(a=FAST, b=FAST)
    assert compare(old, load_test(b=FAST), slo=SLO).verdict == "passed"
    assert compare(old, load_test(b=FAST, c=FAST), slo=SLO).verdict == "inconclusive"
    with pytest.raises(ConfigError, match="no target of this name, but only run 1/a, run 1/b"):
        compare(old, load_test(c=FAST), slo=SLO)


def test_a_workload_that_only_the_baseline_has_is_named() -> None:
    cases = [Case(replace(PUT, name=name), {"a": FAST}) for name in ("put", "other")]
    result = compare(LoadTest(Run(targets={"a": ""}, cases=cases)), load_test(a=FAST), slo=SLO)
    assert result.verdict == "inconclusive"
    assert "other on run 2 was not compared" in result.markdown()


def test_a_difference_between_sweeps_is_named_once() -> None:
    new = sweep_of({10: 100, 20: 100})
    for case in new.assessment.run.cases:
        case.workload.conns = 9
    assert compare(sweep_of({10: 100, 20: 100}), new).markdown().count("conns (9 instead") == 1


def test_sweeps_are_compared_at_the_loads_that_they_share() -> None:
    old = sweep_of({10: 100, 20: 100, 30: 100})
    result = compare(old, sweep_of({10: 100, 20: 200, 15: 900}), slo=SLO)
    assert [(check.workload, check.verdict) for check in result.checks] == [
        ("put at 20/s", "regressed"),
        ("put at 10/s", "passed"),
    ]
    assert [row[0] for row in tables(result.assessment)[1].rows] == ["put at 10/s", "put at 20/s"]
    with pytest.raises(ConfigError, match="measured only put at 10/s"):
        compare(old, sweep_of({11: 100}), slo=SLO)


@pytest.mark.parametrize(("bound", "verdict"), [("201us", "passed"), ("199us", "failed")])
def test_a_saved_sweep_is_judged_at_its_capacity(bound: str, verdict: str) -> None:
    assert compare(sweep_of({10: 900, 20: 200}), slo=f"p99<{bound}").verdict == verdict


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"rate": 3000}, "rate (3000 instead of 0)"),
        ({"clients": 5}, "clients (5 instead of 100)"),
        ({"value_size": [9, 99]}, "keys.pods.value_size ([9, 99] instead of 256)"),
        ({"distribution": "zipfian"}, "operations.put.distribution (zipfian instead of uniform)"),
        ({"streams": 2}, "watchers.1.streams (2 instead of none)"),
        ({"name": "other"}, "run 1 has measured only put"),
    ],
)
def test_different_workloads_get_no_ratio_and_no_verdict(changes: dict, named: str) -> None:
    runs = load_test(a=FAST), load_test("", read_workload("put", **changes), a=SLOW)
    with pytest.raises(ConfigError, match=re.escape(named)):
        compare(*runs, slo=SLO)
    result = compare(*runs)
    assert result.verdict is None and not result.ratios
    assert named in result.markdown() and "×" not in result.markdown()
    assert named in json.loads(result.json())["not_compared"][-1]


def test_the_seed_makes_no_other_workload() -> None:
    other = load_test("", replace(PUT, seed=7), a=FAST)
    assert compare(load_test(a=FAST), other, slo=SLO).verdict == "passed"


def test_compactions_that_were_left_out_are_a_difference() -> None:
    workload = read_workload("put", compact_interval=1)
    [compacted] = rounds(100)
    compacted.operations["compact"] = compacted.operations["put"]
    with pytest.raises(ConfigError, match=r"operations\.compact\.kind"):
        compare(load_test("", workload, a=[compacted]), load_test("", workload, a=FAST), slo=SLO)


# --- outputs --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rate", "new", "said", "not_said"),
    [
        (500, SLOW, r"same rate\.\nWorse: put has .* 2\.45 × .* p99", "throughput|Unclear|Better"),
        (
            500,
            rounds(245, 245, 245, count=250),
            r"Worse: put has 0\.5 × .* throughput",
            "same rate",
        ),
        (0, SLOW, r"Unclear: put has 1 × \S+ the throughput\.", "same rate"),
        (0, rounds(50, 51, 49, count=900), r"Better: put has 1\.8 × .* 0\.5 ×", "Worse|Unclear"),
        (0, rounds(30, 3000), r"Unclear: .*\[any ratio\] the p99", "e-0|Worse|Better"),
        (0, SLOW[:1], "A single round does not show the noise", r"\[|Worse"),
        (0, rounds(245, 245, 245, count=9), r"too few samples of put \(p99\)", "the p99"),
    ],
)
def test_the_headline_is_true(rate: int, new: list, said: str, not_said: str) -> None:
    [(text, _)] = headlines(load_test("", replace(PUT, rate=rate), a=FAST, b=new).assessment)
    assert re.search(said, text) and not re.search(not_said, text)


def mix_of(**micros: int) -> list[Measurement]:
    """Returns three rounds, with one latency for each operation."""
    measurements = []
    for noise in -1, 0, 1:
        parts = {
            name: measurement([own + noise] * 500).operations[ALL] for name, own in micros.items()
        }
        total = combine(list(parts.values()), seconds=1)
        measurements.append(replace(measurement([1]), operations=parts | {ALL: total}))
    return measurements


@pytest.mark.parametrize(
    "output", ["terminal", "markdown", "json", pytest.param("html", marks=pytest.mark.slow)]
)
def test_each_output_leads_with_the_operations(
    output: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The total shows no difference, although two of its operations do."""
    names = "write", "list", "read"
    mix = replace(
        PUT, name="mix", rate=1500, operations=dict.fromkeys(names, PUT.operations["put"])
    )
    old, new = mix_of(write=100, list=200, read=150), mix_of(write=200, list=100, read=150)
    result = load_test("p50<1s", mix, old=old, new=new)
    print_run(result.assessment)
    outputs = {
        "terminal": lambda: capsys.readouterr().out,
        "markdown": result.markdown,
        "json": lambda: result.json().decode(),
        "html": lambda: result.html().rpartition("<body>")[2],
    }
    lead = re.split("p50(?:<|&lt;)1s|Throughput per second", outputs[output]())[0]
    assert "mix: new compared with old, at the same rate." in lead
    assert re.findall(r"(\w+): (\w+) has ([\d.]+) ×", lead) == [
        ("Better", "list", "0.5"),
        ("Worse", "write", "2"),
        ("Unclear", "read", "1"),
        ("Unclear", "all", "1"),
    ]
    assert all(line in lead for line in result.summary)


def test_sweeps_are_compared_at_the_highest_load_that_both_carry() -> None:
    old, new = sweep_of({10: 100, 20: 100, 40: 100}), sweep_of({10: 100, 20: 200, 40: 400})
    new.assessment.run.capacities["a"].load = 20
    heading, worse, *_ = compare(old, new).summary
    assert heading.startswith("put at 20/s") and worse.startswith("Worse: put has 2 ×")


@pytest.mark.slow(seconds=5)
def test_all_outputs_show_the_same_verdict_and_interval() -> None:
    result = load_test(f"{SLO},rate>95%", a=FAST, b=SLOW)
    cell = tables(result.assessment)[1].rows[0][-1]
    saved = json.loads(result.json())
    low, high = saved["ratios"][-1]["interval"]
    assert cell == f"2.45 × [{low:.3g}-{high:.3g}]" and saved["verdict"] == "regressed"
    for page in result.markdown(), result.html().rpartition("<body>")[2]:
        assert page.count(cell) == 3  # the check, the headline and the table
        assert page.index("regressed") < page.index(cell)


HOSTILE = "<img src=x>`` | *a* \\| [b](c) @team\n\n# h </details> `"


def hostile_run() -> LoadTest:
    new = [measurement([100] * 500, 1, HOSTILE)]
    new[0].notes.append(HOSTILE)
    return load_test(SLO, replace(PUT, name=HOSTILE), **{"a": FAST, HOSTILE: new})


def test_names_stay_text_in_markdown() -> None:
    page = MarkdownIt("commonmark").enable("table").render(hostile_run().markdown())
    one_line = " ".join(HOSTILE.split()).replace("<", "&lt;").replace(">", "&gt;")
    assert f"><code>{one_line}</code></td>" in page
    outside = re.sub("<code>.*?</code>", "", page)
    assert not re.search("img|@team|<em|<a |<h1|`", outside) and outside.count("</details>") == 1


def test_a_long_summary_fits_into_a_comment_and_keeps_the_worst_check() -> None:
    text = load_test(SLO, **{"a": FAST, "b" * 30_000: FAST, "c": SLOW}).markdown()
    assert len(text) < 65_536 and "**regressed** ` put on c" in text and "not shown" in text


@pytest.mark.slow(seconds=5)
def test_names_stay_text_in_html() -> None:
    assert "<img" not in hostile_run().html().rpartition("<body>")[2]


# --- files ----------------------------------------------------------------------------------------


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    shutil.copytree(SAVED_BY_0_8, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    ("name", "verdict", "shown"),
    [
        ("single", "passed", "| 501 | 2.49 | 13.2 |"),
        ("two_targets", None, "kvnode / etcd"),
        ("sweep", "passed", "put at 1,000/s on 127.0.0.1:27200, p90<1s: 7.52 ms"),
        ("merged", None, "two_targets/kvnode / single"),
    ],
)
def test_what_0_8_saved_still_loads(name: str, verdict: str | None, shown: str) -> None:
    result = compare(SAVED_BY_0_8 / f"{name}.json")
    assert result.verdict == verdict and shown in result.markdown()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_that_an_editor_has_saved_again(folder: Path, encoding: str) -> None:
    text = json.dumps(json.loads(Path("sweep.json").read_bytes()), indent=2)
    Path("again.json").write_text(text, encoding, newline="\r\n")
    assert compare("again.json").json() == compare("sweep.json").json()


@pytest.mark.parametrize(
    ("pattern", "replacement"),
    [
        (r"(?s).*", ""),
        (r".{100}$", ""),
        (r"(?s).+", "[1]"),
        (r"(?s).+", '{"metrics": {}}'),
        pytest.param(r"(?s).+", "[" * 100_000, id="deep"),
        (r'"histogram":"HIST.{12}', '"histogram":"HIST'),
        (r'"all":', '"other":'),
        (r'"seconds":[\d.]+', '"seconds":0'),
        (r'"rate":[\d.]+,"key', '"rate":NaN,"key'),
        (r'"targets":\{"', '"targets":{"other'),
        (r'"measurements":\{', '"measurements":{"a":[],'),
    ],
)
def test_a_truncated_or_foreign_file_is_named(folder: Path, pattern: str, replacement: str) -> None:
    Path("bad.json").write_text(re.sub(pattern, replacement, Path("single.json").read_text()))
    with pytest.raises(ConfigError, match=r"bad\.json was not written by"):
        compare("single.json", "bad.json")


@pytest.mark.parametrize(
    ("line", "status", "said"),
    [
        ("fast fast --slo p99<+10%", 0, "Verdict: passed"),
        ("fast slow --slo p99<+10%", 11, "Regressed: put on slow, p99<+10%: 2.45 ×"),
        ("fast slow --slo p99<+10%,max<1us", 1, "Failed: put on slow, max<1us"),
        ("single.json single.json --slo p99<+10%", 12, "Inconclusive: "),
        ("fast errors", 1, "Failed: put on errors, put:errors<=0%: 7.58%"),
        ("fast single.json --slo p99<+10%", 128, "rate (500 instead of 0)"),
        ("fast --slo p99<+10%", 128, "needs a baseline"),
        ("fast --save x --report x", 128, "would overwrite --save x"),
        ("fast --save x.json --report x.json", 128, "would overwrite --save x.json"),
        ("fast --save x --report ./here/x", 128, "would overwrite"),
        ("fast --save x --report link-to-x", 128, "would overwrite"),
        ("fast --save slow --report hard-link", 128, "would overwrite"),
        ("fast slow --save here/fast", 128, "would overwrite the input fast"),
        ("fast slow --slo p99<+10% -w markdown", 11, "kvnode bench: regressed"),
        ("fast slow --slo p99<+10% -w json", 11, '"verdict":"regressed"'),
    ],
)
def test_exit_statuses(
    folder: Path, capfd: pytest.CaptureFixture[str], line: str, status: int, said: str
) -> None:
    errors = [measurement([100] * 500, 41)]
    for name, measurements in {"fast": FAST, "slow": SLOW, "errors": errors}.items():
        load_test(a=measurements).save(name)
    Path("here").symlink_to(".")
    Path("link-to-x").symlink_to("x")
    Path("hard-link").hardlink_to("slow")
    assert run_command(["bench", "compare", *line.split()]) == status
    assert said in "".join(capfd.readouterr()) and not Path("x").exists()
