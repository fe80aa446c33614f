"""What was imported comes back as it was written, because the store keeps metadata."""

import json
import random
import re
import tarfile
from pathlib import Path

import pytest
import yaml

import kvnode
from kvnode import pipeline
from kvnode.cli.main import run
from tests.integration.pipeline.store import StoreUnderTest, on_etcd, on_kvnode, on_one_store
from tests.support.files.pipeline_sources import write_files
from tests.support.paths import DATA
from tests.support.servers.node import Node

VALUES = """
enabled: no
password: "null"
port: "3306"
extra:
version: 1.10
mode: 0644
day: 2027-03-09
labels: {app.kubernetes.io/name: web, 80: http, on: push, "443": https}
switches: [no, "no", 2027-03-09, {y: 1}]
plain: {host: db, pool: 20, debug: false, proxy: null, zones: [a, b], none: {}}
"""
SCALARS = """no "no" On y true "true" False ~ null "null" "" 5 "5" 1.10 "1.10" 0644 0x1F 1_000 12:30
    "12:30" 1e3 .inf 2027-03-09 "2027-03-09" "80,443" ":8080" "[1]" "{}"
    text a/b "a~1b" -0""".split()  # noqa: SIM905
NAMES = 'a b a/b x.io/y /api ~t 0 1 "2" no "on" "[/api/**]" 1.5'.split()  # noqa: SIM905


class Yaml11(yaml.CSafeLoader):
    """PyYAML has no value for the = in Prometheus' definitions."""


Yaml11.add_constructor("tag:yaml.org,2002:value", lambda *_: ("=",))


class Yaml12(yaml.CSafeLoader):
    """The core schema of YAML 1.2."""

    yaml_implicit_resolvers = {}  # noqa: RUF012


for tag, pattern, convert in [
    ("null", "|~|null|Null|NULL", lambda _: None),
    ("bool", "true|True|TRUE|false|False|FALSE", lambda text: text.lower() == "true"),
    ("int", "[-+]?[0-9]+|0o[0-7]+|0x[0-9a-fA-F]+", lambda t: int(t, 10 * t.lstrip("+-").isdigit())),
    (
        "float",
        r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?|[-+]?\.inf",
        lambda t: float(t.replace(".inf", "inf")),
    ),
]:
    Yaml12.add_implicit_resolver(f"tag:yaml.org,2002:{tag}", re.compile(f"(?:{pattern})$"), None)
    Yaml12.add_constructor(f"tag:yaml.org,2002:{tag}", lambda _, node, to=convert: to(node.value))
Yaml12.add_implicit_resolver("tag:yaml.org,2002:merge", re.compile("<<$"), None)


def as_parsers_read(text: str) -> tuple[str, str]:
    """Returns the data for YAML 1.1 and 1.2, in a form in which 1 is neither true nor 1.0."""

    def typed(data: object) -> str:
        if isinstance(data, dict):
            return "{" + ",".join(sorted(f"{name!r}:{typed(data[name])}" for name in data)) + "}"
        return f"[{','.join(map(typed, data))}]" if isinstance(data, list) else repr(data)

    return typed(yaml.load(text, Yaml11)), typed(yaml.load(text, Yaml12))


def exported(client: kvnode.Client, prefix: str = "/p/") -> str:
    pipeline.export(client, "out.yml", prefix=prefix)
    return Path("out.yml").read_text()


def publish(store: StoreUnderTest, text: str = VALUES, flags: str = "") -> str:
    write_files(".", {"a.yml": text})
    return store.run(f"import a.yml --prefix /p/ --prune --max-deletes 100% {flags}")


def metadata(store: StoreUnderTest) -> dict[str, bytes]:
    found = store.client.range("/p/", prefix=True, metadata=True).kvs
    return {kv.key.decode().removeprefix("/p/"): kv.metadata for kv in found if kv.metadata}


@pytest.mark.smoke
@on_kvnode
def test_a_file_comes_back(store: StoreUnderTest) -> None:
    assert "Warning" not in publish(store)
    assert as_parsers_read(exported(store.client)) == as_parsers_read(VALUES)
    assert store.contents()["/p/password"] == "null" and store.contents()["/p/enabled"] == "no"
    plain = [key for key in metadata(store) if key.startswith("plain/")]
    assert plain == ["plain/none", "plain/zones"]
    store.run("diff a.yml --prefix /p/ --prune")


