"""Follows the advice in the importer's messages, and checks the data that it leads to.

The advice to run another program is followed in test_advised_programs.py.
"""

import gzip
import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from kvnode.client.messages import Data
from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import DATA, write_files

pytestmark = on_one_store

CONSUL = '[\n{"key": "f/", "value": null},\n{"key": "a", "value": "MQ=="}]'
CONSUL_LINE = '{"key": "a", "flags": 0, "value": "MQ=="}'
ETCDCTL = '{"header": {"cluster_id": 1}, "kvs": [{"key": "YQ==", "value": "MQ=="}], "count": 1}'
RECORD = '{"key": "a", "value": "1"}\n'
GZIP_RECORD = gzip.compress(RECORD.encode(), mtime=0)
CSV = "sku,b\n007,NA\n"
ROW = '{"sku":"007","b":"NA"}'
TEMPLATE = "--key-template {sku}"


@pytest.mark.parametrize(
    ("name", "text", "arguments", "status", "advice", "expected"),
    [
        ("x", CONSUL, "-", 6, "--format consul", {"a": "1"}),
        ("x", f"[{CONSUL_LINE}]", "-", 6, "--format consul", {"a": "1"}),
        ("x.json", CONSUL, "c/x.json", 3, "--format consul", {"a": "1"}),
        ("x", ETCDCTL, "-", 6, "--format etcdctl", {"a": "1"}),
        ("x", '{"a": 1}', "-", 6, "--format json", {"a": "1"}),
        ("x.json", RECORD * 2, "c --override", 3, "--format jsonl", {"a": "1"}),
        ("x.yml", "a: 1\n---\na: 2", "c", 3, "--documents 1", {"x/a": "1"}),
        ("x.yml", "a: 1\n---\na: 2", "c", 3, "--format files", {"x.yml": "a: 1\n---\na: 2"}),
        ("x.yml", "text", "c", 3, "--format files", {"x.yml": "text"}),
        ("x.txt", "text", "c", 6, "--format files", {"x.txt": "text"}),
        ("x", "1\n", "c --strip-newline", 128, "--format files", {"x": "1"}),
        ("x.env", "a=1\na=2", "c", 3, "--override", {"x/a": "2"}),
        ("x", "Salted__", "c --format files", 6, "--allow-encrypted", {"x": "Salted__"}),
        ("x.env", "a=ENC(1)", "c", 3, "--allow-encrypted", {"x/a": "ENC(1)"}),
        ("x.json", RECORD, "c", 3, "--format jsonl", {"a": "1"}),
        ("x.env", "a=1", "c --max-rate 99", 128, "--no-atomic", {"x/a": "1"}),
    ],
)
def test_a_flag(
    store: StoreUnderTest,
    name: str,
    text: str,
    arguments: str,
    status: int,
    advice: str,
    expected: dict,
) -> None:
    write_files("c", {name: text})
    printed = store.run(f"import {arguments}", status, stdin=text)
    assert advice in printed and not ("MQ==" in text and "--key-template" in printed)
    store.client.delete("", prefix=True)
    assert "Warning" not in store.run(f"import {arguments} {advice}", stdin=text)
    assert store.contents() == expected


@pytest.mark.parametrize(
    ("name", "text", "status", "advice", "edited", "value"),
    [
        ("x.jsonl", '{"key": "a", "value": 1}', 3, "in quotes", RECORD, "1"),
        ("x.jsonl", '{"key": "a", "key_b64": "", "value": "1"}', 3, "remove one", RECORD, "1"),
        ("x.gz", GZIP_RECORD[:-1], 3, "create it again", GZIP_RECORD, "1"),
        ("x.json", '{"a": NaN}', 3, "write null", '{"a": null}', "null"),
        ("x.json", ETCDCTL[:-1] + ', "more": true}', 3, "without --limit", ETCDCTL, "1"),
        ("appsettings.json", '{/* "a": 1}', 3, "must be closed", '{/**/ "a": 1}', "1"),
        ("x.yml", "a: *b", 3, "in quotes", "a: '*b'", "*b"),
        ("x.yml", "a: !b", 3, "in quotes", "a: '!b'", "!b"),
        ("x.yml", "a: !!binary 1", 3, "must be base64", "a: !!binary MQ==", "1"),
        ("x.yml", "<<: 1", 3, "needs a map", "<<: {a: 1}", "1"),
        ("x.yml", "a: [1]\na: [2]", 3, "move all items", "a: [1, 2]", "[1,2]"),
        ("x.yml", "a: {{b}}", 3, "the rendered file", "a: 1", "1"),
        ("x.yml", "a: {{b}}", 3, "add quotes", "a: '{{b}}'", "{{b}}"),
        ("x.env", "a=é".encode("cp1252"), 3, "as UTF-8", "a=é", "é"),
        ("x.env", 'a="1', 3, "the quotes", 'a="1"', "1"),
        ("x.properties", r"a=c:\users", 3, r"as \\", r"a=c:\\users", r"c:\users"),
    ],
)
def test_an_edit(
    store: StoreUnderTest, name: str, text: Data, status: int, advice: str, edited: Data, value: str
) -> None:
    write_files(".", {name: text})
    assert advice in store.run(f"import {name}", status)
    write_files(".", {name: edited})
    assert "Warning" not in store.run(f"import {name}")
    assert store.contents() == {"a": value}


