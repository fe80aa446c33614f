"""Tables as programs and spreadsheets write them: each is read correctly, or refused."""

import csv
import json
from io import StringIO
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from kvnode.base.limits import REQUEST_BYTES_DEFAULT
from kvnode.pipeline import Files, OptionError, SourceError, validate
from tests.support.files.pipeline_sources import pairs, read, write_files


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def table(name: str, text: str | bytes, template: str | None = "{sku}", **more: Any) -> Files:
    write_files(".", {name: text})
    return Files(name, key_template=template, **more)


def records(files: Files) -> dict[str, str]:
    contents = read(files)
    assert contents.problems == contents.notes == []
    return {key.decode(): value.decode() for key, value in pairs(contents).items()}


def refusal(files: Files, **more: Any) -> str:
    with pytest.raises(SourceError) as raised:
        validate(files, **more)
    assert "secret" not in str(raised.value)
    return str(raised.value.problems[0])


@pytest.mark.parametrize("name", ["a.CSV", "unknown"])
@pytest.mark.parametrize(
    "text",
    [
        'sku,price\n007,"1,50"',
        "\ufeffsku;price\r\n007;1,50\r\n",
        "\ufeffsep=:\r\nsku:price\r\n007:1,50\r\n",
        '"sep=;"\n"sku";"price"\n"007";"1,50"\n',
        "sku\tprice\r007\t1,50\r",
        "\ufeffsku\tprice\r\n007\t1,50\r\n".encode("utf-16-le"),
        "Prices, net;\n;\n\n sku ; price\xa0\n   \n\u200b007\xa0;1,50\n ; \n",
        "SKU\nsku;price\n007;1,50",
        'sku, "price"\n007, "1,50"',
        ";;;;\n;sku;price;;\n;007;1,50;;\n;;;;\n\n",
    ],
)
def test_exports_of_spreadsheets(name: str, text: str | bytes) -> None:
    assert records(table(name, text)) == {"007": '{"sku":"007","price":"1,50"}'}


@pytest.mark.parametrize("titles", ["Prices\n", "Prices\nof today\n\n"])
def test_titles_above_one_column(titles: str) -> None:
    assert [*records(table("a.csv", f"{titles}sku\na\n❤\ufe0f"))] == ["a", "❤\ufe0f"]


def test_a_part_in_utf_8_is_not_read_in_another_encoding() -> None:
    files = table("a.csv", "sku\na\n\ufeffsku\né", encoding="windows-1252")
    assert refusal(files).startswith("a.csv:3: a byte order mark")


