"""Converts a frame of pandas to Arrow, or refuses it where pandas' own export would lose data."""

from collections.abc import Iterator
from typing import Any

import pyarrow as pa

from kvnode.pipeline.formats.arrow.record_batches import SLICE_ROWS, is_used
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
    error = FormatError(
        0,
        f"the column {name} has values that no type of Arrow holds unchanged; "
        "give them one type, as with astype(str), or drop the column",
    )
    try:
        array = pa.array(column, from_pandas=True)
        # pyarrow infers one type for Python's objects, and then makes each of them fit.
        is_inferred = getattr(column.dtype, "categories", column).dtype == object
        if is_inferred and array.type != pa.string() and not _has_same_values(column, array):
            raise error
    except MemoryError:
        raise
    except pa.ArrowException, OverflowError, TypeError, ValueError:  # these may quote a value
        raise error from None
    return array


def _has_same_values(column: Any, array: pa.Array | pa.ChunkedArray) -> bool:
    slices = (array.slice(start, SLICE_ROWS) for start in range(0, len(array), SLICE_ROWS))
    values = (value for part in slices for value in part.to_pylist())
    return all(map(_is_same, column, values, strict=True))


def _is_same(given: Any, converted: Any) -> bool:
    """A missing value of any kind becomes None, and so does a field that only other rows have."""
    if converted is None:
        return True
    if isinstance(converted, dict):
        return all(_is_same(given.get(name), value) for name, value in converted.items())
    if isinstance(converted, list):
        return all(map(_is_same, given, converted, strict=True))
    if isinstance(given, bool):  # True equals 1.0
        return given is converted
    return bool(given == converted)