@pytest.mark.parametrize(
    ("text", "status", "advice", "edited", "fields"),
    [
        ("sku\na\nsku", 3, "remove it", "sku\na", {}),
        ("a,title\nsku\na", 3, "only its first cell", "title\nsku\na", {}),
        ("sku,b\na,1,2", 3, "in quotes", 'sku,b\na,"1,2"', {"b": "1,2"}),
        ('sku,b\na,"1"2"', 3, 'written ""', 'sku,b\na,"1""2"', {"b": '1"2'}),
        ("sku,\na,1", 3, "name it in the header", "sku,b\na,1", {"b": "1"}),
        ("sku,b,b\na,1,2", 3, "rename them", "sku,b,c\na,1,2", {"b": "1", "c": "2"}),
        ('sku\tb\na\t"\n\t"', 3, "as CSV", 'sku,b\na,"\n\t"', {"b": "\n\t"}),
        ('{"sku":"a","sku":"b"}', 3, "remove one", '{"sku":"a"}', {}),
        ('{"sku":["a"]}', 3, "must be text", '{"sku":"a"}', {}),
        ('{"sku":"a","b":NaN}', 3, "write null", '{"sku":"a","b":null}', {"b": None}),
    ],
)
def test_an_edit_of_a_table(
    store: StoreUnderTest, text: str, status: int, advice: str, edited: str, fields: dict
) -> None:
    assert advice in store.run(f"import {TEMPLATE}", status, stdin=text)
    assert "Warning" not in store.run(f"import {TEMPLATE}", stdin=edited)
    assert json.loads(store.contents()["a"]) == {"sku": "a", **fields}


@pytest.mark.parametrize(
    "case",
    yaml.safe_load((DATA / "advice.yml").read_text()),
    ids=lambda case: case["advice"],
)
def test_a_change_of_the_files_or_the_command(store: StoreUnderTest, case: dict) -> None:
    write_files(".", case["files"])
    subprocess.run(case.get("prepare", ""), shell=True, check=True)
    store.put(case.get("stored", {}))
    assert case["advice"] in store.run(f"import {case['arguments']}", case["status"])
    if case["status"] == 0:
        store.client.delete("", prefix=True)
    subprocess.run(case.get("repair", ""), shell=True, check=True)
    assert "Warning" not in store.run(f"import {case.get('new_arguments', case['arguments'])}")
    assert store.contents() == case["expected"]


def test_the_advice_for_a_saved_plan(store: StoreUnderTest) -> None:
    write_files(".", {"a.jsonl": RECORD})
    assert "`kvnode diff --save FILE`" in store.refused("import --plan a.jsonl")
    store.run("diff a.jsonl --save a.plan", 1)
    assert "`kvnode import --plan FILE`" in store.refused("import a.plan", 6)
    store.put({"a": "2"})
    assert "make a new plan" in store.refused("import --plan a.plan", 1)
    store.run("diff a.jsonl --save a.plan", 1)
    store.run("import --plan a.plan")
    assert store.contents() == {"a": "1"}


def test_the_safeguards(store: StoreUnderTest) -> None:
    store.put({"/p/gone": "1"})
    write_files(".", {"a.jsonl": RECORD, "c/README": "", "empty.jsonl": ""})
    Path("c/a.jsonl").symlink_to("../a.jsonl")
    command = "import c --prefix /p --prune"
    for status, advice in (6, "--allow-links"), (1, "--max-deletes 1"):
        assert advice in store.refused(command, status)
        command += f" {advice}"
    store.run(command)
    assert store.contents() == {"/p/a": "1"}
    assert "--allow-empty" in store.refused("import empty.jsonl --prefix /p --prune")
    store.run("import empty.jsonl --prefix /p --prune --allow-empty --max-deletes 1")
    assert not store.contents()


