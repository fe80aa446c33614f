"""Reads a program's table, which is an object with Arrow's stream interface.

Libraries export some of their types wrongly, and Arrow's schema does not show that. So the frames
of pandas, Polars and DuckDB are checked before their export.
"""

import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from weakref import WeakSet

import pyarrow as pa

from kvnode.pipeline.formats.arrow.record_batches import is_used, read_batches, unfit_column
from kvnode.pipeline.formats.key_template import KeyTemplate
from kvnode.pipeline.formats.reading import FormatError, RowBlock

_UNFIT_IN_POLARS = ("Object", "Int128", "UInt128")
"""Polars exports the address of an Object, and pyarrow refuses a whole frame for the others."""
_FIT_IN_DUCKDB = re.compile(
    r"null|boolean|u?(tinyint|smallint|integer|bigint)|hugeint|float|double|decimal"
    r"|varchar|enum|uuid|blob|date|time(_ns)?|timestamp.*|list|array|map|struct|tuple"
)
"""The IDs of the types that DuckDB exports intact. It wraps a UHUGEINT around, for example."""

_spent_readers: WeakSet[Any] = WeakSet()


def read(table: Any, template: KeyTemplate) -> Iterator[RowBlock | FormatError]:
    """Errors: FormatError, and those of the table's library."""
    json_names = []
    if _is_instance(table, "pandas", "DataFrame"):
        from kvnode.pipeline.formats.arrow import pandas_frames  # it imports pandas

        table = pandas_frames.to_arrow(table, template)
    elif _is_instance(table, "polars", "DataFrame"):
        table = _without_unfit_polars_columns(table, template)
    elif _is_instance(table, "duckdb", "DuckDBPyRelation"):
        json_names = _check_duckdb_columns(table, template)
    elif isinstance(table, Iterator):
        _spend(table)
    with pa.RecordBatchReader.from_stream(table) as reader:
        fields = [f.with_type(pa.json_()) if f.name in json_names else f for f in reader.schema]
        schema = pa.schema(fields, reader.schema.metadata)
        yield from read_batches(schema, reader, template, partition={})


def _is_instance(table: Any, library: str, class_name: str) -> bool:
    """Imports no library."""
    return isinstance(table, getattr(sys.modules.get(library), class_name, ()))


def _spend(reader: Any) -> None:
    """Refuses the second use of a reader, which would look like a table without rows."""
    with suppress(TypeError):  # not every class allows weak references
        if reader in _spent_readers:
            raise FormatError(
                0, "this reader has already been read; make a new one, or pass its read_all()"
            )
        _spent_readers.add(reader)


def _without_unfit_polars_columns(frame: Any, template: KeyTemplate) -> Any:
    """Errors: FormatError if such a column is used."""
    for name, kind in frame.schema.items():
        if unfit := next((each for each in _polars_types(kind) if each in _UNFIT_IN_POLARS), None):
            if is_used(name, template):
                raise unfit_column(name, f"the type {unfit}")
            frame = frame.drop(name)
    return frame


def _polars_types(kind: Any) -> Iterator[str]:
    """Yields the name of a type, and of each type inside it."""
    yield str(kind)
    if hasattr(kind, "inner"):
        yield from _polars_types(kind.inner)
    for field in getattr(kind, "fields", ()):
        yield from _polars_types(field.dtype)


def _check_duckdb_columns(relation: Any, template: KeyTemplate) -> list[str]:
    """Returns the names of the columns of the type JSON. Errors: FormatError."""
    json_names = []
    for name, kind in zip(relation.columns, relation.dtypes, strict=True):
        if str(kind) == "JSON":
            json_names.append(name)
        elif is_used(name, template) and not _is_fit_in_duckdb(kind):
            raise unfit_column(name, f"the type {kind}")
    return json_names


def _is_fit_in_duckdb(kind: Any) -> bool:
    """JSON has the ID of text, and is exported as such. Only a whole column of it is repaired."""
    if str(kind) == "JSON" or not _FIT_IN_DUCKDB.fullmatch(kind.id):
        return False
    children = kind.children if kind.id in ("list", "array", "map", "struct", "tuple") else ()
    # An array also lists its size.
    return all(_is_fit_in_duckdb(child) for _, child in children if isinstance(child, type(kind)))
