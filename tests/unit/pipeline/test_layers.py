"""How --override merges documents, and which repeated names it accepts."""

import copy
import json
from pathlib import Path
from typing import Any

import json_merge_patch
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvnode.pipeline import Files, OptionError, PipelineError, SourceError, validate
from tests.support.files.pipeline_sources import pairs, read, read_text, write_files


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def merged(*paths: str, **options: Any) -> dict[str, str]:
    contents = read(Files(*paths, **options), override=True)
    assert not contents.problems
    return {key.decode(): value.decode() for key, value in pairs(contents).items()}


# --- a name that is given twice -------------------------------------------------------------------


@pytest.mark.parametrize("override", [False, True])
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.yml", "s: {p: 1}\nt: 1\ns: {q: 2}"),
        ("a.yml", "s: {p: 1}\nt: 1\ns: 2"),
        ("a.yml", "s: {p: 1}\nt: 1\ns:"),
        ("a.yml", "s: {p: 1}\nt: 1\n's': {}"),
        ("a.yml", "l: [{s: {p: 1},\n t: 1,\n s: {q: 2}}]"),
        ("a.yml", "<<: {s: {p: 1},\n t: 1,\n s: {q: 2}}"),
        ("a.yml", "a: {t: &t {p: 1}, s: *t,\n u: 1,\n s: {q: 2}}"),
        ("a.json", '{"a": {"s": {"p": 1},\n"t": 1,\n"s": {"q": 2}}}'),
    ],
)
def test_a_section_that_is_given_twice_is_an_error(name: str, text: str, override: bool) -> None:
    [problem] = read_text(text, name, override=override).problems
    assert f"s is given twice, at {name}:1:" in problem.reason and f"{name}:3:" in problem.reason
    assert "--override" not in problem.reason


@pytest.mark.parametrize("override", [False, True])
def test_a_section_is_also_compared_with_its_nearest_predecessor(override: bool) -> None:
    problem = read_text("s: 1\ns: {p: 1}\ns: {q: 2}", "a.yml", override=override).problems[-1]
    assert "a.yml:2:1 and a.yml:3:1" in problem.reason and "--override" not in problem.reason


@pytest.mark.parametrize("second", ["[3]", "3"])
def test_a_numbered_list_is_a_section(second: str) -> None:
    Path("a.yml").write_text(f"l: [1, 2]\nl: {second}")
    [problem] = read(Files("a.yml", lists="numbered"), override=True).problems
    assert "l is given twice" in problem.reason and "--override" not in problem.reason
    assert merged("a.yml") == {"l": second}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("s: 1\ns: 2", {"s": "2"}),
        ("s:\ns: {q: 2}", {"s/q": "2"}),
        ("s: {}\ns: {q: 2}", {"s/q": "2"}),
    ],
)
@pytest.mark.parametrize("format", ["yaml", "files"])
def test_override_accepts_a_repeated_value_as_advised(
    text: str, expected: dict[str, str], format: str
) -> None:
    Path("a.yml").write_text(text)
    with pytest.raises(SourceError, match="win with override=True"):
        validate(Files("a.yml", format=format))
    assert validate(Files("a.yml", format=format), override=True).keys == 1
    assert merged("a.yml") == expected


def test_a_map_may_replace_a_section_of_its_merge_key() -> None:
    Path("a.yml").write_text("<<: {s: {p: 1}}\ns: {q: 2}")
    assert merged("a.yml") == {"s/q": "2"}


def test_override_is_not_advised_for_options_and_schemas() -> None:
    write_files(".", {"c/.kvnode.yml": "exact: true\nexact: false", "s.yml": "a: 1\na: 2"})
    write_files("c", {"a.yml": "a: 1"})
    for source, schema in ("c", None), ({"a": 1}, "s.yml"):
        with pytest.raises(PipelineError, match=r"given twice, .*; remove one$"):
            validate(source, schema=schema)


# --- JSON Merge Patch -----------------------------------------------------------------------------


