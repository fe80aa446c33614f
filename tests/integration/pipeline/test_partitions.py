"""Tables in the layout of Spark and Hive, such as region=eu/part-0.csv."""

from __future__ import annotations

import gzip
import json
import re
import subprocess

import pytest

from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files

pytestmark = on_one_store

JOB_FILES = {"_SUCCESS": "", "_started_7": "", "_committed_7": '{"added": []}'}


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
    ("path", "text", "lost"),
    [
        ("region=eu/a.csv", "sku\n1", "region"),
        ("day=1/region=eu/a.tsv", "sku\n1", "day, region"),
        ("day=1/region=eu/a.json", '{"sku": 1, "day": 1}', "region"),
        ("region=eu/a.csv", "sku;region\n1;eu", None),
        ("a%3Ab=1/a.json", '[{"sku": 1, "a:b": 1}]', None),
        ("region=eu.csv", "sku\n1", None),
    ],
)
def test_a_column_that_is_only_in_the_name_of_a_folder(
    store: StoreUnderTest, path: str, text: str, lost: str | None
) -> None:
    write_files("t", {path: text, "region=us/empty.jsonl": ""})
    printed = store.run("import t --key-template {sku}", 3 if lost else 0)
    assert re.findall(r"a folder's name \((.*?)\)", printed) == ([lost] if lost else [])
    store.run(f"import t/{path} --key-template {{sku}}")


@pytest.mark.clients
@pytest.mark.usefixtures("with_frames")
@pytest.mark.parametrize(
    ("extension", "part", "fields"),
    [
        ("csv", 'sku,n,note\nNAME,1.10,"a,""b"""\n', '"n":"1.10","note":"a,\\"b\\""'),
        ("tsv", "sku\tn\tnote\nNAME\t\tNA\n", '"n":"","note":"NA"'),
        (
            "jsonl",
            '{"sku":"NAME","n":1.10,"at":"2027-01-05T12:00:00Z","o":{"a":null}}\n',
            '"n":1.10,"at":"2027-01-05T12:00:00Z","o":{"a":null}',
        ),
    ],
)
def test_the_conversion(store: StoreUnderTest, extension: str, part: str, fields: str) -> None:
    files: dict[str, str | bytes] = {
        f"region=eu/shop=01/part-0.{extension}": part.replace("NAME", "007"),
        f"region=eu/shop=01/part-1.{extension}": "",
        f"region=eu/shop=01/.part-0.{extension}.crc": "crc",
        f"region=eu/shop=01/_temporary/part-2.{extension}": part,
        f"_temporary/region=eu/shop=01/part-2.{extension}": part,
        f"region=a%3Ab/shop=02/part-0.{extension}.gz": gzip.compress(part.encode()),
    }
    write_files("t", files)
    write_files("t/region=eu/shop=01", JOB_FILES)
    template = "--key-template {region}/{shop}/{sku}"
    [command] = {*re.findall("`(duckdb .*)`", store.refused(f"import t {template}", 3))}
    assert command in store.run("validate t --key-template {sku}", 3)
    subprocess.run(command.replace("FOLDER", "t"), shell=True, check=True, timeout=100)
    [output] = re.findall(r"table\.\w+", command)
    assert "Warning" not in store.run(f"import {output} {template}")
    rows = store.contents()
    assert [*rows] == ["a:b/02/NAME", "eu/01/007"] and fields in rows["eu/01/007"]
    assert json.loads(rows["eu/01/007"]).keys() >= {"region", "shop"}