@on_one_store
def test_json_and_python_get_the_types_of_yaml_1_2(store: StoreUnderTest) -> None:
    publish(store, "{a: '5', b: ~, c: True, d: 1.10, e: no, f/g: 0x1F, h: !!binary /w==}")
    expected = {"a": "5", "b": None, "c": True, "d": 1.1, "e": "no", "f/g": 31}
    with store.client.mirror("/p/") as mirror:
        assert mirror.nested() == expected | {"h": b"\xff"}
    pipeline.export(store.client, "out.json", prefix="/p/")
    assert json.loads(Path("out.json").read_text()) == expected | {"h": "/w=="}
    assert '"d": 1.10' in Path("out.json").read_text()


@on_one_store
def test_publishing_nested_data_again_changes_nothing(store: StoreUnderTest) -> None:
    publish(store, VALUES + "more: {on: True, mask: 0x1F, list: [1e3, off]}")
    with store.client.mirror("/p/") as mirror:
        data = mirror.nested()
    assert not pipeline.plan(store.client, data, prefix="/p/")
    for change in {"version": "1.1"}, {"enabled": False}, {"port": 3306}, {"extra": ""}:
        assert pipeline.plan(store.client, data | change, prefix="/p/")


@on_one_store
def test_an_exponent_in_json_is_a_number_for_every_parser(store: StoreUnderTest) -> None:
    data = {"rate": 1e-07, "rates": [1e-07, 2]}
    write_files(".", {"a.json": json.dumps(data)})
    store.run("import a.json --prefix /p/")
    assert yaml.safe_load(exported(store.client)) == data
    store.run("diff out.yml --prefix /p/")


@on_one_store
@pytest.mark.parametrize(
    ("written", "put", "expected"),
    [
        ("no", "true", "true"),
        ("no", "a: b", "'a: b'"),
        ("'5'", "6", "'6'"),
        ("1.10", "1.20", "1.20"),
        ("1.10", "[1]", "'[1]'"),
        ("~", "&x", "'&x'"),
        ("2027-03-09", "*x", "'*x'"),
        ("[no]", '["no","x: y","off"]', "\n- 'no'\n- 'x: y'\n- 'off'"),
        ("[no, off]", '["8080","null"]', "\n- '8080'\n- 'null'"),
        ("[no, off]", '["no","off"]', "\n- no\n- off"),
        ("text", "5", "5"),
        ("!!str text", "5", "'5'"),
        ("|\n  text", "5", "'5'"),
    ],
)
def test_a_later_put_keeps_the_type_only_if_it_fits(
    store: StoreUnderTest, written: str, put: str, expected: str
) -> None:
    publish(store, f"k: {written}")
    store.client.put("/p/k", put)
    assert exported(store.client).removeprefix("k:").strip() == expected.strip()


EDITS = {  # a name, with its imported value, the text of a put, and what readers then get
    "password": ("hunter2", "123456", "123456"),
    "tag": ("1.10", "1.11", "1.11"),
    "empty": ("", "null", "null"),
    "hosts": (["a"], '["a", "b"]', ["a", "b"]),
    "none": ([], ' [\n  {"a": 1}\n]\n', [{"a": 1}]),
    "broken": (["a"], "[a, b]", "[a, b]"),
    "map": ({}, '{"a":1}', {"a": 1}),
}


@on_one_store
@pytest.mark.parametrize(("name", "sign"), [("a.yml", ":"), ("a.toml", " ="), ("a.json", None)])
def test_a_put_acts_like_an_edit_inside_the_quotes_or_brackets(
    store: StoreUnderTest, name: str, sign: str | None
) -> None:
    data = {key: imported for key, (imported, _, _) in EDITS.items()}
    lines = "".join(f"{key}{sign} {json.dumps(value)}\n" for key, value in data.items())
    write_files(".", {name: lines if sign else json.dumps(data)})
    store.run(f"import {name} --prefix /p/")
    store.put({f"/p/{key}": put for key, (_, put, _) in EDITS.items()})
    expected = {key: read for key, (_, _, read) in EDITS.items()}
    with store.client.mirror("/p/") as mirror:
        assert mirror.nested() == expected
    assert yaml.safe_load(exported(store.client)) == expected
    store.run("export --prefix /p/ --output out.json")
    assert json.loads(Path("out.json").read_text()) == expected


