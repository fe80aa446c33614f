"""A table of a Python program as a source: a data frame, or the result of a query."""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import Any, Protocol

from kvnode.pipeline.formats.key_template import KeyTemplate
from kvnode.pipeline.formats.reading import Allowance
from kvnode.pipeline.source.contents import SourceContents
from kvnode.pipeline.source.options import ReadOptions, combine, make_shape
from kvnode.pipeline.source.parsed_files import ParsedFile
from kvnode.pipeline.source.problems import SourceFile
from kvnode.pipeline.source.records.rows import batches_of
from kvnode.pipeline.source.stages import collect, finish


class ArrowStream(Protocol):
    """An object with Arrow's stream interface."""

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any: ...


class Table:
    """A source whose rows come from an object with Arrow's stream interface. Needs `kvnode[arrow]`.

    Each row becomes one key, and its value is the row as JSON. A problem has the row's number,
    from 1, as its `line`. docs/reference/file-formats.md gives the JSON of each type.

    data: such as a data frame of pandas or Polars, a relation of DuckDB, a table of pyarrow, or the
        `fetch_record_batch()` of an ADBC cursor. It is read batch by batch, once for each plan.
        Such a reader gives its rows only once, so its second use is a SourceError.
    key_template: builds each row's key from its columns, as in "{region}/{sku}".
    value_field: store only this column of each row.
    """

    def __init__(
        self, data: ArrowStream, *, key_template: str, value_field: str | None = None
    ) -> None:
        if not hasattr(data, "__arrow_c_stream__"):
            raise TypeError(
                f"a Table needs Arrow's stream interface, which a {type(data).__name__} lacks; "
                "collect a lazy frame first, and pass a path to Files instead"
            )
        if not isinstance(key_template, str):
            raise TypeError(f"key_template must be a str, not {type(key_template).__name__}")
        self._data = data
        self._shape = make_shape({"key-template": key_template, "value-field": value_field})


def read_table(table: Table, options: ReadOptions) -> SourceContents:
    """Errors: SourceError, PipelineError, and those of the table's own library."""
    from kvnode.pipeline.formats.arrow import data_frames

    shape = combine(table._shape, options.shape)
    options = replace(options, shape=shape)
    template = KeyTemplate(shape.key_template or "", shape.value_field, bool(shape.exact))
    file = SourceFile(0, "<table>", is_table=True)
    allowance = Allowance(sys.maxsize)  # unlike a file, it is the program's own
    batches = batches_of(data_frames.read(table._data, template), file, options, allowance)
    collected = collect([ParsedFile(file, batches=batches)], options, allowance)
    return finish(collected, options, allowance)