def maps_of(values: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    return st.dictionaries(st.sampled_from("abc"), values)


DOCUMENTS = maps_of(
    st.recursive(
        st.sampled_from([None, None, 0, False, "", "null"]),
        lambda values: maps_of(values) | st.lists(values, max_size=2),
        max_leaves=6,
    )
)


@settings(suppress_health_check=[HealthCheck.too_slow], deadline=None)
@given(
    layers=st.lists(DOCUMENTS.filter(bool), min_size=1, max_size=4),
    options=st.sampled_from([{}, {"exact": True}, {"lists": "numbered"}, {"json_depth": 1}]),
)
def test_layers_merge_as_a_library_of_rfc_7396_does(
    layers: list[dict[str, Any]], options: dict[str, Any]
) -> None:
    texts = [*map(json.dumps, layers)]
    paths = [f"{number}/a.json" for number in range(len(layers))]
    write_files(".", dict(zip(paths, texts, strict=True)))
    result = json_merge_patch.merge(*copy.deepcopy(layers))
    write_files(".", {"result/a.json": json.dumps(result), "all.yml": "\n---\n".join(texts)})

    expected = pairs(read(Files("result/a.json", **options)))
    assert pairs(read(Files(*paths, **options), override=True)) == expected
    assert pairs(read(Files("all.yml", documents="all", **options), override=True)) == expected
    folders = [Path(path).parent for path in paths]
    expected = pairs(read(Files("result", **options)))
    assert pairs(read(Files(*folders, **options), override=True)) == expected


@pytest.mark.parametrize("null", ["null", "~", "!!null ''"])
def test_a_null_makes_no_key(null: str) -> None:
    write_files(".", {"a.yml": "s: {p: 1}", "b.yml": f"s:\n  gone: {null}\nnew: {{q: 2, r: ~}}"})
    assert merged("a.yml", "b.yml") == {"s/p": "1", "new/q": "2"}


def test_a_document_with_nothing_beneath_it_keeps_its_nulls() -> None:
    files = ["base/eu/a.yml", "base/eu/b.yml", "prod/eu/a.yml", "prod/eu/c.yml"]
    write_files(".", {name: f"n{number}: null" for number, name in enumerate(files)})
    assert merged("base", "prod") == {"eu/a/n0": "null", "eu/b/n1": "null", "eu/c/n3": "null"}


def test_a_file_and_a_folder_patch_each_other() -> None:
    write_files(".", {"all.yml": "db: {a: 1, b: null}", "c/db.yml": "c: 1\nd: null"})
    assert merged("all.yml", "c") == {"db/a": "1", "db/b": "null", "db/c": "1"}
    assert merged("c", "all.yml") == {"db/a": "1", "db/c": "1", "db/d": "null"}
    Path("none.yml").write_text("db: null")
    assert merged("all.yml", "none.yml", "c") == {"db/c": "1"}


@pytest.mark.parametrize("exact", [False, True])
def test_a_null_removes_the_earlier_keys_of_other_formats(exact: bool) -> None:
    files = {
        "base.yml": "a: 1",
        "dev.env": "to~ken=dev\nto~ken2=1\nlater=1",
        "dev.jsonl": '{"key": "db/password", "value": "dev"}',
        "prod.yml": "to~ken: null\ndb: null\nlater: null",
        "last.env": "later=2",
    }
    write_files(".", files)
    assert [*merged(*files, exact=exact)] == ["a", "later", "to~0ken2" if exact else "to~ken2"]


def test_a_schema_sees_the_nulls_that_become_keys() -> None:
    write_files(".", {"a/x.yml": "a: 1", "b/x.yml": "b: null"})
    rules = {"additionalProperties": {"type": "integer"}}
    assert validate(["a/x.yml", "b/x.yml"], schema=rules, override=True).keys == 1
    with pytest.raises(SourceError, match="b does not match"):
        validate(["a/x.yml", "b/x.yml"], schema=rules)
    with pytest.raises(SourceError, match="b does not match"):
        whole_files = Files("a", "b", format="files")
        validate(whole_files, schema={"additionalProperties": rules}, override=True)


# --- by the final key -----------------------------------------------------------------------------

RECORD = '{"key": "db/pw", "value": "x"}'


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"a.yml": "db: {pw: x}", "b.yml": "db/pw: null"}, {}),
        ({"a.yml": "db/pw: x", "b.yml": "db: null"}, {}),
        ({"a.yml": "db/pw: x", "b.yml": "db: off"}, {"db": "off"}),
        ({"a.yml": "db: off", "b.env": "db/pw=x"}, {"db/pw": "x"}),
        ({"a.yml": "db: off", "b.yml": "db/pw: null"}, {"db": "off"}),
        ({"a.env": "PW=x", "b.yml": "PW: null"}, {}),
        ({"a.ini": "[db]\npw=x", "b.json": '{"db/pw": null}'}, {}),
        ({"a.jsonl": RECORD, "b.yml": "db/pw: null"}, {}),
        ({"a.jsonl": RECORD, "b.yml": "db: [a]"}, {"db/0": "a"}),
        ({"a.yml": "b: 1", "b.yml": "db: null", "c.jsonl": RECORD}, {"b": "1", "db/pw": "x"}),
        ({"a.yml": "a: 1\na/b: 2", "b.yml": "a: 3"}, {"a": "3", "a/b": "2"}),
        ({"a.yml": "r: {/a: 1}", "b.yml": "r: {/a/b: 2}"}, {"r//a": "1", "r//a/b": "2"}),
        (
            {"a.yml": "l: [a, b]", "b.yml": "l/0: c\nl/2/d: e"},
            {"l/0": "c", "l/1": "b", "l/2/d": "e"},
        ),
        ({"a.yml": "l: [a, b]", "b.yml": "l/1: null"}, {"l/0": "a"}),
        ({"a.yml": "l: [a, b]", "b.yml": "l/n: y"}, {"l/0": "a", "l/1": "b", "l/n": "y"}),
        ({"a.yml": "l: [a, b]", "b.env": "l/n=y\nl/0=c"}, {"l/0": "c", "l/1": "b", "l/n": "y"}),
        ({"a.yml": "l: [a]\nl/n: x", "b.yml": "l/0: c"}, {"l/0": "c", "l/n": "x"}),
        ({"a.yml": "l: [a, b]", "b.yml": "l: {n: y}"}, {"l/n": "y"}),
        ({"a.yml": "/db: {pw: x}", "b.yml": "/db/pw: null"}, {}),
        ({"a.yml": "/db/pw: x", "b.yml": "/db: null"}, {}),
        ({"a.yml": "r: {/api: {pw: x}, a: 1}", "b.yml": "r: {/api/pw: null}"}, {"r/a": "1"}),
        ({"a.yml": "r/http://a: x", "b.yml": "r: null"}, {}),
        ({"a.yml": "r: {/a/b: 2}", "b.yml": "r: {/a: 1}"}, {"r//a": "1", "r//a/b": "2"}),
        ({"a.yml": "a: 1", "b.yml": "a/: 2"}, {"a": "1", "a/": "2"}),
    ],
)
def test_layers_merge_by_the_final_key(files: dict, expected: dict[str, str]) -> None:
    write_files(".", files)
    assert merged(*files, lists="numbered") == expected


