"""How --override merges documents, and which repeated names it accepts."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from kvnode.pipeline import Files, PipelineError, SourceError, validate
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
    for source, schema in ("c", None), ({"a": 1}, "s.yml"):
        with pytest.raises(PipelineError, match=r"given twice, .*; remove one$"):
            validate(source, schema=schema)