@on_one_store
def test_an_import_removes_the_quotes_that_an_edit_has_added(store: StoreUnderTest) -> None:
    publish(store, "k: [no, off]")
    store.client.put("/p/k", '["yes","on"]')
    assert exported(store.client) == "k:\n- 'yes'\n- 'on'\n"
    publish(store, "k: [yes, on]")
    assert exported(store.client) == "k:\n- yes\n- on\n"


@on_one_store
def test_what_0_10_imported_is_no_drift(store: StoreUnderTest) -> None:
    values = {"/p/a": "x", "/p/b": '["x"]', "/p/c": "{}", "/p/d": '["no"]', "/p/e/f": "x"}
    store.client.publish(values, metadata={"/p/d": "t1j:0,1", "/p/e/f": "t1-/"})
    revision = store.revision
    publish(store, "{a: 'x', b: [x], c: {}, d: [no], e/f: 'x'}")
    assert store.revision == revision
    publish(store, "{a: 'y', b: [x], c: {}, d: [no], e/f: 'x'}")
    assert metadata(store) == {"a": b"t1t", "d": b"t1j:0,1", "e/f": b"t1-/"}


@on_one_store
def test_a_copy_of_stored_keys_brings_all_their_metadata(store: StoreUnderTest) -> None:
    store.put({"/p/a": "x"})
    write_files(".", {"a.yml": "a: 'x'"})
    store.run("import a.yml --prefix /new/")
    store.run(f"import --source-endpoints {store.url} --source-prefix /new/ --prefix /p/")
    assert metadata(store) == {"a": b"t1t"}


@on_one_store
def test_a_change_of_type_is_a_change(store: StoreUnderTest) -> None:
    publish(store, "pin: '5'")
    write_files(".", {"a.yml": "pin: 5"})
    assert "its type" in store.run("diff a.yml --prefix /p/ --show-values --save plan", 1)
    printed = store.run("import --plan plan")
    assert metadata(store) == {}
    store.undo(printed)
    assert exported(store.client) == "pin: '5'\n"
    store.run(f"rollback --prefix /p/ --at {store.revision - 1}")
    assert exported(store.client) == "pin: 5\n"


@on_one_store
def test_every_copy_carries_the_types(store: StoreUnderTest) -> None:
    write_files(".", {"a.yml": VALUES})
    store.run("diff a.yml --prefix /p/ --save plan", 1)
    store.run("import --plan plan")
    store.refused("import --plan plan", 0)
    store.run("export --prefix /p/ --output a.jsonl")
    store.run("import a.jsonl --prefix /lines/")
    store.run(f"import --source-endpoints {store.url} --source-prefix /p/ --prefix /deep/er/")
    for prefix in "/p/", "/lines/", "/deep/er/":
        assert as_parsers_read(exported(store.client, prefix)) == as_parsers_read(VALUES)
    assert "app.kubernetes.io/name: web" in exported(store.client, "/deep/")


@on_one_store
@pytest.mark.parametrize("flags", ["--exact", "--lists numbered", "--exact --lists padded"])
def test_no_reader_repeats_the_flags(store: StoreUnderTest, flags: str) -> None:
    data = {"pin": "80", "a/b~": "x", "hosts": [f"h{number}" for number in range(12)]}
    publish(store, json.dumps(data), flags)
    assert "Warning" not in store.run("export --prefix /p/ --output out.json")
    assert json.loads(Path("out.json").read_text()) == data
    with store.client.mirror("/p/") as mirror:
        assert mirror.nested() == data
    assert "PIN=80\n" in store.run("export --prefix /p/ --format env --exclude 'a*'")
    write_files(".", {"t.j2": '{{ key("pin") }} {{ key("a/b~") }}'})
    assert store.run("render t.j2 - --prefix /p/") == "80 x"


