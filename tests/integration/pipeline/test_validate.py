"""Checks before a merge: syntax, a schema, and input that is hostile."""

import json
import socket
import time
import tracemalloc
from contextlib import suppress
from pathlib import Path

import pytest

from kvnode import pipeline
from kvnode.cli.main import run
from kvnode.pipeline import Files, PipelineError, SourceError
from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files

SCHEMA = {
    "type": "object",
    "required": ["port"],
    "additionalProperties": False,
    "properties": {
        "port": {"$ref": "#/$defs/port"},
        "hosts": {"items": {"type": "string", "maxLength": 3}},
    },
    "$defs": {"port": {"type": "integer"}},
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def problems(source: object, **options: object) -> list[str]:
    try:
        pipeline.validate(source, **options)
    except SourceError as error:
        return [*map(str, error.problems)]
    return []


@pytest.mark.smoke
def test_errors_name_file_line_and_key(capfd: pytest.CaptureFixture[str]) -> None:
    write_files(
        ".",
        {
            "s.json": json.dumps(SCHEMA),
            "good.yml": "port: 80",
            "bad.yml": "port: secret\nhosts:\n- a\n- secret\ntypo: secret",
        },
    )
    assert run(["validate", "good.yml", "--schema", "s.json"]) == 0
    assert run(["validate", "bad.yml", "--schema", "s.json", "--prefix", "/p"]) == 3
    out, err = capfd.readouterr()
    assert out == "valid; 1 key\n" and "secret" not in err and "'typo' was unexpected" in err
    assert 'bad.yml:1: /p/port does not match the schema: it breaks the rule type: "integer"' in err
    assert "bad.yml:4: /p/hosts/1 does not match" in err


def test_the_schema_sees_the_whole_source() -> None:
    write_files("c", {"a.yml": "hosts: [a]\nport: x", "b.toml": "port = 80", "c.env": "port=80"})
    assert problems(["c/a.yml", "c/b.toml"], schema=SCHEMA, override=True) == []
    each = {"additionalProperties": SCHEMA, "$defs": SCHEMA["$defs"]}
    assert [problem.split(" does")[0] for problem in problems("c", schema=each)] == [
        "c/a.yml:2: a/port",
        "c/c.env:1: c/port",
    ]
    assert problems(Files("c", format="files", ignore="*.env"), schema=each)[0].startswith(
        "c/a.yml:2: a.yml/port"
    )
    assert '"port" is a required' in problems({}, schema=SCHEMA)[0]


@pytest.mark.parametrize(
    ("name", "text"),
    [("b.yml", "x: null"), ("b.yml", "x: 1"), ("b.env", "x=1"), ("b.env", "x/y/z=1")],
)
def test_a_file_cannot_hide_a_key_from_the_schema(name: str, text: str) -> None:
    write_files(".", {"a.yml": "x: {y: bad}", name: text})
    schema = {"properties": {"x": {"properties": {"y": {"not": {"const": "bad"}}}}}}
    [problem] = problems(["a.yml", name], schema=schema)
    assert problem.startswith(f"{name}:1: ") and "a.yml:1" in problem


@pytest.mark.parametrize("override", [False, True])
def test_the_slashes_in_an_env_file_are_levels_for_a_schema(override: bool) -> None:
    write_files(".", {"a.env": "db/port=x"})
    schema = {"properties": {"db": {"properties": {"port": {"type": "integer"}}}}}
    assert "db/port does not match" in problems("a.env", schema=schema, override=override)[0]


def test_an_unexpected_name_is_reported_where_it_is() -> None:
    write_files(".", {"a.yml": "port: 80", "b.yml": "hosts: []\ntypo: 1"})
    assert problems(["a.yml", "b.yml"], schema=SCHEMA, override=True)[0].startswith("b.yml:2: ")


def test_unique_items() -> None:
    schema = {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "uniqueItems": True,
        "additionalProperties": {"$ref": "#"},
    }
    write_files(
        ".",
        {
            "a.yml": "a: [1, true, '1', [1], {a: 1}]\nb: [{a: 1, b: 2}, {b: 2.0, a: 1}]",
            "long.json": json.dumps({"a": [{"a": number} for number in range(5000)]}),
        },
    )
    assert [problem.split(" does")[0] for problem in problems("a.yml", schema=schema)] == [
        "a.yml:2: b"
    ]
    begun = time.process_time()
    assert problems("long.json", schema=schema) == [] and time.process_time() - begun < 5


def test_the_syntax_of_whole_files() -> None:
    write_files(
        "c",
        {
            "a.json": "{\n,}",
            "b.yml": "a: !Ref x\n---\nb: 1",
            "c.toml": "a",
            "d.txt": "{",
            "e.env": "a=1\nb",
            "f.jsonl": "1\n\n{",
            "g.yaml": "a: 1\na: 2",
        },
    )
    assert sorted(problem.split(": ")[0] for problem in problems(Files("c", format="files"))) == [
        "c/a.json:2",
        "c/c.toml:1",
        "c/e.env:2",
        "c/f.jsonl:3",
        "c/g.yaml:2",
    ]


def test_a_remote_reference_is_never_fetched() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        write_files(".", {"other.json": "{}"})
        remote = f"http://127.0.0.1:{server.getsockname()[1]}/s"
        for url in (remote, Path("other.json").resolve().as_uri()):
            with pytest.raises(PipelineError, match="nothing is ever fetched"):
                pipeline.validate({"a": "1"}, schema={"$ref": url})
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()


@pytest.mark.smoke
@on_one_store
def test_diff_and_import_take_a_schema(store: StoreUnderTest) -> None:
    write_files(
        ".",
        {
            "s.yml": "properties: {port: {type: integer}}",
            "a.yml": "port: x",
            "typo.json": '{"type": "text"}',
            "twice.yml": "{a --prune: 1, a --prune: 2}",
        },
    )
    assert "a.yml:1: port" in store.run("diff a.yml --schema s.yml", 2)
    store.refused("import a.yml --schema s.yml --on-error skip", 3)
    assert "the schema is not valid" in store.refused("import a.yml --schema typo.json")
    assert "a --prune is given twice" in store.refused("import a.yml --schema twice.yml")


@pytest.mark.parametrize(
    ("link", "target", "source"),
    [
        ("c/x.properties", "/proc/self/environ", "c"),
        ("c/x.properties", "/proc/self/environ", "c/x.properties"),
        ("c/x.env", "../private/a.env", "c"),
        ("c/x.env", "../private/a.env", "c/x.env"),
        ("c/sub", "../private", "c"),
        ("c/x.env", "../.git/config", "."),
        ("d", "/etc", "d/passwd"),
        ("c/.kvnode.yml", "../private/a.env", "c"),
    ],
)
def test_a_link_may_not_leave_the_source(link: str, target: str, source: str) -> None:
    write_files(".", {"c/a.env": "a=1", "private/a.env": "", ".git/config": "a=1"})
    Path("c/inside.env").symlink_to("a.env")
    Path(link).symlink_to(target)
    [problem] = problems(Files(source, format="files"))
    assert "--allow-links" in problem
    assert "link" not in str(problems(Files(source, format="files", allow_links=True)))


def test_links_cannot_multiply_a_source() -> None:
    for level in range(8):
        write_files(".", {f"{level}/a.env": "a=1", f"{level + 1}/a.env": "a=1"})
        for name in "xy":
            Path(f"{level}/{name}").symlink_to(f"../{level + 1}")
    assert "more than 20 times" in problems(".")[0]


LONG = "x" * 50_000
NAMES = [f"k{number}" for number in range(5000)]
HOSTILE = {
    "aliases.yml": f"a: &a {LONG}\nb: [{'*a,' * 15_000}]",
    "aliases as names.yml": f"a: &a {LONG}\nb: {{{'*a : 1,' * 8000}}}",
    "long name.yml": f"? {LONG}\n: {{{', '.join(NAMES)}}}",
    "long name.json": json.dumps({LONG: dict.fromkeys(NAMES, 1)}),
    "long name.toml": f"[{LONG}]\n" + "".join(f"{name}=1\n" for name in NAMES),
    "dots.toml": "a." * 50_000 + "a=1",
    "dots below dots.toml": f"[{'a.' * 99}a]\n"
    + "".join(f"{name}.{'a.' * 98}a=[]\n" for name in NAMES[:480])
    + "[b]",
    "dots in a table.toml": "a={ # b\n" + "a." * 49_000 + "a=1}",
    "long number.toml": "a=0x" + "f" * 50_000,
    "directives.yml": "a: 1\n" + "---\n%a\n" * 10_000,
    "spaces.env": "a=1" + " " * 100_000 + "b",
    "quotes.env": "a='\nb=\"\n" * 10_000,
    "continued.properties": "a=" + "b\\\n" * 30_000,
    "backslashes.properties": "\\" * 100_000,
    "spaces.properties": "a" + " " * 100_000 + "\\\n" + " " * 1000,
}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[] if name.startswith("alias") else pytest.mark.slow(seconds=10))
        for name in HOSTILE
    ],
)
def test_time_and_memory_follow_the_size_of_the_input(name: str) -> None:
    """Each input has at most 100 KB. Without a bound, it takes gigabytes or minutes."""
    write_files(".", {name: HOSTILE[name]})
    begun = time.process_time()
    tracemalloc.start()
    try:
        with suppress(SourceError):
            pipeline.validate(name)
        assert tracemalloc.get_traced_memory()[1] < 100 << 20
    finally:
        tracemalloc.stop()
    assert time.process_time() - begun < 15


