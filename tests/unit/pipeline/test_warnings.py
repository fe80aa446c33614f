"""Input that is imported as it is, but may not do what its author expects."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.pipeline import Files, SourceError, validate
from tests.support.files.pipeline_sources import write_files
from tests.support.paths import ROOT


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("override", [False, True])
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("b.yml", "server.max-size: secret"),
        ("b.properties", "server.max_size=secret"),
        ("b.env", "SERVER_MAX_SIZE=secret"),
    ],
)
def test_names_that_collide(name: str, text: str, override: bool) -> None:
    write_files(".", {"a.yml": "server:\n  max-size: 1", name: text})
    found = validate(["a.yml", name], prefix="/p", override=override)
    [warning] = found.warnings
    assert found.keys == 2 and warning.startswith(f"{name}:1: /p/") and "secret" not in warning
    assert "collides with /p/server/max-size from a.yml:2" in warning
    assert "`kvnode exec` refuses" in warning


def test_names_of_different_variables_do_not_collide() -> None:
    Path("a.yml").write_text("jdk11: a\njdk-11: b\nmax-size: 1\nmaxSize: 2")
    assert not validate("a.yml").warnings


@pytest.mark.parametrize("text", ["a.b: 1\na_b: 1", "a: '{cipher}b'"])
def test_each_kind_gets_one_line(text: str) -> None:
    write_files("c", {f"{number}.yml": text for number in range(30)})
    [warning] = validate("c").warnings
    assert warning.startswith("c/0.yml:") and " and 29 more: " in warning


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.yml", "a: '{cipher}secret'"),
        ("a.yml", "a: [b, '{cipher}secret']"),
        ("a.yml", "a: >\n  ENC[PKCS7,secret]"),
        ("a.properties", "a={cipher}secret"),
        ("a.env", "A=ENC(secret)"),
    ],
)
def test_an_encrypted_value(name: str, text: str) -> None:
    Path(name).write_text(text)
    [warning] = validate(name).warnings
    assert warning.startswith(f"{name}:1: this value is encrypted") and "secret" not in warning
    assert not validate(Files(name, allow_encrypted=True)).warnings


def test_comments_get_no_warning() -> None:
    comment = "'{cipher}b'"
    files = {
        "a.yml": f"a: 1 # {comment}",
        "b.toml": f"a = 1 # {comment}",
        "c.properties": f"! {comment}\na=1",
        "appsettings.json": f'{{"a": 1 /* {comment} */}}',
        "README.md": comment,
    }
    write_files("c", files)
    assert not validate("c").warnings


@pytest.mark.parametrize(
    ("name", "text", "override"),
    [
        ("dashboard.json", '{"targets": [{"legendFormat": "{{instance}}"}]}', False),
        ("alerts.yml", "summary: '{{ $labels.job }} is down'", False),
        ("routes.yml", "/api/users: a", False),
        ("repeated.env", "a=1\na=2", True),
    ],
)
def test_no_guess_at_an_intention(name: str, text: str, override: bool) -> None:
    write_files("c", {name: text, "other.yml": "a: 1"})
    assert not validate("c", override=override).warnings


def test_ordinary_input_gets_no_warning() -> None:
    rows = '{"key": "a/b", "value": "{{ x }}"}\n{"key": "a.b", "value": ""}'
    write_files("c", {"rows.jsonl": rows, "eu/a.json": '{"a":{"b":[{"c/d":{}}]}}'})
    for folder in "c", *(ROOT / "examples" / name for name in ("dns", "shop", "traefik")):
        assert not validate(folder).warnings


PORT = {"type": "object", "properties": {"port": {"type": "integer"}}}
DIALECT = {"$schema": "https://json-schema.org/draft/2020-12/schema"}
OLD_DIALECT = {"$schema": "http://json-schema.org/draft-07/schema#"}


@pytest.mark.parametrize(
    ("schema", "expected"),
    [
        (PORT, "matched no value"),
        ({"$ref": "#/$defs/a", "$defs": {"a": PORT}}, "matched no value"),
        ({"propertys": {"web": PORT}}, "matched no value"),
        ({"properties": {"web": {"properties": {"web": PORT}}}}, "matched no value"),
        ({"properties": {"db": PORT, "wbe": PORT}}, "wbe matched nothing, and it has none for web"),
        ({"properties": {"db": PORT}}, None),
        ({"properties": {"db": PORT | DIALECT}}, None),
        ({"required": ["web"]}, None),
        ({"allOf": [PORT, {"if": {"required": ["tls"]}, "then": False}]}, "matched no value"),
        ({"allOf": [PORT], "not": {"required": ["old"]}}, "matched no value"),
        ({"allOf": [PORT], "propertyNames": {"pattern": "^[a-z]+$"}}, "matched no value"),
        ({"properties": {"db": PORT, "wbe": PORT}, "additionalProperties": True}, "wbe matched"),
        ({"properties": {"db": {"allOf": [PORT | DIALECT]}}}, None),
        ({"properties": {"db": PORT | OLD_DIALECT}}, None),
    ],
)
def test_a_schema_that_matches_nothing(schema: dict, expected: str | None) -> None:
    write_files("c", {"web.yml": "port: eighty", "db.yml": "port: 1"})
    warnings = validate("c", schema=schema).warnings
    assert [expected in warning for warning in warnings] == ([True] if expected else [])


def test_a_format_is_checked_or_named() -> None:
    schema = {"properties": {"ip": {"format": "ipv4"}, "url": {"format": "uri"}}}
    assert not validate({"ip": "10.0.0.1"}, schema=schema).warnings
    with pytest.raises(SourceError, match=r'the rule format: "ipv4"$'):
        validate({"ip": "10.0.0"}, schema=schema)
    [warning] = validate({"url": "?"}, schema=schema).warnings
    assert "`format` is ignored for uri" in warning


@pytest.mark.parametrize("dialect", [{}, OLD_DIALECT])
def test_the_format_of_a_number_is_named(dialect: dict) -> None:
    Path("a.yml").write_text("port: 99999999999")
    schema = {"properties": {"port": {"format": "int32"} | dialect}}
    [warning] = validate("a.yml", schema=schema).warnings
    assert "`format` is ignored for int32" in warning


PROFILES = {"app.yml": "a: 1", "app-prod.yml": "a: 2"}
ROW = '{"key": "a", "value": "1"}\n'


@pytest.mark.parametrize(
    ("files", "source", "expected"),
    [
        ({"a.yml": "# soon"}, Files("c"), "the source has no keys"),
        (PROFILES, Files("c", ignore="*.yml"), "the source has no keys"),
        (PROFILES, Files("c", ignore=["app.yml", "c/app-*"]), "--ignore c/app-* leaves out no"),
        (PROFILES | {".kvnode.yml": "ignore: [app.yml]"}, Files("c/app.yml"), "but is named"),
        (PROFILES | {".kvnode.yaml": ""}, Files("c/app.yml"), "options are not used"),
        ({"d/a.yml": "a: 1", ".kvnode.yml": ""}, Files("c/d"), "options are not used"),
        (PROFILES, Files("c/app.yml", documents=[2]), "its only document is read"),
        ({"a.properties": "server:\n  port: 1"}, Files("c"), "looks like another format"),
        ({"a.properties": '{"a": 1}'}, Files("c"), "looks like another format"),
        ({"a.toml": "[db]\na=1"}, Files("c", format="properties"), "looks like another format"),
        ({"a.json": ROW}, Files("c"), "looks like JSONL"),
        ({"a.yml": "a: []\nb: [1]"}, Files("c", lists="numbered"), "an empty list gets no key"),
    ],
)
def test_likely_mistakes(files: dict, source: Files, expected: str) -> None:
    write_files("c", files)
    [warning] = validate(source).warnings
    assert expected in warning


@pytest.mark.parametrize("extension", ["yml", "properties"])
def test_profiles_in_a_folder(extension: str) -> None:
    base, profile = f"c/app.{extension}", f"c/app-prod.{extension}"
    write_files(".", {base: "a: 1", profile: "a: 2"})
    [warning] = validate(Files("c", file_names=False), override=True).warnings
    assert warning.startswith(f"{base} overrides {profile}")
    assert not validate([base, profile], override=True).warnings