@pytest.mark.parametrize("delimiter", ",;\t|")
def test_special_characters_across_blocks(delimiter: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.pipeline.source.decoding.content._BLOCK_BYTES", 50)
    texts = map("".join, product(',;"\r\n \\é\u2028', repeat=3))
    rows = {f"<{text}>": {"a,b,c;\nd": text, "sku": f"<{text}>"} for text in texts}
    file = StringIO()
    writer = csv.DictWriter(file, ["a,b,c;\nd", "sku"], delimiter=delimiter)
    writer.writeheader()
    writer.writerows(rows.values())
    for text in (
        file.getvalue(),
        json.dumps([*rows.values()]),
        "\n".join(map(json.dumps, rows.values())),
    ):
        assert {key: json.loads(row) for key, row in records(table("a", text)).items()} == rows


@pytest.mark.parametrize("number", ["1.10", "0", "-0", "1E999", "9" * 40, "false"])
@pytest.mark.parametrize(
    ("name", "frame"), [("a.jsonl", "\n%s\r\n"), ("a.json", "[%s]"), ("a.json", "%s")]
)
def test_numbers_keep_their_digits(name: str, frame: str, number: str) -> None:
    text = frame % f'{{"sku": {number}, "\\u00e9": [ {number} ]}}'
    assert records(table(name, text)) == {number: f'{{"sku":{number},"\\u00e9":[{number}]}}'}


def test_an_id_that_has_become_a_float() -> None:
    assert "{sku} is a float" in refusal(table("a.jsonl", '{"sku": 1001.0}'))
    assert [*records(table("a.jsonl", '{"sku": "1.0", "price": 1.0}'))] == ["1.0"]


@pytest.mark.parametrize(
    ("name", "text", "line", "reason"),
    [
        ("a.csv", 'sep=,\nsku,b\n1,"x\ny"\n\n,secret', 6, "{sku} is empty"),
        ("a.csv", "sku,b\n1,secret\n1,secret", 3, "twice, at a.csv:2 and a.csv:3"),
        ("a.csv", "id;b\n1;secret", 1, "the fields are {id}, {b}"),
        ("a.csv", "Prices,2027\nsku,b\n1,secret", 1, "may fill only its first cell"),
        ("a.csv", "Sku,SKU\n1,secret", 1, "{sku} is missing"),
        ("a.csv", "sku,b\n1,secret\n1\xa0,secret", 3, "twice, at a.csv:2 and a.csv:3"),
        ("a.tsv", 'sku\tb\n1\t"x\n2\tsecret\n3\t5"\n', 2, "stray quotes"),
        ("a.tsv", 'sku\tb\r1\t"x\r2\tsecret\r3\t5"\r', 2, "stray quotes"),
        ("a.csv", "id\n1\n2\nsku\n3", 1, "{sku} is missing"),
        ("a.csv", "sku\n1\n2\nsku,b\n3,secret", 4, "and so does line 1"),
        ("a.csv", '"sku" ,"b"\n1,secret', 1, "after a closing quote"),
        ("a.csv", "sku,b\n1,secret\n1\u200c ,secret", 3, "twice"),
        ("a.jsonl", '{"sku": "a"}\n{"sku": "a\ufe0f"}', 2, "twice"),
        ("a.csv", "sku,b,b\n1,2,3", 1, "2 columns have the name b"),
        ("a.csv", ",sku,\n0,1,secret", 2, "column 3 has a value but no name"),
        ("a.csv", "sku,b\nsecret", 2, "number of fields is 1"),
        ("a.csv", "sku,b\n1,secret,", 2, "number of fields is 3"),
        ("a.csv", "sku,b\n1,2\nSKU, B", 3, "header is repeated"),
        ("a.csv", "sku,b\n1,2\nsku,b", 3, "header is repeated"),
        ("a.csv", "\ufeffsku,b\n1,2\n\ufeffsku,b", 3, "header is repeated"),
        ("a.csv", '\ufeff"sku"\n1\n\ufeff"sku"', 3, "header is repeated"),
        ("a.csv", 'sku,b\n1,"secret\n2,3\n', 2, "not CSV"),
        ("a.csv", "sku,b\n1,é".encode("cp1252"), 2, "not UTF-8"),
        ("a.csv", "sku,é\n1,2".encode("cp1252"), 1, "not UTF-8"),
        ("a.csv", "sku\n1".encode("utf-16-le"), 1, "not UTF-8"),
        ("a.jsonl", '\n{"b": "secret"}', 2, "{sku} is missing; the fields are {b}"),
        ("a.json", '{"b": "secret"}\n{"sku": 1}', 1, "{sku} is missing"),
        ("a.jsonl", '{"sku": ""}', 1, "is empty"),
        ("a.jsonl", '{"sku": null}', 1, "is null"),
        ("a.jsonl", '{"sku": ["secret"]}', 1, "is nested"),
        ("a.jsonl", '{"sku": 1, "sku": 2}', 1, "same name"),
        ("a.jsonl", '{"sku": 1}{"sku": 2}', 1, "not JSON"),
        ("a.jsonl", '{"sku": 1, "b": NaN}', 1, "not JSON"),
        ("a.jsonl", b'{"sku": 1, "b": "\xe9"}', 1, "not UTF-8"),
        ("a.json", '[\n{"sku": 1},\n {"sku": {}}]', 3, "column 2"),
        ("a.json", '[{"sku": 1},\n"secret"]', 2, "must be a JSON object"),
        ("a.json", '[{"sku": 1},\n]', 2, "not JSON"),
    ],
)
def test_errors_name_their_line(name: str, text: str | bytes, line: int, reason: str) -> None:
    problem = refusal(table(name, text))
    assert problem.startswith(f"{name}:{line}: ") and reason in problem


def test_rows_can_be_skipped_but_wrong_quotes_cannot() -> None:
    contents = read(table("a.csv", 'sku;b\n;"x;y"\n1;2'))
    assert [*pairs(contents)] == [b"1"] and contents.problems[0].record == ';"x;y"'
    with pytest.raises(SourceError):
        read(table("a.csv", 'sku,b\n1,2\n3,"\n4,5'))


def test_the_largest_field() -> None:
    text = "sku,b\n1," + "x" * (REQUEST_BYTES_DEFAULT - len('1{"sku":"1","b":""}'))
    assert validate(table("a.csv", text)).keys == 1
    assert "--max-record-bytes" in refusal(table("a.csv", text + "x"))


def test_a_small_file_cannot_expand_without_bound() -> None:
    text = f"sku,{'b' * 20_000}\n" + "".join(f"{number},\n" for number in range(1000))
    assert "too large" in refusal(table("a.csv", text))


def test_braces_hold_only_a_name() -> None:
    text = "a.b,0,c:3 %\nx/y,{0},%b"
    assert [*records(table("a.csv", text, "%d{a.b}-{0}/{c:3 %}"))] == ["%dx/y-{0}/%b"]
    assert [*records(table("a.csv", text, "a/{a.b}", exact=True))] == ["a/x~1y"]
    assert records(table("a.csv", text, "{0}" * 32))
    for template in "", "sku", "{}", "{a", "{{a}}", "{0}" * 33:
        with pytest.raises(OptionError):
            Files("a.csv", key_template=template)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.csv", "\ufeffsku;price\nsecret;1"),
        ("a.jsonl", '{"sku": "secret", "price": 1}'),
        ("a.json", '{"sku": "secret", "price": 1}\n{"sku": "b", "price": 1}'),
        ("a.json", '[\n{"sku": "secret",\n"price": 1}]'),
    ],
)
def test_the_error_shows_the_option(name: str, text: str) -> None:
    for path in name, "unknown":
        problem = refusal(table(path, text, template=None))
        assert problem.endswith("--key-template '{sku}'; the fields are {sku}, {price}")
    assert "template" not in refusal(table("unknown", "A=secret,b", template=None))