@pytest.mark.parametrize("name", ["/db/pw", "/p/db/pw", "/p/db"])
def test_a_null_may_have_the_prefix(name: str) -> None:
    write_files(".", {"a.yml": "db: {pw: x}", "b.yml": f"{name}: null"})
    assert not pairs(read(Files("a.yml", "b.yml"), b"/p/", override=True))


@pytest.mark.parametrize("prefix", [b"", b"/", b"/p/", b"p/"])
@pytest.mark.parametrize("options", [{}, {"lists": "numbered"}, {"json_depth": 2}, {"exact": True}])
def test_override_changes_no_key_of_a_single_file(prefix: bytes, options: dict) -> None:
    for name in "/p", "/p/", "/", "//", "", "/p//a", "//a", "/a", "p", "/p/p", "/p/p/a":
        for value in "x", "null", "[x]", "{}", "{db: {pw: x}}":
            Path("a.yml").write_text(f"'{name}': {value}")
            plain, layered = (read(Files("a.yml", **options), prefix, on) for on in (False, True))
            assert pairs(layered) == pairs(plain), (name, value)
            assert layered.problems == plain.problems, (name, value)
            assert layered.outline.lists == plain.outline.lists, (name, value)


@pytest.mark.parametrize("layer", ["l/0: y", "l/0/pw: null"])
def test_a_list_that_is_one_value_has_no_items_to_override(layer: str) -> None:
    write_files(".", {"a.yml": "l: [{pw: x}]", "b.yml": f"\n{layer}", "c.yml": "l/note: y"})
    with pytest.raises(SourceError, match=r"b\.yml:2: .* one value"):
        merged("a.yml", "b.yml")
    assert merged("a.yml", "c.yml") == {"l": '[{"pw":"x"}]', "l/note": "y"}


