"""Reads the rows of Arrow's record batches. A row's number, from 1, takes the place of its line."""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial

import msgspec
import pyarrow as pa
from pyarrow import types

from kvnode.base.limits import MIB, REQUEST_BYTES_CEILING
from kvnode.pipeline.formats.arrow import json_columns
from kvnode.pipeline.formats.arrow.json_columns import FAULT_MARK, as_lines
from kvnode.pipeline.formats.arrow.sizes import slices_of
from kvnode.pipeline.formats.key_template import KeyTemplate, describe_fields
from kvnode.pipeline.formats.reading import FormatError, RowBlock
from kvnode.pipeline.formats.row_fields import (
    Partition,
    RowError,
    field_value,
    key_part,
    lacking,
    row_names,
)

_UNNAMED_INDEX = re.compile(r"__index_level_\d+__")
_TOO_LARGE = f"the row has over {REQUEST_BYTES_CEILING // MIB} MiB, which no key can hold"

_Column = Callable[[pa.RecordBatch, int], bytes]
"""Gets a batch and the number of rows before it, and returns a line of JSON for each row."""


def is_used(column: str, template: KeyTemplate) -> bool:
    """Returns whether a column becomes a part of the keys or the values."""
    return template.value_field is None or column in template.needed_fields


def unfit_column(name: str, what: str) -> FormatError:
    """Returns the error for a column that has `what`, such as "the type BIT"."""
    return FormatError(0, f"the column {name} has {what}, which has no JSON; cast it, or drop it")


def read_batches(
    schema: pa.Schema,
    batches: Iterable[pa.RecordBatch],
    template: KeyTemplate,
    partition: Partition,
    file_rows: int | None = None,
) -> Iterator[RowBlock | FormatError]:
    """`file_rows` is the number of rows, if they are those of a file that is the whole table.

    Errors: FormatError if the columns don't fit the template, or a type has no JSON.
    """
    columns = _find_columns(schema, template, partition, file_rows)
    # Without --exact a value is plain bytes, so a binary field needs no base64.
    is_raw = not template.exact and any(
        field.name == template.value_field and json_columns.is_binary(field.type)
        for field in schema
    )

    stored_names = [name for name in schema.names if name in columns]
    done = 0
    for batch in batches:
        for rows, size in slices_of(batch.select(stored_names)):
            numbers = range(done + 1, done + 1 + len(rows))
            if size > REQUEST_BYTES_CEILING:  # its JSON would take several times that memory
                yield FormatError(numbers[0], _TOO_LARGE)
            else:
                fields = {name: column(rows, done) for name, column in columns.items()}
                yield from _blocks(fields, numbers, template, is_raw)
            done += len(rows)


def _find_columns(
    schema: pa.Schema, template: KeyTemplate, partition: Partition, file_rows: int | None
) -> dict[str, _Column]:
    """Returns the columns that the keys and the values need, in the order of a row's fields."""
    for name, times in Counter(schema.names).items():
        if times > 1:
            raise FormatError(0, f"{times} columns have the name {name}; rename them")
    implied = _range_indexes(schema, template, file_rows)
    for name, value in lacking(partition, schema.names).items():
        implied[name] = partial(_constant, msgspec.json.encode(value))
    names = [*schema.names, *implied]
    for name in template.needed_fields:
        if name not in names:
            raise FormatError(0, f"the field {{{name}}} is missing; {describe_fields(names)}")
    columns = {}
    for field in schema:
        if field.name in template.fields:
            _check_key_type(field.name, field.type)
        is_needed = field.name in template.needed_fields
        if is_needed or (is_used(field.name, template) and not _has_row_numbers(field, schema)):
            columns[field.name] = _stored_column(field)
    return columns | implied


def _check_key_type(name: str, kind: pa.DataType) -> None:
    """Refuses a type whose JSON is not the key that the table's author has in mind."""
    if types.is_dictionary(kind):
        _check_key_type(name, kind.value_type)
    elif types.is_floating(kind):
        raise FormatError(
            0,
            f"the key's field {{{name}}} is a float, which would give a key such as 1001.0; cast "
            'it to an integer, as with astype("Int64") in pandas, or to a decimal or a string',
        )
    elif json_columns.is_binary(kind):
        raise FormatError(
            0,
            f"the key's field {{{name}}} is binary, which would give a key in base64; "
            'cast it to a string, as with str.decode("utf-8") or map(bytes.hex) in pandas',
        )


