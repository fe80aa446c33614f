"""Follows the advice in the importer's messages, and checks the data that it leads to."""

from __future__ import annotations

import gzip
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvnode import pipeline
from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files

pytestmark = on_one_store

CONSUL = '[\n{"key": "f/", "value": null},\n{"key": "a", "value": "MQ=="}]'
CONSUL_LINE = '{"key": "a", "flags": 0, "value": "MQ=="}'
ETCDCTL = '{"header": {"cluster_id": 1}, "kvs": [{"key": "YQ==", "value": "MQ=="}], "count": 1}'
RECORD = '{"key": "a", "value": "1"}\n'
CSV = "sku,b\n007,NA\n"
ROW = '{"sku":"007","b":"NA"}'
TEMPLATE = "--key-template {sku}"


def run_quoted_command(message: str, **placeholders: str) -> None:
    command = message.split("`")[1]
    for name, text in placeholders.items():
        command = command.replace(name, text)
    shell(command)


def shell(command: str) -> None:
    program, rest = command.split(" ", 1)
    path = sys.executable if program == "python" else shutil.which(program)
    if not path:
        pytest.skip(f"{program} is not installed")
    subprocess.run(f"'{path}' {rest}", shell=True, check=True, timeout=100)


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
        ("x.env", "a=ENC(1)", "c", 0, "--allow-encrypted", {"x/a": "ENC(1)"}),
        ("x.yml", "a/b: 1", "c", 0, "--exact", {"x/a~1b": "1"}),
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
    ("name", "text", "advice", "edited", "value"),
    [
        ("x.jsonl", '{"key": "a", "value": 1}', "in quotes", RECORD, "1"),
        ("x.json", '{"a": NaN}', "write null", '{"a": null}', "null"),
        ("x.yml", "a: *b", "in quotes", "a: '*b'", "*b"),
        ("x.yml", "a: !b", "in quotes", "a: '!b'", "!b"),
        ("x.env", "a=é".encode("utf-16"), "as UTF-8", "a=é", "é"),
    ],
)
def test_an_edit(
    store: StoreUnderTest, name: str, text: str | bytes, advice: str, edited: str, value: str
) -> None:
    write_files(".", {name: text})
    assert advice in store.refused(f"import {name}", 3)
    write_files(".", {name: edited})
    store.run(f"import {name}")
    assert store.contents() == {"a": value}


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
    store.run("import empty.jsonl --prefix /p --prune --allow-empty")
    assert not store.contents()


def test_jq_and_iconv(store: StoreUnderTest) -> None:
    write_files(".", {"a.json": f'{{"items": [{ROW}]}}', "b": CONSUL_LINE, "c": b"sku\n\xe9"})
    for name, flags, new_flags in ("a.json", TEMPLATE, TEMPLATE), ("b", "", "--format consul"):
        shell(store.refused(f"import {name} {flags}", 3).split("`")[-2] + f" {name} > new")
        store.run(f"import new {new_flags}")
    assert "iconv" in store.refused(f"import c {TEMPLATE}", 3)
    shell("iconv -f WINDOWS-1252 -t UTF-8 c > new")
    store.run(f"import new {TEMPLATE}")
    assert store.contents() == {"007": ROW, "a": "1", "é": '{"sku":"é"}'}


