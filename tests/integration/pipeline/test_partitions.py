"""Tables in the layout of Spark and Hive, such as region=eu/part-0.csv."""

import pytest

from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files

pytestmark = on_one_store

NULL = "__HIVE_DEFAULT_PARTITION__"
JOB_FILES = {"_metadata": "", "_SUCCESS": "", "_started_7": "", "_committed_7": '{"added": []}'}


@pytest.mark.parametrize(
    ("extension", "row", "flags"),
    [
        ("csv", "sku\nNAME", "--key-template {sku}"),
        ("jsonl", '{"key": "NAME", "value": ""}', ""),
    ],
)
def test_the_files_of_a_job_are_skipped(
    store: StoreUnderTest, extension: str, row: str, flags: str
) -> None:
    store.put({"/p/a": "", "/p/b": "", "/p/gone": ""})
    for folder in "t", "t/eu":
        write_files(folder, JOB_FILES | {f"_temporary/0/part-0.{extension}": row})
    write_files("t", {f"_part.{extension}": row.replace("NAME", "a")})
    write_files("t", {f"_temporary_2/part.{extension}": row.replace("NAME", "b")})
    assert "Warning" not in store.run(f"import t --prefix /p --prune {flags}")
    assert [*store.contents()] == ["/p/a", "/p/b"]


def test_an_empty_part_that_is_named_as_json(store: StoreUnderTest) -> None:
    store.put({"/p/a": "", "/p/gone": ""})
    write_files("t", {"part-0.json": '{"sku": "a"}', "part-1.json": ""})
    command = "import t --prefix /p --prune --key-template {sku} --allow-empty"
    store.refused(command, 3)
    store.run(f"{command} --format jsonl")
    assert [*store.contents()] == ["/p/a"]


def test_settings_with_such_names_are_read(store: StoreUnderTest) -> None:
    write_files(
        "c", {"_temporary/a.yml": "b: 1", "_started_at.yml": "b: 1", "env=eu/a.yml": "b: 1"}
    )
    assert "Warning" not in store.run("import c")
    assert [*store.contents()] == ["_started_at/b", "_temporary/a/b", "env=eu/a/b"]


@pytest.mark.parametrize(
    ("path", "text", "row"),
    [
        ("region=eu/a.csv", "sku\n1", '{"sku":"1","region":"eu"}'),
        ("day=01/region=eu/a.tsv", "sku\n1", '{"sku":"1","day":"01","region":"eu"}'),
        ("day=2/region=eu/a.json", '{"sku": 1, "day": 1.0}', '{"sku":1,"day":1.0,"region":"eu"}'),
        ("region=us/a.csv", "sku;Region\n1;eu", '{"sku":"1","Region":"eu"}'),
        ("region=eu/a%3Ab=%2F/a.json", '[{"sku": 1}]', '{"sku":1,"region":"eu","a:b":"/"}'),
        (f"region=eu/n={NULL}/a.jsonl", '{"sku": 1}', '{"sku":1,"region":"eu","n":null}'),
        (f"region=eu/n={NULL}/a.csv", "sku,b\n1,\n ,\n", '{"sku":"1","b":"","region":"eu","n":""}'),
    ],
)
def test_the_folders_are_columns(store: StoreUnderTest, path: str, text: str, row: str) -> None:
    write_files("t", {path: text, "region=us/empty.jsonl": ""})
    store.run("import t --key-template {region}/{sku}")
    assert store.contents() == {"eu/1": row}


@pytest.mark.parametrize(
    ("path", "text", "reason"),
    [
        ("region=eu.csv", "sku\n1", "{region} is missing"),
        (f"region={NULL}/a.jsonl", '{"sku": 1}', "{region} is null"),
        ("region=a/region=b/a.csv", "sku\n1", "two folders"),
        ("region=%ff/a.csv", "sku\n1", "not UTF-8"),
        ("region=eu/a.csv", "sku\n1\nsku", "header is repeated"),
    ],
)
def test_an_invalid_part(store: StoreUnderTest, path: str, text: str, reason: str) -> None:
    write_files("t", {path: text})
    assert reason in store.refused("import t --key-template {region}/{sku}", 3)