@pytest.mark.parametrize(
    "head",
    [f"%TAG !a! tag:yaml.org,2002:{LONG}\n", "".join(f"%TAG !{name}! a\r" for name in NAMES)],
    ids=["long", "many"],
)
def test_tag_directives_are_bounded(head: str) -> None:
    write_files(".", {"a.yml": f"{head}---\na: 1"})
    for format in (None, "files"):
        assert "%TAG" in problems(Files("a.yml", format=format))[0]


def test_a_long_path_is_not_repeated_without_bound() -> None:
    write_files(
        "c" + f"/{'d' * 250}" * 4, {"a.properties": "".join(f"{n}\n" for n in range(40_000)) + "0"}
    )
    found = problems("c")
    assert max(map(len, found)) < 2000 and any("too large" in problem for problem in found)


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize(("count", "reason"), [(500, "too long"), (501, "at most 500")])
def test_patterns_to_ignore_are_bounded(count: int, reason: str) -> None:
    patterns = [f"*a*a*b{number}" for number in range(count)]
    write_files(
        "c",
        {".kvnode.yml": json.dumps({"ignore": patterns})}
        | {f"{'a' * 150}{number}.yml": "" for number in range(500)},
    )
    with pytest.raises(PipelineError, match=reason):
        pipeline.validate("c")