@pytest.mark.parametrize(
    ("name", "text", "keys"),
    [
        ("a.csv", "code,id\nx,1\n,2", ["1", "2"]),
        ("a.csv", "price,a,same,b\n0.1,x,s,1\n0.2,x,s,2\n0.3,y,s,1", ["x/1", "x/2", "y/1"]),
        ("a.csv", "country,1999,2000\nx,1,2", ["x"]),
        ("a.csv", ",{a},it's\n0,1,x", ["x"]),
        ("a.jsonl", '{"a":1,"b":1,"c":[],"id":0}\n{"a":null,"c":[1],"id":1}', ["0", "1"]),
        ("a.json", '[{"key": "a", "value": "plain text"}]', ["a"]),
        ("a.json", '[{"key": "a", "value": 1234}]', ["a"]),
    ],
)
def test_the_suggested_template(
    store: StoreUnderTest, name: str, text: str, keys: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.pipeline.source.decoding.text._START_CHARACTERS", 1)
    write_files(".", {name: text})
    [advice] = re.findall(
        "--key-template '.*'(?: --value-field value)?(?=;)", store.refused(f"import {name}", 3)
    )
    store.run(f"import {name} {advice}")
    assert [*store.contents()] == keys


@pytest.mark.parametrize("text", ["1,Ann\n2,Bob", "x,-3.5\ny,4", "2027-01-05,x\n2027-01-06,y"])
def test_no_template_is_suggested_without_a_header(store: StoreUnderTest, text: str) -> None:
    printed = store.refused("import --format csv", 3, stdin=text)
    assert "must be the header" in printed and "as in" not in printed


def test_no_advice_beyond_the_evidence(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.pipeline.source.parsing.table_hints._SAMPLE_ROWS", 2)
    assert "checked only" not in store.refused("import", 6, stdin="a,b\n1,\n2,")
    assert "the first 2 rows" in store.refused("import", 6, stdin="a,b\n1,\n2,\n2,")
    assert "row number" in store.refused("import", 6, stdin="a,b\n1,\n1,2")
    assert "template" not in store.refused("import", 3, stdin=RECORD + '{"key": "b", "vlue": ""}')
    assert "save it as a file" in store.refused("import --format files", 3, stdin="text")
    response = '[{"Key": "a", "Value": "MQ==", "ModifyIndex": 1}]'
    assert "consul kv export" in store.refused("import", 6, stdin=response)


@pytest.mark.parametrize(
    ("start", "kind"),
    [
        (b"PAR1\x15\0", "Parquet"),
        (b"PK\3\4\0xl/workbook.xml", "Excel"),
        (b"\xd0\xcf\x11\xe0", "Excel"),
        (b"\x80\x04\x95", "binary data"),
    ],
)
def test_binary_data_is_not_taken_for_text(store: StoreUnderTest, start: bytes, kind: str) -> None:
    printed = store.refused(f"import {TEMPLATE} --on-error skip", 3, stdin=start)
    assert kind in printed and "iconv" not in printed
    store.run(f"import {TEMPLATE}", stdin="PAR1,sku\n\1,a")


def test_a_table_comes_back(store: StoreUnderTest) -> None:
    store.run(f"import --prefix /p {TEMPLATE}", stdin=gzip.compress(CSV.encode()))
    store.put({"/p_old/007": ROW})
    [command] = re.findall("`kvnode (.*) >", store.refused("export --prefix /p --format csv", 128))
    assert store.run(command) == ROW + "\n"


@pytest.mark.parametrize("name", ["a.json.gz", "a.yml.gz"])
def test_an_export_that_is_only_named_as_gzip(store: StoreUnderTest, name: str) -> None:
    store.put({"/p/a": "1"})
    store.run(f"export --prefix /p -o {name}")
    store.run(f"import {name} --prefix /q")
    assert store.contents() == {"/p/a": "1", "/q/a": "1"}


@pytest.mark.parametrize(
    "name",
    [
        "b.csv.zst",
        "x=1/[b], *",
        "LICENSE.csv.zst",
        "licenses.txt",
        "LICENSE_0001_part_00",
        "LICENSE.gz",
        "NOTICE-2.orc",
        "NOTICE_0001.txt",
        "LICENSE.001",
        "LICENSES/part-00001.txt",
    ],
)
def test_a_file_that_cannot_be_read_is_refused(store: StoreUnderTest, name: str) -> None:
    harmless = ["_SUCCESS", ".a.crc", "readme.md", "LICENCE", "LICENSE-MIT", "COPYING", ".d/x.zst"]
    harmless += ["readme.de.md", "LICENSE-DATA", "d/License-MIT.txt", "LICENSES/CC-BY-4.0.txt"]
    harmless += ["LICENSE-2.0", "LICENSE.APACHE2", "COPYING.LESSER", "MIT-LICENSE", "UNLICENSE"]
    write_files("t", {name: b"\x28\xb5\x2f\xfd", **dict.fromkeys(harmless, "")})
    flags = f"t --prefix /p --prune {TEMPLATE} --max-deletes 100% --allow-empty"
    assert "zstd -dc" in store.refused(f"import {flags}", 6)
    write_files("t", {"a.csv.gz": gzip.compress(CSV.encode())})
    [(path, advice)] = re.findall(
        "(?m)^(t/.*): this file .* (--ignore .*)", store.refused(f"import {flags}", 6)
    )
    assert path == f"t/{name}"
    store.run(f"import {flags} {advice}")
    assert store.contents() == {"/p/007": ROW}
