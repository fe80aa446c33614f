"""Converts a frame of pandas to Arrow, or refuses it where pandas' own export would lose data."""

from collections.abc import Iterator
from typing import Any

import msgspec
import numpy
import pandas  # type: ignore[import-untyped]
import pyarrow as pa

from kvnode.pipeline.formats.arrow.record_batches import is_used
from kvnode.pipeline.formats.arrow.sizes import slices_of
from kvnode.pipeline.formats.key_template import KeyTemplate
from kvnode.pipeline.formats.reading import FormatError


def to_arrow(frame: Any, template: KeyTemplate) -> pa.Table:
    """The index follows the columns. Unused columns have only nulls. Errors: FormatError."""
    columns = [(str(name), column) for name, column in frame.items()]
    columns += _index_columns(frame, template)
    arrays = [
        _to_array(name, column) if is_used(name, template) else pa.nulls(len(frame))
        for name, column in columns
    ]
    return pa.Table.from_arrays(arrays, names=[name for name, _ in columns])


def _index_columns(frame: Any, template: KeyTemplate) -> Iterator[tuple[str, Any]]:
    """Yields the levels of the index, except row numbers and copies of a column."""
    for number in range(frame.index.nlevels):
        level = frame.index.get_level_values(number)
        name = f"__index_level_{number}__" if level.name is None else str(level.name)
        if level.name is not None:
            if level.name in frame.columns and level.array.equals(frame[level.name].array):
                continue
        elif level.dtype.kind in "iu" and name not in template.needed_fields:
            continue  # A filter leaves gaps in these numbers.
        yield name, level


def _to_array(name: str, column: Any) -> pa.Array | pa.ChunkedArray:
    for convert in _as_one_type, _as_json:
        try:
            if (array := convert(column)) is not None:
                return array
        except MemoryError:
            raise
        except pa.ArrowException, OverflowError, RecursionError, TypeError, ValueError:
            continue  # these may quote a value
    raise FormatError(
        0,
        f"the column {name} has values that no type of Arrow holds unchanged; "
        "give them one type, as with astype(str), or drop the column",
    )


def _as_one_type(column: Any) -> pa.Array | pa.ChunkedArray | None:
    """pyarrow infers one type for Python's objects, and then makes each of them fit."""
    array = pa.array(column, from_pandas=True)
    is_inferred = getattr(column.dtype, "categories", column).dtype == object
    if not is_inferred or array.type == pa.string():
        return array
    batches = pa.table([array], ["values"]).to_batches()
    slices = (rows for batch in batches for rows, _ in slices_of(batch))
    values = (value for rows in slices for value in rows.column(0).to_pylist())
    return array if all(map(_is_same, column, values, strict=True)) else None


def _as_json(column: Any) -> pa.Array | pa.ChunkedArray | None:
    """Dicts and lists of different shapes stay unchanged as JSON, if they have only its types."""
    if not any(isinstance(value, dict | list) for value in column):
        return None
    encode = msgspec.json.Encoder(enc_hook=_as_builtin).encode
    texts = [None if _is_missing(value) else encode(value) for value in column]
    values = (text and msgspec.json.decode(text) for text in texts)
    if not all(map(_is_same, column, values, strict=True)):
        return None
    return pa.json_().wrap_array(pa.array(texts, pa.string()))


def _as_builtin(value: Any) -> Any:
    """Converts the booleans and numbers of NumPy, and missing values. Errors: TypeError."""
    if _is_missing(value):
        return None
    is_numpy = isinstance(value, numpy.generic | numpy.ndarray)
    if is_numpy and (value.dtype.kind in "biuO" or value.dtype == float):  # a float32 gains digits
        return value.tolist()
    raise TypeError


def _is_missing(value: Any) -> bool:
    return pandas.isna(value) is True  # for a list, it returns an array


def _is_same(given: Any, converted: Any) -> bool:
    """A missing value of any kind becomes None."""
    if converted is None:
        return _is_missing(given)
    if isinstance(converted, dict):
        if not isinstance(given, dict) or given.keys() != converted.keys():
            return False
        return all(_is_same(given[name], value) for name, value in converted.items())
    if isinstance(converted, list):
        return all(map(_is_same, given, converted, strict=True))
    if isinstance(converted, float) and not pandas.api.types.is_float(given):  # 1 equals 1.0
        return False
    if pandas.api.types.is_bool(given):  # True equals 1
        return bool(given) is converted
    return bool(given == converted)