def test_a_file_in_a_folder_patches_only_its_own_rows() -> None:
    write_files(".", {"a.jsonl": RECORD, "c/db.yml": "pw: null", "c/web.yml": "a: null"})
    assert merged("a.jsonl", "c") == {"web/a": "null"}


def test_a_layer_leaves_no_gap_in_a_list() -> None:
    write_files(".", {"a.yml": "l: [a, b]", "b.yml": "\nl/0: null"})
    with pytest.raises(SourceError, match=r"b\.yml:2: .* gap"):
        merged("a.yml", "b.yml", lists="numbered")


@pytest.mark.parametrize("exact", [False, True])
def test_the_lists_of_the_merged_source(exact: bool) -> None:
    write_files(".", {"a.yml": "l: [a, b, c]\ngone: [a]", "b.yml": "l: [[], [d]]\ngone: null"})
    contents = read(Files("a.yml", "b.yml", lists="numbered", exact=exact), b"/p/", override=True)
    assert contents.outline.lists == {b"/p/l/": 2, b"/p/l/0/": 0, b"/p/l/1/": 1, b"/p/gone/": 0}
    assert read(Files("b.yml", lists="numbered", exact=exact)).outline.lists[b"gone/"] == 0
    assert not read(Files("a.yml", "b.yml"), override=True).outline.lists


# --- Spring's profiles ----------------------------------------------------------------------------

PROFILES = {
    "a.yml": "a: 1\n---\nspring: {config: {activate: {on-profile: docker}}}\na: docker\n---\n"
    "spring.profiles: [x, z]\na: x",
    "b.properties": "b=1\n#---\nspring.config.activate.on-profile=x & !docker\nb=x\n#---\n"
    "spring.config.activate.on-profile=y | docker\nb=docker",
    "c.yml": "c: 1",
}


@pytest.mark.parametrize(
    ("documents", "expected"),
    [
        (["docker"], "docker docker"),
        ("x", "x x"),
        (["x", "docker"], "x docker"),
        (["y"], "1 docker"),
    ],
)
def test_documents_are_chosen_by_their_profile(documents: Any, expected: str) -> None:
    write_files("c", PROFILES)
    keys = merged("c", documents=documents)
    assert f"{keys['a/a']} {keys['b/b']}" == expected and keys["c/c"] == "1"


def test_a_mistyped_profile_publishes_no_defaults() -> None:
    write_files("c", PROFILES)
    with pytest.raises(OptionError, match="profile dokcer; the source has docker, x, y, z"):
        merged("c", documents=["dokcer"])


@pytest.mark.parametrize(
    "setting",
    ["spring.profiles.group.prod: db", "spring: {profiles: {include: [db]}}"],
)
def test_a_profile_that_spring_would_add_must_be_chosen_too(setting: str) -> None:
    first = f"pw: default\n{setting}\nspring.profiles.group.dev: other"
    write_files("c", {"a.yml": first, "b.yml": "spring.profiles: prod\n---\nspring.profiles: db"})
    with pytest.raises(SourceError, match=r"a\.yml:2: .* add db to") as raised:
        validate(Files("c", documents=["prod"]), override=True)
    assert len(raised.value.problems) == 1
    assert merged("c", documents=["prod", "db"])["b/spring.profiles"] == "db"
