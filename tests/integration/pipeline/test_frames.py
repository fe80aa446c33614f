"""A data frame is planned, pruned and undone like CSV. A plan reports its progress."""

import io
from pathlib import Path

import polars
import pytest

from kvnode import pipeline
from kvnode.base import limits
from tests.integration.pipeline.store import on_one_store

pytestmark = on_one_store


def plan_of(store, prices, **options):
    frame = polars.DataFrame({"sku": [*prices], "price": [*prices.values()]})
    table = pipeline.Table(frame, key_template="{sku}")
    return pipeline.plan(store.client, table, prefix="/p/", prune=True, **options)


def test_a_prune_a_saved_plan_and_an_undo(store):
    plan_of(store, {"a": 1.5, "b": 2.5, "c": 3.5}).apply()
    before = store.contents()
    plan_of(store, {"a": 1.5, "b": 2.0, "d": None}).save("night.plan")
    result = pipeline.load_plan(store.client, "night.plan").apply()
    assert (result.added, result.changed, result.deleted) == (1, 1, 1)
    assert store.contents()["/p/b"] == '{"sku":"b","price":2.0}'
    with pytest.raises(pipeline.PipelineError, match="allow_empty_source"):
        plan_of(store, {}).apply()
    pipeline.plan_revert(store.client, result.revisions, prefix="/p/").apply()
    assert store.contents() == before


def test_the_command_reads_parquet(store):
    data, frame = io.BytesIO(), polars.DataFrame({"sku": ["007"], "n": [2**53 + 1]})
    frame.write_parquet(data)
    store.run("import --prefix /p --key-template {sku}", stdin=data.getvalue())
    assert store.contents() == {"/p/007": '{"sku":"007","n":9007199254740993}'}
    Path("t").mkdir()
    frame.write_parquet("t/part-0.snappy.parquet")
    frame.clear().write_parquet("t/part-1.snappy.parquet")
    assert "Parquet needs --key-template" in store.refused("import t", 6)
    command = "import t --prefix /p --prune --key-template {sku}"
    assert "--allow-empty" in store.refused(command, 3)
    assert "1 unchanged" in store.run(f"{command} --allow-empty")


@pytest.mark.parametrize("atomic", [True, False])
def test_each_stage_ends_at_its_total(store, atomic):
    prices = dict.fromkeys(map(str, range(20_000)), 1.5)
    for written in len(prices), 0:
        calls = []
        plan_of(store, prices, progress=lambda *call: calls.append(call)).apply(atomic=atomic)  # noqa: B023
        last_calls = {stage: (done, total) for stage, done, total in calls}
        assert last_calls.pop("writing") == (written, written) == calls[-1][1:]
        assert last_calls == dict.fromkeys(["reading", "sorting", "comparing"], (20_000, 20_000))


def test_an_atomic_plan_that_is_too_large_fails_before_its_comparison(store, monkeypatch):
    def stages_until_refusal(prices):
        stages = set()
        with pytest.raises(pipeline.PipelineError, match="too large to be atomic"):
            options = {"check_atomic": True, "progress": lambda stage, *_: stages.add(stage)}
            plan_of(store, prices, **options).apply()
        return stages

    with monkeypatch.context() as patch:
        patch.setattr(limits, "PUBLISH_BYTES_MAX", 100)
        assert "comparing" not in stages_until_refusal({"a": "x" * 100})
    monkeypatch.setattr(limits, "PUBLISH_CHANGES_MAX", 3)
    assert "comparing" not in stages_until_refusal(dict.fromkeys("abcd", 1))
    assert "adds at least 4" in store.refused("import --key-template {k}", stdin="k\na\nb\nc\nd")
    assert plan_of(store, dict.fromkeys("abc", 1), check_atomic=True).apply().added == 3
    assert plan_of(store, dict.fromkeys("abcdef", 1), check_atomic=True).apply().added == 3
    assert "comparing" in stages_until_refusal(dict.fromkeys("abcdef", 2))


def test_parquet_that_is_too_large_fails_from_its_footer(store, monkeypatch):
    def plan(**options):
        keys_read.clear()
        files = pipeline.Files("t", key_template="{k}")
        options |= {"check_atomic": True, "progress": lambda _, done, __: keys_read.append(done)}
        return pipeline.plan(store.client, files, prefix="/p/", **options)

    def write(*parts):
        for number, keys in enumerate(parts):
            polars.DataFrame({"k": keys}).write_parquet(f"t/{number}.parquet")

    keys_read = []
    monkeypatch.setattr(limits, "PUBLISH_CHANGES_MAX", 3)
    Path("t").mkdir()
    write(["a", "b", "c", "d"])
    with pytest.raises(pipeline.PipelineError, match="adds at least 4 keys"):
        plan()
    assert not any(keys_read)
    assert plan(exclude="d").summary.added == 3
    write(["a", "b", "c", "c"])
    assert plan(override=True).summary.added == plan(skip_invalid=True).summary.added == 3
    write(["a", "b"], ["c", "d"])
    with pytest.raises(pipeline.PipelineError, match="adds at least 4 keys"):
        plan()
    assert max(keys_read) == 2
    store.put({"/p/a": "1"})
    assert plan().summary.added == 3