@pytest.mark.parametrize(
    ("name", "text", "keys"),
    [
        ("a.csv", "code,id\nx,1\n,2", ["1", "2"]),
        ("a.csv", "price,a,same,b\n0.1,x,s,1\n0.2,x,s,2\n0.3,y,s,1", ["x/1", "x/2", "y/1"]),
        ("a.csv", ",{a},it's\n0,1,x", ["x"]),
        ("a.jsonl", '{"a":1,"b":1,"c":[],"id":0}\n{"a":null,"c":[1],"id":1}', ["0", "1"]),
        ("a.json", '[{"key": "a", "value": "plain text"}]', ["a"]),
        ("a.json", '[{"key": "a", "value": 1234}]', ["a"]),
    ],
)
def test_the_suggested_template(
    store: StoreUnderTest, name: str, text: str, keys: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.pipeline.formats.tables._BLOCK_BYTES", 1)
    write_files(".", {name: text})
    [advice] = re.findall("--key-template '.*'(?=;)", store.refused(f"import {name}", 3))
    store.run(f"import {name} {advice}")
    assert [*store.contents()] == keys


def test_no_advice_beyond_the_evidence(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.pipeline.formats.table_hints._SAMPLE_ROWS", 2)
    assert "checked only" not in store.refused("import", 6, stdin="a,b\n1,\n2,")
    assert "the first 2 rows" in store.refused("import", 6, stdin="a,b\n1,\n2,\n2,")
    assert "row number" in store.refused("import", 6, stdin="a,b\n1,\n1,2")
    assert "template" not in store.refused("import", 3, stdin=RECORD + '{"key": "b", "vlue": ""}')
    assert "save it as a file" in store.refused("import --format files", 3, stdin="text")
    response = '[{"Key": "a", "Value": "MQ==", "ModifyIndex": 1}]'
    assert "consul kv export" in store.refused("import", 6, stdin=response)


def with_pandas(call: str) -> str:
    frame = "pandas.read_csv('rows.csv', dtype=str, na_filter=False)"
    return f'python -c "import pandas; {frame}.{call}"'


def with_polars(call: str) -> str:
    return f"python -c \"import polars; polars.read_csv('rows.csv', infer_schema=False).{call}\""


@pytest.mark.parametrize(
    ("kind", "modules", "create"),
    [
        *((name, "", f"{name} -c rows.csv > a.bin") for name in ("zstd", "xz", "bzip2", "lz4")),
        ("ZIP", "", "python -m zipfile -c a.zip rows.csv"),
        ("tar", "", "tar -czf a.tar.gz rows.csv"),
        ("SQLite", "", "sqlite3 a.db '.import --csv rows.csv t'"),
        ("Parquet", "pandas pyarrow polars", with_pandas("to_parquet('a.parquet')")),
        ("Arrow", "polars", with_polars("write_ipc('a.arrow')")),
        ("Avro", "polars", with_polars("write_avro('a.avro')")),
        ("Excel", "pandas openpyxl", with_pandas("to_excel('a.xlsx', index=False)")),
        ("ODS", "pandas odf", with_pandas("to_excel('a.ods', index=False)")),
    ],
)
def test_a_conversion(store: StoreUnderTest, kind: str, modules: str, create: str) -> None:
    for module in modules.split():
        pytest.importorskip(module)
    Path("rows.csv").write_text(CSV)
    shell(create)
    Path("rows.csv").unlink()
    [path] = Path().glob("a.*")
    assert kind in store.refused("import", 3, stdin=path.read_bytes())
    printed = store.refused(f"import {path} {TEMPLATE}", 3)
    run_quoted_command(printed, FILE=path.name, OUTPUT="rows.csv", TABLE="t")
    store.run(f"import {next(Path().glob('rows.*'))} {TEMPLATE}")
    assert store.contents() == {"007": ROW}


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
    store.run(f"import {TEMPLATE}", stdin="PAR1,sku\n\0\1,a")


def test_gzip_that_expands_too_much(store: StoreUnderTest) -> None:
    Path("a.gz").write_bytes(gzip.compress(RECORD.encode().ljust(10 << 20)))
    printed = store.refused("import", 3, stdin=Path("a.gz").read_bytes())
    run_quoted_command(printed, FILE="a.gz", OUTPUT="a")
    store.run("import a")
    assert store.contents() == {"a": "1"}


def test_a_table_comes_back(store: StoreUnderTest) -> None:
    store.run(f"import --prefix /p {TEMPLATE}", stdin=gzip.compress(CSV.encode()))
    [command] = re.findall("`kvnode (.*) >", store.refused("export --format csv", 128))
    assert json.loads(store.run(command.replace("PREFIX", "/p/"))) == json.loads(ROW)


@pytest.mark.parametrize("name", ["b.csv.zst", "x=1/[b], *", "LICENSE.csv.zst", "licenses.txt"])
def test_a_file_that_was_left_out_blocks_a_prune(store: StoreUnderTest, name: str) -> None:
    harmless = ["_SUCCESS", ".a.crc", "readme.md", "LICENCE", "LICENSE-MIT", "COPYING", ".d/x.zst"]
    write_files("t", {name: b"\x28\xb5\x2f\xfd", **dict.fromkeys(harmless, "")})
    flags = f"t --prefix /p --prune {TEMPLATE} --max-deletes 100% --allow-empty"
    assert "zstd -dc" in store.refused(f"import {flags}", 6)
    write_files("t", {"a.csv.gz": gzip.compress(CSV.encode())})
    plan = pipeline.plan(
        store.client, pipeline.Files("t", key_template="{sku}"), prefix="/p", prune=True
    )
    assert f"t/{name}: left out" in store.run(f"import {flags}")  # it deletes nothing
    store.put({"/p/b": "1"})
    with pytest.raises(pipeline.PipelineError, match="left out"):
        plan.apply()  # the deletion appears only when it compares again
    assert "--ignore" in store.refused(f"diff {flags} --save a.plan", 2)
    assert not Path("a.plan").exists()
    [(path, advice)] = re.findall("(t/.*): if .* (--ignore .*)", store.refused(f"import {flags}"))
    assert path == f"t/{name}"
    store.run(f"import {flags} {advice}")
    assert store.contents() == {"/p/007": ROW}
