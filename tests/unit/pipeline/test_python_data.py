"""Data frames, rows and missing values are refused with advice that works."""

# ruff: noqa: S307
import json
import math
from pathlib import Path

import numpy
import pytest

from kvnode.pipeline import Files, SourceError, validate


@pytest.mark.parametrize("value", [math.nan, -math.inf, numpy.float64("nan"), numpy.float32("inf")])
def test_a_number_that_json_lacks(value: float) -> None:
    with pytest.raises(SourceError, match=rf"a/b/1 is {value},.*Table.*\n.*c is {value}"):
        validate({"a": {"b": (1, value)}, "c": value})


def test_nan_as_a_name_in_exact_data_and_as_text() -> None:
    for data in {math.nan: 1}, {"a": math.nan}:
        with pytest.raises(SourceError, match="is nan"):
            validate(data, exact=True)
    assert validate({"NaN": "NaN", "a": None, "b": 10**400}).keys == 3


def test_nan_in_a_file(tmp_path: Path) -> None:
    path = tmp_path / "a.json"
    path.write_text('{"sku": "NaN", "a": [{"b": NaN}]}')
    with pytest.raises(SourceError, match=r"a/0/b is NaN.*null"):
        validate(path)
    with pytest.raises(SourceError, match=r"a.json:1: .* is NaN.*null"):
        validate(Files(path, key_template="{sku}"))


def test_the_advice_for_dicts() -> None:
    rows = [{"FIELD": 1, "b": None}, {"FIELD": 2, "b": 1}]
    with pytest.raises(TypeError, match=r"Table.*key_template=") as raised:
        validate(rows)
    assert validate(eval(str(raised.value).split("`")[1], {"rows": rows, "json": json})).keys == 2


def test_columns_are_not_paths_but_a_cursor_has_pairs() -> None:
    with pytest.raises(TypeError, match="can't be a Frame"):
        validate(type("Frame", (list,), {"columns": property()})(["sku"]))
    assert validate(type("Cursor", (list,), {"columns": lambda _: []})([("a", "1")])).keys == 1


def test_rows_are_not_a_path() -> None:
    with pytest.raises(TypeError, match=r"json.dumps.*Table"):
        Files([{"sku": "a"}], key_template="{sku}")
