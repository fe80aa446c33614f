"""The input of batch jobs, through the commands and through Python."""

import json
from pathlib import Path

import pytest

from kvnode import RequestError, pipeline
from kvnode.base.limits import MIB, PUBLISH_CHANGES_MAX
from tests.integration.pipeline.store import StoreUnderTest, on_one_store


@on_one_store
@pytest.mark.parametrize("count", [20, 21, 1500])
def test_many_errors_are_counted(store: StoreUnderTest, count: int) -> None:
    Path("a.jsonl").write_text("bad\n" * count)
    for command in "validate", "import", "import --on-error skip --rejects rejects":
        printed = store.refused(f"{command} a.jsonl", 3)
        assert printed.count("not JSON") == 20 and "a.jsonl:1:" in printed
        assert (f"... and {count - 20:,} more" in printed) == (count > 20)
    assert len(Path("rejects").read_text().splitlines()) == count
    comment = store.run("diff a.jsonl --on-error skip -w markdown", 2)
    assert "skipped a.jsonl:1:" in comment and f"{count - 10:,} more warnings" in comment
    with pytest.raises(pipeline.SourceError) as raised:
        pipeline.validate(
            {str(number): "" for number in range(count)},
            schema={"additionalProperties": {"type": "integer"}},
        )
    assert len(raised.value.problems) == count and len(repr(raised.value)) < 3000


@pytest.mark.smoke
def test_a_table_is_planned_and_pruned(store: StoreUnderTest) -> None:
    flags = "--prefix /p --prune --key-template {region}/{sku}"
    store.run(f"import {flags}", stdin="region,sku\neu,a\nus,a\n")
    Path("a.json").write_text('[{"region": "eu", "sku": "a"}]')
    assert "1 to delete, 1 unchanged" in store.run(f"diff a.json {flags} --save a.plan", 1)
    store.run("import --plan a.plan")
    assert store.contents() == {"/p/eu/a": '{"region":"eu","sku":"a"}'}
    assert "<stdin>:3" in store.refused(f"import {flags}", 3, stdin="region,sku\neu,b\neu,\n")
    Path("a.csv").write_text("region,sku\n")
    assert "--allow-empty" in store.refused(f"import a.csv {flags}")


@pytest.mark.parametrize("store", ["native"], indirect=True)
def test_batches_take_a_mapping_and_name_the_call_for_more(store: StoreUnderTest) -> None:
    assert store.client.put_batch({"ab": "1", b"cd": b"2"})
    with pytest.raises(RequestError, match=r"pipeline.plan.*atomic=False"):
        store.client.publish(dict.fromkeys(map(str, range(PUBLISH_CHANGES_MAX + 1)), ""))
    with pytest.raises(RequestError, match="too large") as raised:
        store.client.publish({"a": bytes(2 * MIB)})
    assert "pipeline" not in str(raised.value)
    assert store.contents() == {"ab": "1", "cd": "2"}


def test_history_refuses_a_unix_time(store: StoreUnderTest) -> None:
    store.put({"a": "1"})
    assert not pipeline.history(store.client, since=store.revision + 1, until=store.revision + 9)
    for since in store.revision + 2, 1_800_000_000:
        with pytest.raises(pipeline.PipelineError, match="future revision"):
            pipeline.history(store.client, since=since)


@on_one_store
@pytest.mark.parametrize(
    "options", [{}, {"exact": True}, {"lists": "numbered"}, {"json_depth": 1}, {"override": True}]
)
def test_nested_data_is_read_like_its_json_file(store: StoreUnderTest, options: dict) -> None:
    data = {"db": {"port": 80, "a/b": [1.5, {"é": None}], "empty": {}}, "on": True, "name": "x"}
    Path("a.json").write_text(json.dumps(data))
    assert pipeline.plan(store.client, data, prefix="/p", **options).apply().added >= 3
    assert not pipeline.plan(store.client, "a.json", prefix="/p", prune=True, **options)
    with pytest.raises(TypeError, match="not bytes"):
        pipeline.validate({"db": {"port": b"80"}}, **options)


@pytest.mark.parametrize(
    "text",
    [
        '{"a": "1", "b/c": "x"}',
        '{"commit": 1234e567, "b": [-1e999]}',
        '{"a": 1, "b": {"c": 1.10, "d": [1e3, -0, 0.1234567890123456789]}}',
    ],
)
def test_an_exact_plan_of_nested_data(store: StoreUnderTest, text: str) -> None:
    store.run("import - --format json --exact --prefix /p", stdin=text)
    with store.client.mirror("/p/") as mirror:
        data = mirror.nested(exact=True)
    assert not pipeline.plan(store.client, data, prefix="/p", prune=True, exact=True)
    before = store.contents()
    pipeline.plan(store.client, data | {"a": 1.0}, prefix="/p", exact=True).save("a.plan")
    store.run("import --plan a.plan")
    assert store.contents() == before | {"/p/a": "1.0"}


@on_one_store
def test_an_exact_plan_of_a_nested_table(store: StoreUnderTest) -> None:
    store.run("import - --exact --prefix /p --key-template {sku}", stdin=r'{"sku": "a\/b"}')
    with store.client.mirror("/p/") as mirror:
        data = mirror.nested(exact=True)
    assert not pipeline.plan(store.client, data, prefix="/p", prune=True, exact=True, json_depth=1)


@on_one_store
def test_an_exact_plan_replaces_values_that_only_look_the_same(store: StoreUnderTest) -> None:
    for name, value in {"flag": b"1", "word": b"x", "binary": b"\xff", "number": b"1.10"}.items():
        store.client.put(f"/p/{name}", value)
    data = {"flag": True, "word": "x", "binary": 1, "number": 1.1}
    pipeline.plan(store.client, data, prefix="/p", exact=True).apply()
    assert [store.contents()[f"/p/{name}"] for name in data] == ["true", '"x"', "1", "1.10"]
