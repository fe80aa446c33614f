"""Reading workload files, and the plans that are drawn from them."""

import gc
import itertools
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from kvnode.base.errors import ConfigError
from kvnode.loadgen.request_plans import plans
from kvnode.loadgen.workload import (
    BUILT_IN,
    KeyShape,
    Watchers,
    Workload,
    WorkloadOperation,
    read_workload,
)
from tests.support.paths import ROOT

KEYS = "keys: {a: {}}\n"
PUT = "operations: {x: {kind: put}}\n"
GUIDE = ROOT / "docs/guides/run-a-load-test.md"
REFERENCE = ROOT / "docs/reference/load-generator.md"


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "must be a mapping"),
        ("keys: [\n", "line 2"),
        ("\udcff", "invalid start byte"),
        (KEYS, "missing required field `operations`"),
        (KEYS + PUT + "client: 5", "unknown field `client`"),
        (KEYS + PUT + "clients: 0", ">= 1 at `clients`"),
        (KEYS + PUT + "duration: soon", "`duration` must be a duration"),
        (KEYS + PUT + "duration: 0", "never end"),
        (KEYS + PUT + "rate: .nan", "at `rate`"),
        (KEYS + PUT + "watchers: [{keys: b}]", "`keys: b` must name one of a"),
        (PUT + "keys: {a: {count: many}}", "keys.a: Expected `int`"),
        (PUT + "keys: {a: {count: 2 per node}}", "needs a number of `nodes`"),
        (PUT + "keys: {a: {value_size: 1GiB}}", "larger than"),
        ("keys: {a: {}, b: {value_size: 1GiB}}\noperations: {x: {kind: put, keys: a}}", "keys.b: "),
        (KEYS + "operations: {x: {kind: put}, x: {kind: range}}", "`x` appears twice (line 2)"),
        (PUT + "keys: {a/b: {}}", "can't be a name"),
        (KEYS + "operations: {x: {kind: putt}}", "operations.x: `kind: putt` must be one of put"),
        (
            KEYS + "operations: {x: {kind: put, distribution: zipf}}",
            "must be one of uniform, zipfian",
        ),
        (KEYS + "operations: {x: {kind: put, limit: 5}}", "`limit` is only for"),
        (KEYS + "operations: {x: {kind: put, rate: 5, every: 1s}}", "only one of"),
        (KEYS + "operations: {x: {kind: keep-alive}}", "no `leases`"),
        (KEYS + "operations: {x: {kind: compact}}", "needs `every`"),
    ],
)
def test_a_mistake_gets_one_sentence(tmp_path: Path, text: str, complaint: str) -> None:
    path = tmp_path / "bad.yaml"
    path.write_text(text, errors="surrogateescape")
    with pytest.raises(ConfigError, match=r"\A.*bad.yaml: .*\Z") as raised:
        read_workload(str(path))
    assert complaint in str(raised.value)


def test_kubernetes_grows_with_its_nodes() -> None:
    workload = read_workload("kubernetes", nodes=5000)
    assert (workload.keys["leases"].count, workload.operations["node-lease"].rate) == (5000, 500)
    gc.collect()  # see workload.Span


@pytest.mark.parametrize(
    ("name", "change"),
    [("put", "nodes"), ("put", "limit"), ("range", "txn_ops"), ("kubernetes", "rate")],
)
def test_a_change_without_an_effect_is_refused(name: str, change: str) -> None:
    with pytest.raises(ConfigError, match=change):
        read_workload(name, **{change: 5})


def test_the_pages_have_a_valid_example_and_every_field(tmp_path: Path) -> None:
    text = REFERENCE.read_text()
    (tmp_path / "shop.yaml").write_text(re.findall(r"(?s)```yaml\n(.*?)```", GUIDE.read_text())[-1])
    assert read_workload(str(tmp_path / "shop.yaml")).watchers
    assert not [
        field
        for kind in (Workload, KeyShape, WorkloadOperation, Watchers)
        for field in kind.__struct_fields__
        if f"`{field}`" not in text
    ]


def drawn(name: str, **changes: Any) -> np.ndarray:
    workload = read_workload(name, **changes)
    endless = plans(workload, dict(enumerate(workload.operations.values())), workload.rate)
    return np.hstack(list(itertools.islice(endless, 50)))


def test_a_plan_follows_the_rate_the_weights_and_zipfs_law() -> None:
    due, operation, key, _ = drawn("ycsb-b", count=1000, rate=2000)
    assert set(np.diff(due)) == {500_000}
    assert operation.mean() == pytest.approx(0.05, rel=0.1)
    counts = np.bincount(key)
    assert len(counts) == 1000
    assert counts[0] / counts[1] == pytest.approx(2**0.99, rel=0.1)


@pytest.mark.parametrize("count", [10_000, 100_000, 10_000_000])
def test_the_ten_hottest_keys_get_the_share_that_ycsb_gives_them(count: int) -> None:
    keys = drawn("ycsb-c", count=count)[2]
    assert np.sort(np.unique(keys, return_counts=True)[1])[-10:].sum() / len(keys) == pytest.approx(
        0.12, abs=0.005
    )


@pytest.mark.parametrize("every", [2, 0.3, 7, 0.001])
@pytest.mark.parametrize(("warm_up", "duration"), [(1, 1), (0, 1), (0.02, 0.1), (0.5, 3)])
def test_a_schedule_goes_on_across_rounds(every: float, warm_up: float, duration: float) -> None:
    workload = read_workload("put")
    start_ns, duration_ns = round(warm_up * 1e9), round(duration * 1e9)
    operations = dict(enumerate(workload.operations.values()))

    def measured(elapsed_ns: int, length_ns: int) -> list[int]:
        endless = plans(workload, operations, 1 / every, elapsed_ns=elapsed_ns)
        near = itertools.takewhile(lambda plan: plan[0, 0] < start_ns + length_ns, endless)
        due = np.hstack([[], *(plan[0] for plan in near)])
        return (due[(start_ns <= due) & (due < start_ns + length_ns)] + elapsed_ns).tolist()

    by_round = [measured(number * duration_ns, duration_ns) for number in range(20)]
    assert [*itertools.chain(*by_round)] == measured(0, 20 * duration_ns)


def test_the_seed_decides_the_plan() -> None:
    assert (drawn("ycsb-a") == drawn("ycsb-a")).all()
    assert (drawn("ycsb-a") != drawn("ycsb-a", seed=2)).any()


def test_keys_are_written_first_only_if_the_load_needs_them() -> None:
    def preloaded(name: str, **changes: bool) -> list[str]:
        return [name for name, keys in read_workload(name, **changes).keys.items() if keys.preload]

    assert not any(map(preloaded, ("put", "txn", "watch", "lease", "bulk")))
    assert all(map(preloaded, ("range", "list", "ycsb-a", "ycsb-f")))
    assert preloaded("put", preload=True) and preloaded("watch", prev_kv=True)
    assert not preloaded("range", preload=False)
    assert {*read_workload("kubernetes").keys} - {*preloaded("kubernetes")} == {"idle"}


def test_only_kubernetes_fills_the_store_by_default() -> None:
    for name in BUILT_IN.keys() - {"kubernetes"}:
        for keys in read_workload(name).keys.values():
            assert not keys.preload or keys.count * max(keys.value_sizes) < 3_000_000, name
