"""The keys that files become: the options that shape them, layers, and exports that read back."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvnode import pipeline
from kvnode.client.recipes.key_codec import Codec
from kvnode.pipeline import Files, SourceError
from kvnode.pipeline.formats.document_writer import encode_document
from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import entries, pairs, read, read_text, write_files

TEXT = "a: {l: [x, {y: 1}], e: {}, n: [], d: {z: True}}"
SPRING = {
    "a.yml": "p: 1\nq: 1\n---\np: dev\n---\np: prod",
    "a.properties": "p=1\nq=1\n#---\nspring.config.activate.on-profile=dev\n#---\np=prod",
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def keys(*paths: str, override: bool = False, **options: Any) -> dict[str, str]:
    contents = read(Files(*paths, **options), override=override)
    assert contents.problems == []
    return {key.decode(): value.decode() for key, value in pairs(contents).items()}


@pytest.mark.parametrize("override", [False, True])
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (
            {"lists": "numbered", "empty_map": "true", "file_names": False},
            {"a/l/0": "x", "a/l/1/y": "1", "a/e": "true", "a/d/z": "True"},
        ),
        (
            {"json_depth": 2},
            {"s/f/a/l": '["x",{"y":1}]', "s/f/a/e": "{}", "s/f/a/n": "[]", "s/f/a/d": '{"z":true}'},
        ),
        ({"json_depth": 0}, {"s/f": '{"a":{"l":["x",{"y":1}],"e":{},"n":[],"d":{"z":true}}}'}),
        ({"ignore": ["s/"]}, {}),
    ],
)
def test_options_as_arguments_or_in_a_file(options: dict, expected: dict, override: bool) -> None:
    write_files("c", {"s/f.yml": TEXT})
    assert keys("c", override=override, **options) == expected
    text = yaml.dump({name.replace("_", "-"): value for name, value in options.items()})
    write_files("c", {".kvnode.yml": text.replace("'", "")})
    assert keys("c", override=override) == keys("c", override=override, **options) == expected


def test_files_to_ignore() -> None:
    write_files(
        "c",
        {
            ".kvnode.yml": "ignore: ['*.md', /top, '!keep.md']",
            "a.md": "",
            "top": "",
            "s/top": "",
            "s/keep.md": "",
            "s/b.md": "",
            "x": "",
        },
    )
    assert list(keys("c", format="files", ignore="x")) == ["s/keep.md", "s/top"]


@pytest.mark.parametrize(
    "text",
    [
        "prefix: /",
        "prune: true",
        "max-deletes: 9",
        "allow-links: true",
        "schema: a",
        "format: files",
        "lists: json",
        "lists: [",
        "- a",
        "json-depth: -1",
        "ignore: ['*a*a*a*a*a*a*b']",
    ],
)
def test_the_file_of_options_only_shapes_keys(text: str) -> None:
    write_files("c", {".kvnode.yml": text, "a.yml": "a: 1"})
    for path in ("c", "c/a.yml"):
        with pytest.raises(SourceError, match=r"c/\.kvnode\.yml"):
            keys(path, lists="numbered")
    with pytest.raises(SourceError, match="only at the top"):
        keys(".")


@pytest.mark.parametrize(
    ("layers", "expected"),
    [
        (["debug: {token: dev}\nb: 1", "debug: null"], {"b": "1"}),
        (["a: 1", "a: ~", "a: null"], {}),
        (["a: {x: 1}", "a: null", "a: {y: 1}"], {"a/y": "1"}),
        (["b: 1", "a: null"], {"b": "1"}),
        (["a: null", "b: 1"], {"a": "null", "b": "1"}),
        (["limits: {}", "limits: {cpu: 1}"], {"limits/cpu": "1"}),
        (["limits: {cpu: 1}", "limits: {}"], {"limits/cpu": "1"}),
        (["a: {x: 1}\nb: 1", "a: off\nb: {x: 1}"], {"a": "off", "b/x": "1"}),
        (["l: [a, b, c]", "l: [d]"], {"l/0": "d"}),
        (["a: &a {x: 1}\nb: *a", "a: {x: 2}"], {"a/x": "2", "b/x": "1"}),
    ],
)
def test_later_layers_are_merge_patches(layers: list[str], expected: dict[str, str]) -> None:
    write_files(".", files := {f"{number}.yml": text for number, text in enumerate(layers)})
    assert keys(*files, override=True, lists="numbered") == expected


def test_the_later_file_wins_in_any_format() -> None:
    write_files(".", {"a.yml": "k: yml", "a.env": "k=env"})
    assert keys("a.yml", "a.env", override=True) == {"k": "env"}
    assert keys("a.env", "a.yml", override=True) == {"k": "yml"}


@pytest.mark.parametrize("name", SPRING)
def test_the_user_chooses_the_documents(name: str) -> None:
    write_files(".", SPRING)
    [problem] = read(Files(name)).problems
    assert "--documents" in problem.reason and "--override" not in problem.reason
    assert keys(name, documents=[1]) == {"p": "1", "q": "1"}
    for documents in ([1, 3], "all"):
        assert keys(name, documents=documents, override=True)["p"] == "prod"
    assert "only 3" in read(Files(name, documents=[4])).problems[0].reason


@pytest.mark.parametrize(
    "rest",
    [
        "#--- \nspring.config.activate.on-profile=dev",
        "#---\nspring.profiles=dev",
        "!---\r\n  spring.config.activate.on-profile: dev",
    ],
)
def test_other_spellings_of_a_profile(rest: str) -> None:
    write_files(".", {"a.properties": f"p=1\n{rest}\np=2"})
    assert keys("a.properties", documents=[1]) == {"p": "1"}


@on_one_store
def test_padded_numbers_sort_as_the_items_do(store: StoreUnderTest) -> None:
    lists = {"long": [*"abcdefghijk"], "short": [*"abcdefghij"]}
    write_files(".", {"a.json": json.dumps(lists)})
    found = keys("a.json", lists="padded")
    assert [*found.values()] == lists["long"] + lists["short"]
    assert found["long/00"] == found["short/0"] == "a"
    store.run("import a.json --lists padded")
    store.run("export --lists padded -o out.json")
    assert json.loads(Path("out.json").read_text()) == lists


@on_one_store
def test_a_dump_has_whole_keys(store: StoreUnderTest) -> None:
    store.put({"traefik/a": "1"})
    write_files(
        ".",
        {
            "consul.json": '[{"key": "traefik/a", "flags": 0, "value": "MQ=="}]',
            "etcd.json": '{"kvs": [{"key": "dHJhZWZpay9h", "value": "MQ=="}]}',
        },
    )
    for name in ("consul.json", "etcd.json"):
        store.run(f"diff {name} --prefix traefik/ --prune")


@on_one_store
@pytest.mark.parametrize("format", ["yaml", "json"])
def test_an_export_gives_lists_back(store: StoreUnderTest, format: str) -> None:
    lists = {"l": ["a", "1e3", "0o17", "~", "", 1.5, None, False, {"z": 1, "<<": [], "a": {}}]}
    texts = {
        "spaced": "[1, 2]",
        "broken": "[1",
        "twice": '[{"a":1,"a":2}]',
        "nan": "[NaN]",
        "deep": "[" * 200 + "]" * 200,
        "half": '["\\ud800"]',
    }
    store.put(texts | {"l": json.dumps(lists["l"], separators=(",", ":")), "n": "[1.10,1e3,-0]"})
    store.run(f"export -o out.{format}")
    assert yaml.safe_load(Path(f"out.{format}").read_text()).items() >= (lists | texts).items()
    store.run(f"diff out.{format}")
    write_files(".", {"a.yml": "l: [a, [b], c, d, e, f, g, h, i, j, k]\nm: {'1': a}"})
    store.run("import a.yml --prefix /p/ --lists numbered")
    store.run(f"export --prefix /p/ --lists numbered -o out.{format}")
    assert yaml.safe_load(Path(f"out.{format}").read_text()) == {
        "l": ["a", ["b"], *"cdefghijk"],
        "m": {"1": "a"},
    }


@pytest.mark.parametrize("lists", ["json", "numbered"])
@pytest.mark.parametrize("format", ["yaml", "json"])
def test_an_export_gives_plain_values_their_types(format: str, lists: str) -> None:
    typed = {text: json.loads(text) for text in ("true", "false", "null", "{}", "0", "-2", "0.5")}
    texts = {text: text for text in ("1.10", "089", "-0", "1e3", "n", "off", "9" * 16, "1_0")}
    records = {b"k" + text.encode(): text.encode() for text in typed | texts}
    document = encode_document(entries(records.items()), Codec(b"", lists=lists), format).decode()
    assert list(yaml.safe_load(document).values()) == list((typed | texts).values())
    assert not any(f": {text}\n" in document for text in texts)
    assert pairs(read_text(document, f"a.{format}")) == records


@pytest.mark.parametrize("lists", ["json", "padded"])
@pytest.mark.parametrize("second", ["[{cert: b, key: b}]", "[{other: b}]"])
def test_two_lists_get_no_advice_that_drops_one(tmp_path: Path, lists: str, second: str) -> None:
    write_files(tmp_path, {"a.yml": "tls: [{cert: a, key: a}]", "b.yml": f"tls: {second}"})
    with pytest.raises(pipeline.SourceError) as raised:
        pipeline.validate(Files(tmp_path, lists=lists, file_names=False))
    [problem] = raised.value.problems
    assert "move all items" in problem.reason and "--override" not in problem.reason