@on_one_store
def test_a_name_with_slashes_stays_in_properties(store: StoreUnderTest) -> None:
    publish(store, "cors: {'[/api/**]': {origin: a}}")
    assert "cors.[/api/**].origin=a\n" in store.run("export --prefix /p/ --format properties")


@on_one_store
def test_text_that_any_parser_would_convert_gets_quotes(store: StoreUnderTest) -> None:
    texts = "2027-3-9", "80,443", ":8080", "1_0.5", "y"
    store.put({f"/p/k{number}": text for number, text in enumerate(texts)})
    assert exported(store.client).split()[1::2] == [f"'{text}'" for text in texts]


@on_one_store
def test_the_name_of_an_open_file_gives_the_format(store: StoreUnderTest) -> None:
    store.put({"/p/a": "1"})
    with open("shop.yaml", "wb") as file:
        assert pipeline.export(store.client, file, prefix="/p/").warnings == []
    assert Path("shop.yaml").read_text() == "a: 1\n"


@on_etcd
def test_etcd_is_told_what_it_loses(store: StoreUnderTest) -> None:
    printed = publish(store, "{a: no, b: '5', c: 5, d: text, e: 'text', f: [a], g: {}}")
    assert "2 of the values would not come back" in printed and "--exact" in printed
    store.run("diff a.yml --prefix /p/")
    assert "Warning" not in publish(store, "{b: '5', c/d: [1]}", "--exact --lists numbered")


def document(rng: random.Random, depth: int = 0) -> str:
    def value() -> str:
        choice = rng.random() if depth < 3 else 0
        if choice < 0.6:
            return rng.choice(SCALARS)
        if choice < 0.8:
            return f"[{', '.join(value() for _ in range(rng.randint(1, 3)))}]"
        return document(rng, depth + 1)

    names = rng.sample(NAMES, rng.randint(1, 4))
    names = [name for name in names if name != "a" or "a/b" not in names] or ["a"]
    names = [name for name in names if name != "no" or "0" not in names]  # for a dict, False is 0
    return "{" + ", ".join(f"{name}: {value()}" for name in names) + "}"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", range(10))
def test_generated_documents_come_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Also after a revert, a snapshot and a restore."""
    monkeypatch.chdir(tmp_path)
    rng, texts = random.Random(seed), {}
    with Node(tmp_path / "first") as node, kvnode.connect(node.endpoint, 60) as client:
        for number in range(40):
            prefix = f"/{number}/"
            texts[prefix] = document(rng)
            shape = rng.choice([{}, {}, {"lists": "numbered"}, {"json_depth": 1}])
            for text in texts[prefix], document(rng):
                write_files(".", {"a.yml": text})
                plan = pipeline.plan(client, "a.yml", prefix=prefix, prune=True, **shape)
                result = plan.apply(max_deletes="100%")
                assert as_parsers_read(exported(client, prefix)) == as_parsers_read(text), text
            if result.total:
                pipeline.plan_revert(client, result.revisions).apply()
        assert run(["snapshot", "save", "s.db", f"--endpoints={node.endpoint}"]) == 0
    assert run(["snapshot", "restore", "s.db", "--data-dir=second"]) == 0
    with Node(tmp_path / "second") as node, kvnode.connect(node.endpoint, 60) as client:
        for prefix, text in texts.items():
            assert as_parsers_read(exported(client, prefix)) == as_parsers_read(text), text


@pytest.mark.slow(seconds=30)
@on_one_store
def test_the_manifests_of_kube_prometheus_come_back(store: StoreUnderTest) -> None:
    with tarfile.open(DATA / "kube-prometheus.tar.xz") as archive:
        archive.extractall("manifests", filter="data")
    paths = sorted(Path("manifests").rglob("*.yaml"))
    assert len(paths) == 95
    for number, path in enumerate(paths):
        pipeline.plan(store.client, path, prefix=f"/{number}/").apply()
        back = exported(store.client, f"/{number}/")
        assert as_parsers_read(back) == as_parsers_read(path.read_text()), path
