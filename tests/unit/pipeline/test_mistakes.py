"""Input that may not do what its author expects. It is stored as meant, or refused."""

import json
from pathlib import Path

import pytest

from kvnode.pipeline import Files, OptionError, PipelineError, SourceError, validate
from tests.support.files.pipeline_sources import write_files
from tests.support.paths import ROOT


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_layers_with_the_names_of_different_variables() -> None:
    write_files(".", {"a.yml": "jdk11: a\nuser.name: 1", "b.yml": "jdk-11: b\nusername: 2"})
    assert validate(["a.yml", "b.yml"], override=True).keys == 4


@pytest.mark.parametrize("exact", [False, True])
@pytest.mark.parametrize("text", ["web: 1", "web: {}"])
def test_a_file_and_a_folder_that_contradict_each_other(text: str, exact: bool) -> None:
    write_files("c", {"role.yml": text, "role/web.yml": "a: 1"})
    with pytest.raises(SourceError, match=r"name role/web is given twice, at c/role\.yml:1"):
        validate("c", exact=exact)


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
    with pytest.raises(SourceError, match=f"{name}:1: this value is encrypted") as raised:
        validate(name)
    assert "secret" not in str(raised.value)
    assert validate(Files(name, allow_encrypted=True)).keys


def test_comments_are_not_checked() -> None:
    comment = "'{cipher}b'"
    files = {
        "a.yml": f"a: 1 # {comment}",
        "b.toml": f"a = 1 # {comment}",
        "c.properties": f"! {comment}\na=1",
        "appsettings.json": f'{{"a": 1 /* {comment} */}}',
        "README.md": comment,
    }
    write_files("c", files)
    assert validate("c").keys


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
    assert validate("c", override=override).keys


def test_ordinary_input_is_valid() -> None:
    rows = '{"key": "a/b", "value": "{{ x }}"}\n{"key": "a.b", "value": ""}'
    write_files("c", {"rows.jsonl": rows, "eu/a.json": '{"a":{"b":[{"c/d":{}}]}}'})
    for folder in "c", *(ROOT / "examples" / name for name in ("dns", "shop", "traefik")):
        assert validate(folder).keys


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
    if expected == "matched no value":
        with pytest.raises(OptionError, match=expected):
            validate("c", schema=schema)
    else:
        notes = validate("c", schema=schema).notes
        assert [expected in note for note in notes] == ([True] if expected else [])


def test_a_schema_for_one_file_of_a_large_folder() -> None:
    write_files(
        "c", {f"{name}.json": json.dumps(dict.fromkeys(range(999), 1)) for name in "abcdef"}
    )
    write_files("c", {"web.yml": "port: 80"})
    with pytest.raises(OptionError, match="matched no value"):
        validate("c", schema=PORT)
    assert validate("c", schema={"properties": {"web": PORT}}).keys == 5995


def test_a_format_is_checked() -> None:
    schema = {"properties": {"ip": {"format": "ipv4"}, "url": {"format": "uri"}}}
    assert validate({"ip": "10.0.0.1"}, schema=schema).keys
    with pytest.raises(SourceError, match=r'the rule format: "ipv4"$'):
        validate({"ip": "10.0.0"}, schema=schema)
    with pytest.raises(SourceError, match=r'the rule format: "uri"$'):
        validate({"url": "?"}, schema=schema)


@pytest.mark.parametrize("dialect", [{}, OLD_DIALECT])
def test_the_format_of_a_number_is_named(dialect: dict) -> None:
    Path("a.yml").write_text("port: 99999999999")
    schema = {"properties": {"port": {"format": "int32"} | dialect}}
    [note] = validate("a.yml", schema=schema).notes
    assert "`format` is ignored for int32" in note


PROFILES = {"app.yml": "a: 1", "app-prod.yml": "a: 2"}
ROW = '{"key": "a", "value": "1"}\n'


def test_a_source_without_keys() -> None:
    write_files("c", {"a.yml": "# soon"})
    for source in "c", Files("c", ignore="*.yml"):
        assert validate(source).keys == 0