def test_a_folder() -> None:
    write_files("c", {"eu/a.csv": "sku\n1", "b.yml": "port: 80"})
    assert "c/eu/a.csv: CSV needs" in refusal(Files("c"))
    with pytest.raises(OptionError, match="needs a table"):
        validate(Files("c/b.yml", key_template="{sku}"))
    Path("c/.kvnode.yml").write_text("key-template: {sku}")
    assert "in quotes" in refusal(Files("c"))
    Path("c/.kvnode.yml").write_text("key-template: '{sku}'")
    assert pairs(read(Files("c"))) == {b"1": b'{"sku":"1"}', b"b/port": b"80"}
    assert validate("c/b.yml").keys == 1


@pytest.mark.parametrize(
    "text",
    [
        '{"message": "slow down"}',
        '{\n"items": [{"sku": "x"}]}',
        '{"kvs": [{"key": "YQ=="}]}',
        "{}",
        "null",
        '"busy"',
    ],
)
def test_a_json_file_that_is_no_table_is_invalid_and_never_skipped(text: str) -> None:
    write_files("c", {"a.json": '[{"sku": 1}]', "b.json": text})
    with pytest.raises(SourceError) as caught:
        read(Files("c", key_template="{sku}"))
    [problem] = caught.value.problems
    assert str(problem).startswith("c/b.json: this is a JSON document, and not a table")