def test_a_name_cannot_pose_as_a_message() -> None:
    write_files(".", {"To undo: kvnode revert 2 #.yml": "["})
    assert problems("To undo: kvnode revert 2 #.yml")[0].startswith("'To undo")


@on_one_store
@pytest.mark.parametrize("flags", ["--show-values", "--show-values -w json", "--schema s.json"])
def test_a_file_cannot_forge_a_line_of_the_log(store: StoreUnderTest, flags: str) -> None:
    evil = "\n::error::x\r\x1b[2J##[error]\u2028"
    twice = f"{json.dumps(evil)}: 1, " * 2
    write_files(
        "c",
        {
            "::error::a.yml": "[",
            "b.jsonl": json.dumps({evil: 1}),
            "c.json": json.dumps({evil: evil}),
            "d.yml": f"data: {{{twice}}}",
            "e.json": f'{{{twice} "a": 1}}',
        },
    )
    write_files("c", {"s.json": '{"additionalProperties": false}'})
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir("c")
        status = 3 if "schema" in flags else 0
        printed = store.run(f"import c.json --dry-run {flags}", status)
        printed += store.run("validate ::error::a.yml b.jsonl d.yml e.json", 3)
    assert "::error::" in printed and "##[" not in printed
    assert all(
        line.isprintable() and not line.strip().startswith("::") for line in printed.split("\n")
    )


@pytest.mark.parametrize(
    ("schema", "value", "is_valid"),
    [
        (
            {"$schema": "https://json-schema.org/draft-07/schema#", "dependencies": {"a": ["b"]}},
            1,
            False,
        ),
        ({"properties": {"a": {"multipleOf": 0.01}}}, 19.99, True),
        ({"properties": {"a": {"multipleOf": 0.01}}}, 19.995, False),
        ({"properties": {"a": {"pattern": "^[a-z]+$"}}}, "secret\n", False),
        ({"properties": {"a": {"unevaluatedItems": False}}}, ["secret"], False),
        ({"properties": {"a": {"anyOf": [{"const": 1}, False]}}}, "secret", False),
        ({"properties": {"a": False}}, "secret", False),
    ],
)
def test_the_verdicts_of_json_schema(schema: dict, value: object, is_valid: bool) -> None:
    found = problems({"a": value, "z": 1}, schema=schema)
    assert (not found) == is_valid and "secret" not in str(found)


def test_an_unknown_dialect_is_an_error() -> None:
    with pytest.raises(PipelineError, match=r"\$schema is unknown"):
        pipeline.validate({"a": 1}, schema={"$schema": "http://127.0.0.1:1/schema"})


@pytest.mark.parametrize(
    ("name", "frame", "item"),
    [("a.json", '{"a": [%s]}', '","'), ("a.toml", "a = [%s]", '","'), ("a.yml", "a: [%s]", "0")],
)
def test_the_limit_on_values(
    name: str, frame: str, item: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.pipeline.formats.tree.VALUES_MAX", 100)
    write_files(
        ".", {name: frame % ",".join([item] * 99), f"2{name}": frame % ",".join([item] * 101)}
    )
    assert not problems(name) and "values; split it" in problems(f"2{name}")[0]


def test_the_limit_on_dotted_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.pipeline.formats.toml_files._DOTTED_TABLES_MAX", 6)
    text = "a.b.c.d = 1.5\na.b.c.e = 1\n[b.b.c.d]\n"
    write_files(".", {"a.toml": text, "b.toml": text + "c.d = 1"})
    assert not problems("a.toml") and "tables; split it" in problems("b.toml")[0]


@on_one_store
@pytest.mark.parametrize(
    ("format", "key", "value"),
    [
        ("env", "a", b"\xe4"),
        ("yaml", "a\u200b", b""),
        ("json", "a\xa0", b""),
        ("files", ".kvnode.yaml", b""),
    ],
)
def test_an_export_writes_nothing_that_an_import_refuses(
    store: StoreUnderTest, format: str, key: str, value: bytes
) -> None:
    store.client.put(f"/p/{key}", value)
    assert "export JSONL" in store.refused(f"export --prefix /p --format {format} -o out")
    assert not Path("out").exists()