@pytest.mark.parametrize(
    ("files", "source", "expected"),
    [
        ({}, Files("c", ignore=["app.yml", "c/app-*"]), "c/app-*') selects nothing"),
        ({".kvnode.yml": "ignore: [c/app.yml]"}, Files("c"), "c/app.yml matches no file"),
        ({".kvnode.yml": "ignore: [./app.yml]"}, Files("c"), "./app.yml matches no file"),
        *(
            ({".kvnode.yml": f"ignore: ['{pattern}']"}, Files("c"), f"{pattern} matches no file")
            for pattern in (
                "../c/app.yml",
                "**/c/app.yml",
                "d\\a.yml",
                "a.yml,b.yml",
                "a.yml b.yml",
            )
        ),
        (
            {"d/a.yml": "a: 1", "d/.kvnode.yml": "ignore: [c/d/a.yml]"},
            Files("c/d"),
            "c/d/a.yml matches no file",
        ),
        ({".kvnode.yml": "ignore: ['a[b']"}, Files("c"), "a[b: a bracket"),
        ({".kvnode.yml": "ignore: ['[[:space:]]']"}, Files("c"), "the classes are alnum"),
        *(
            ({name: ""}, Files("c"), "rename this file")
            for name in (".kvnode.yml.txt", ".Kvnode.yml", ".kvnode.json", ".kvnodeignore")
        ),
        ({"web.config": "<configuration/>"}, Files("c/web.config"), "`yq "),
        ({".kvnode.yml": "ignore: [app.yml]"}, Files("c/app.yml"), "it is named"),
        ({".kvnode.yaml": ""}, Files("c/app.yml"), "rename this file"),
        ({".kvnode.yaml": "", ".kvnode.yml": ""}, Files("c", format="files"), "rename this file"),
        ({"d/.kvnode.yaml": ""}, Files("c"), "only at the top"),
        ({"d/a.yml": "a: 1", ".kvnode.yml": "exact: true"}, Files("c/d"), "to c/d/.kvnode.yml"),
        ({}, Files("c/app.yml", documents=[2]), "this file has only 1"),
        ({"a.xml": "<a/>"}, Files("c/a.xml"), "`yq "),
        ({"web.config": "<?xml version='1.0'?><a/>"}, Files("c/web.config"), "`yq "),
        ({"d/a.tfvars": "a = 1"}, Files("c/d"), "`hcl2json "),
    ],
)
def test_likely_mistakes_are_errors(files: dict, source: Files, expected: str) -> None:
    write_files("c", PROFILES | files)
    with pytest.raises(PipelineError) as raised:
        validate(source)
    assert expected in str(raised.value)


def test_patterns_that_change_nothing_are_no_mistakes() -> None:
    options = r"ignore: [absent.yml, local/a.yml, e/c/a.yml, 'my file', '\#*', '# a, b']"
    write_files("c", {"a.yml": "a: 1", "d/b.yml": "b: 1", ".kvnode.yml": options})
    write_files("c", {".kvnode.yml.swp": ""})
    assert validate(Files("c", ignore=["d", "d/b.yml", "*.md", "*.yml.bak"])).keys == 1


@pytest.mark.parametrize("extension", ["yml", "properties", "jsonl"])
def test_profiles_in_a_folder(extension: str) -> None:
    base, profile = f"c/app.{extension}", f"c/app-prod.{extension}"
    text = ROW if extension == "jsonl" else "a: 1"
    write_files(".", {base: text, profile: text.replace("1", "2")})
    for source in Files("c", file_names=False), [profile, base]:
        with pytest.raises(SourceError, match=f"{base}: it would override {profile}.* in order"):
            validate(source, override=True)
    for source in [base, profile], [f"./{profile}", base]:
        assert validate(source, override=True).keys


@pytest.mark.parametrize(
    ("first", "second", "in_folder", "when_named"),
    [
        ("prod.yaml", "values.yaml", False, False),
        ("custom.yml", "default.yml", False, False),
        ("App-Prod.yml", "app.yml", False, False),
        ("dev.yml", "prod.yml", False, True),
        ("dev/a.yml", "prod/a.yml", False, True),
        ("10-b.yml", "9-a.yml", False, True),
        ("10-app-b.yml", "20-app.yml", True, True),
        ("2027-01-05.yml", "2027-01-06.yml", False, True),
        ("db.yml", "db_05.01.2027.yml", False, True),
        ("db-20270105T1200.yml", "db-20270105T1300.yml", False, True),
        ("1999-a.yml", "2000-b.yml", True, True),
        ("config.sample.yml", "config.yml", False, True),
        ("config.local.yml", "config.yml", False, False),
        ("base.yml", "prod.yml", True, True),
        ("app.yml", "app_prod.yml", True, True),
        ("z.yml", "prod/a.yml", True, True),
    ],
)
def test_names_must_show_the_order(
    first: str, second: str, in_folder: bool, when_named: bool
) -> None:
    folder = Files("c", file_names=False)
    write_files("c", {first: "a: 1", second: "a: 1"})
    assert validate(folder, override=True).keys == 1
    write_files("c", {second: "a: 2"})
    for source, is_accepted in (folder, in_folder), ([f"c/{first}", f"c/{second}"], when_named):
        if is_accepted:
            assert validate(source, override=True).keys == 1
        else:
            with pytest.raises(SourceError, match=f"{second}: it would override c/{first}"):
                validate(source, override=True)


def test_defaults_that_would_restore_a_removed_key() -> None:
    write_files(".", {"a.yml": "pw: 1", "c/app-prod.yml": "pw: null", "c/app.yml": "pw: 2"})
    with pytest.raises(SourceError, match="it would override"):
        validate(Files("a.yml", "c", file_names=False), override=True)


def test_a_schema_judges_a_number_that_no_double_holds() -> None:
    Path("a.yml").write_text("a: x\ncommit: 1234e56789")
    assert validate("a.yml", schema={"properties": {"commit": {"minimum": 1e300}}}).keys == 2
    for rule in {"type": ["string", "null"]}, {"maximum": 1e300}:
        with pytest.raises(SourceError, match=r"a\.yml:2: commit does not match"):
            validate("a.yml", schema={"properties": {"commit": rule}})
