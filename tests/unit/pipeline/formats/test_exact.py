"""Generated documents come back from an exact import as they were."""

import json
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import yaml
from hypothesis import example, given
from hypothesis import strategies as st

from kvnode.client.recipes.key_codec import LIST_FORMS, Codec
from kvnode.client.recipes.nested_data import NestingError, nest
from kvnode.pipeline import Files, SourceError, validate
from kvnode.pipeline.formats.document_writer import encode_document
from kvnode.pipeline.source.contents import SourceContents
from tests.support.files.pipeline_sources import entries, pairs, read, write_files
from tests.unit.client.filled_mirror import filled_mirror

TRAPS = "", "0", "1", "00", "/", "/p/a", "~", "~1", "<<", "=", "False", "no", "1e3", "[]", "{}", '"'
TEXTS = st.sampled_from(TRAPS) | st.text(max_size=5)
NAMES = TEXTS.filter(str.isprintable)
NUMBERS = st.integers() | st.floats(allow_nan=False, allow_infinity=False)
TREES = st.recursive(
    st.none() | st.booleans() | NUMBERS | TEXTS,
    lambda trees: st.lists(trees, max_size=12) | st.dictionaries(NAMES, trees, max_size=3),
    max_leaves=15,
)
typed = partial(json.dumps, sort_keys=True)  # for ==, True is 1 and 1 is 1.0


@pytest.mark.full
@given(
    st.dictionaries(NAMES, TREES, min_size=1, max_size=4),
    st.sampled_from(LIST_FORMS),
    st.sampled_from([None, 1, 2]),
)
@example({"": {"": 1e-7}, "a": {"0": []}, "b": [{"0": {}}, *range(11)]}, "padded", None)
def test_generated_documents(data: dict, lists: str, json_depth: int | None) -> None:
    def imported(text: bytes, format: str) -> SourceContents:
        with TemporaryDirectory() as folder:
            path = Path(folder, f"a.{format}")
            path.write_bytes(text)
            contents = read(Files(path, exact=True, lists=lists, json_depth=json_depth), b"/p/")
        assert not contents.problems
        return contents

    stored = imported(json.dumps(data).encode(), "json")
    assert typed(filled_mirror("/p/", pairs(stored)).nested(lists=lists, exact=True)) == typed(data)
    for format, parse in {"json": json.loads, "yaml": yaml.safe_load}.items():
        exported = encode_document(
            entries(pairs(stored).items()), Codec(b"/p/", True, lists), format
        )
        assert typed(parse(exported)) == typed(data)
        assert pairs(imported(exported, format)) == pairs(stored)


@pytest.mark.parametrize(
    "value",
    ["yes", "[{a: Off}]", "0644", "1_000", "01.5", "1_0.5e3", "-0o7", "-.inf", "!!binary aGk="],
)
def test_a_type_that_would_be_lost_is_refused(tmp_path: Path, value: str) -> None:
    path = tmp_path / "a.yml"
    path.write_text(f"on: '{value}'\nb: {value}")
    with pytest.raises(SourceError, match=r"a\.yml:2: a value such as"):
        validate(Files(path, exact=True))
    assert validate(path).keys


@pytest.mark.parametrize(
    "text",
    ["", "db", "False", "007", "NaN", '"a" b', '"\\ud800"', pytest.param("[" * 100_000, id="deep")],
)
def test_a_value_that_is_not_json_is_text(text: str) -> None:
    assert filled_mirror("", {"a": text}).nested(exact=True) == {"a": text}
    [entry] = entries([(b"~1/a~1b", text.encode())])
    assert Codec(b"~1/", exact=True).as_text(entry) == (b"~1/a/b", text.encode())


def test_a_name_that_is_not_escaped() -> None:
    with pytest.raises(ValueError, match="an exact"):
        filled_mirror("", {"a~": "1"}).nested(exact=True)


@pytest.mark.parametrize(
    ("values", "expected"),
    [(b'"a" b', True), (b'b "a" 1 c', True), (b'"a" b c', False), (b"1 2", False)],
)
def test_which_values_look_exact(values: bytes, expected: bool) -> None:
    stored = entries((b"key", value) for value in values.split())
    assert Codec(b"").seems_to_lack_exact(stored) == expected


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"a.yml": "{a: " * 101 + "1" + "}" * 101}, "nested deeper"),
        ({"a.yml": "a: 1", "b.jsonl": '{"key": "b~", "value": "text"}'}, "an exact name"),
    ],
)
def test_a_source_that_will_not_come_back(tmp_path: Path, files: dict, expected: str) -> None:
    write_files(tmp_path, files)
    with pytest.raises(NestingError, match=expected):
        nest(read(Files(tmp_path, exact=True)).records, Codec(b"", exact=True))