def test_a_schema_sees_the_fields() -> None:
    schema = {"additionalProperties": {"properties": {"price": {"type": "number"}}}}
    text = '{"sku": "a", "price": 1.10}\n'
    assert validate(table("a.jsonl", text), schema=schema).keys
    problem = refusal(table("a.jsonl", text + '{"sku": "b", "price": "secret"}'), schema=schema)
    assert problem.startswith("a.jsonl:2: b/price does not match")


def test_an_export_that_is_named_csv_is_still_jsonl() -> None:
    assert records(table("a.csv", '{"key":"a","value":"1"}', template=None)) == {"a": "1"}


@pytest.mark.parametrize("text", [",sku\n0,a", '"","sku"\n"0","a"', ",sku,\n0,a,"])
def test_the_index_column_of_pandas_and_r(text: str) -> None:
    assert json.loads(records(table("a.csv", text))["a"]) == {"": "0", "sku": "a"}


def test_tsv_may_have_tabs_or_newlines_in_quotes() -> None:
    assert len(records(table("a.tsv", 'sku\tb\n1\t"x\ny"\n2\t"x\ty"\n'))) == 2


def test_other_cells_keep_their_spaces_and_the_header_its_case() -> None:
    assert records(table("a.csv", "SKU,b, c\n a , x , y")) == {
        "a": '{"SKU":"a","b":" x ","c":" y"}'
    }


def test_a_named_encoding() -> None:
    text = "sku;b\nä;5 €"
    expected = {"ä": '{"sku":"ä","b":"5 €"}'}
    assert records(table("a.csv", text.encode("cp1252"), encoding="windows-1252")) == expected
    assert records(table("a.csv", text.encode("utf-8-sig"), encoding="windows-1252")) == expected
    files = {".kvnode.yml": "encoding: cp1252", "a.yml": "b: ä", "c.properties": b"d=\x80"}
    write_files("c", files)
    assert records(Files("c")) == {"a/b": "ä", "c/d": "€"}
    for name in "ansi", "rot13", "punycode", "\0":
        with pytest.raises(OptionError, match="unknown encoding"):
            Files("c", encoding=name)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.csv", 'sku,Value,note\nport,80 ,\nhost," a",b'),
        ("a.jsonl", '{"sku": "port", "Value": 80}\n{"sku": "host ", "Value": " a"}'),
    ],
)
def test_a_sheet_of_names_and_values(name: str, text: str) -> None:
    assert "--key-template '{sku}' --value-field Value;" in refusal(table(name, text, None))
    assert records(table(name, text, value_field="Value")) == {"port": "80", "host": " a"}
    assert records(table(name, text, value_field="Value", exact=True))["host"] == '" a"'
    assert "{v} is missing" in refusal(table(name, text, value_field="v"))
    with pytest.raises(OptionError, match="needs"):
        validate(Files(name, value_field="Value"))


@pytest.mark.parametrize("header", ["Artikel;Preis, netto", "Artikel;Preis, netto, in EUR"])
def test_a_comma_in_a_name_is_no_delimiter(header: str) -> None:
    assert "'{Artikel}'" in refusal(table("a.csv", f"{header}\nA1;7,50", template=None))


@pytest.mark.parametrize("end", ["\n", "\r", "\r\n"])
def test_the_longest_line(end: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.pipeline.source.decoding.content._BLOCK_BYTES", 7)
    monkeypatch.setattr("kvnode.pipeline.source.decoding.text._START_CHARACTERS", 7)
    monkeypatch.setattr("kvnode.pipeline.source.parsing.file_parser.LINE_CHARACTERS_DEFAULT", 400)
    text = f"sku{end}a{end}" + "b".ljust(400 - len(end)) + f"{end}c"
    assert validate(table("a.csv", text), max_record_bytes=20).keys == 3
    too_long = table("a.csv", text.replace("b", "bb"))
    assert refusal(too_long, max_record_bytes=20).startswith("a.csv:3: this line has more than 400")