def _has_row_numbers(field: pa.Field, schema: pa.Schema) -> bool:
    """Recognizes the unnamed index of pandas. It becomes a column once a filter has left gaps."""
    if not (_UNNAMED_INDEX.fullmatch(field.name) and types.is_integer(field.type)):
        return False
    # A named index gets this name too, if a column has its own.
    columns = (schema.pandas_metadata or {}).get("columns", ())
    names = [column["name"] for column in columns if column.get("field_name") == field.name]
    return names in ([], [None], [field.name])


def _stored_column(field: pa.Field) -> _Column:
    try:
        encode = json_columns.encoder_of(field)
    except json_columns.UnfitType as unfit:
        raise unfit_column(field.name, str(unfit)) from None
    name = field.name
    return lambda batch, done: encode(batch.column(name))


def _constant(text: bytes, batch: pa.RecordBatch, done: int) -> bytes:
    return (text + b"\n") * len(batch)


def _range_indexes(
    schema: pa.Schema, template: KeyTemplate, file_rows: int | None
) -> dict[str, _Column]:
    """After `set_index("id")`, pandas may keep evenly spaced IDs only in the schema's metadata.

    pyarrow keeps that metadata when it filters, sorts or splits the rows. It is then wrong.
    """

    def column(numbers: range, batch: pa.RecordBatch, done: int) -> bytes:
        return as_lines(b"%d" % number for number in numbers[done : done + len(batch)])

    columns: dict[str, _Column] = {}
    for index in (schema.pandas_metadata or {}).get("index_columns", ()):
        if not isinstance(index, dict) or index["name"] in (None, *schema.names):
            continue
        name, numbers = str(index["name"]), range(index["start"], index["stop"], index["step"])
        if len(numbers) == file_rows:
            columns[name] = partial(column, numbers)
        elif is_used(name, template):
            raise FormatError(
                0,
                f"the index {name} is only a range in pandas' metadata, which may not fit these "
                "rows; call reset_index() on the frame before you convert or write it",
            )
    return columns


def _blocks(
    fields: dict[str, bytes], numbers: range, template: KeyTemplate, is_raw: bool
) -> Iterator[RowBlock | FormatError]:
    """Yields all rows as one block. If one is invalid, it takes them one by one."""
    try:
        yield _block(fields, numbers, template, is_raw)
    except RowError as error:
        if len(numbers) == 1:
            yield FormatError(numbers[0], str(error))
            return
        columns = [lines.splitlines(keepends=True) for lines in fields.values()]
        for number, *cells in zip(numbers, *columns, strict=True):
            row = dict(zip(fields, cells, strict=True))
            yield from _blocks(row, range(number, number + 1), template, is_raw)


def _block(
    fields: dict[str, bytes], numbers: range, template: KeyTemplate, is_raw: bool
) -> RowBlock:
    """Errors: RowError if any row is invalid."""
    for name, lines in fields.items():
        if FAULT_MARK in lines:
            raise RowError(f"the column {name} has {lines.split(FAULT_MARK)[1].decode()}")
    names = row_names(template, [_key_parts(fields[field], field) for field in template.fields])
    if template.value_field is None:
        values = json_columns.encode_objects(fields, len(numbers))
    else:
        value_in = _bytes_in if is_raw else partial(field_value, template)
        values = [*map(value_in, fields[template.value_field].splitlines())]
    return RowBlock(names, values, numbers)


def _key_parts(lines: bytes, field: str) -> list[bytes]:
    """Most keys are numbers or ASCII words, of which `key_part` would only remove the quotes."""
    if lines.isascii() and not any(mark in lines for mark in b"\\ {["):
        parts = lines.replace(b'"', b"").split(b"\n")[:-1]
        if b"null" not in parts:
            return parts
    return [key_part(text, field) for text in lines.splitlines()]


def _bytes_in(text: bytes) -> bytes:
    return text if text == b"null" else msgspec.json.decode(text, type=bytes)
