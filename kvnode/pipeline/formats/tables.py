"""Reads tables: CSV, JSONL with any fields, and JSON arrays of objects.

A `KeyTemplate` builds each row's name. Its value is the row as compact JSON, or one of its fields.
The fields of CSV are strings. JSON is never converted, so 1.10 keeps its digits. The columns of a
`Partition` follow a row's own.
"""

import json
import re
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import count, repeat

import msgspec

from kvnode.pipeline.formats import csv_rows
from kvnode.pipeline.formats.csv_rows import key_in
from kvnode.pipeline.formats.dumps import explain_error, locate_items
from kvnode.pipeline.formats.key_template import KeyTemplate, describe_fields
from kvnode.pipeline.formats.reading import PADDING, FormatError, Row, without_padding
from kvnode.pipeline.formats.row_fields import (
    Partition,
    RowError,
    field_value,
    key_part,
    lacking,
    row_name,
)

_JSON_ERRORS = msgspec.DecodeError, RecursionError
_RECENT_LINES_MAX = 100_000  # of one row, and the empty rows before it
_JOINED_ROWS = (
    "a field in quotes has tabs and newlines, so stray quotes may have joined several rows; "
    "export the table as CSV or JSONL"
)

_decode_row = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_array = msgspec.json.Decoder(list[msgspec.Raw]).decode
_encode = msgspec.json.Encoder().encode


def is_one_object(text: str) -> bool:
    """Returns whether JSON is a single line with an object, which may be a document or a row."""
    return text.lstrip().startswith("{") and "\n" not in text.strip()


def json_fields(text: str) -> list[str]:
    """Returns the names in the first row of a JSON array or of JSONL, or none for other text."""
    text = text.lstrip()
    with suppress(ValueError, RecursionError):
        text = text[1:].lstrip() if text.startswith("[") else text.partition("\n")[0]
        row, _ = json.JSONDecoder(parse_int=str).raw_decode(text)
        if isinstance(row, dict):
            return list(row)
    return []


def read_csv(
    start: str, lines: Iterable[str], template: KeyTemplate, partition: Partition
) -> Iterator[Row | FormatError]:
    """Reads all `lines`. `start` is a copy of the first ones. Errors: FormatError."""
    own_fields = [field for field in template.needed_fields if field not in partition]
    first_line, _, delimiter, is_spaced = csv_rows.find_header(start, own_fields)
    recent_lines: deque[str] = deque(maxlen=_RECENT_LINES_MAX)
    if template.value_field is not None:
        lines = _copied_to(recent_lines, lines)
    rows = csv_rows.parse_rows(lines, delimiter, is_spaced, first_line)
    line, cells = next((row for row in rows if not csv_rows.is_blank(row[1])), (0, []))
    if not cells:
        return
    header = [*map(csv_rows.name_in, cells)]
    partition = lacking(partition, header)
    names = [*header, *partition]
    partition_cells = [value or "" for value in partition.values()]
    columns = _find_columns(names, line, template.needed_fields)
    key_columns = columns[: len(template.fields)]
    unnamed = [column for column, name in enumerate(header) if not name]
    folded_header = [name.casefold() for name in header]
    probe = min(columns[0], len(header) - 1)  # the cell that reveals a repeated header
    repeated_names = folded_header[probe], f'"{folded_header[probe]}"'
    fields: dict[str, str] = {}  # reused, which is faster than a new dict for each row
    for line, row in rows:
        # Spreadsheets quote the fields of TSV, but for many other programs a quote is data.
        if delimiter == "\t" and "\t" in "".join(row) and any(map(_spans_rows, row)):
            raise FormatError(line, _JOINED_ROWS)
        try:
            if len(row) != len(header) or unnamed:
                _check_columns(row, header, unnamed)
            cells = row + partition_cells
            parts = []
            for column in key_columns:
                cell = cells[column] = key_in(cells[column])
                parts.append(cell.encode())
            may_be_header = cells[probe].casefold() in repeated_names
            if may_be_header and [csv_rows.name_in(c).casefold() for c in row] == folded_header:
                raise RowError("the header is repeated, as in concatenated files; remove it")
            if template.value_field is not None:
                setting = _setting_in(cells[columns[-1]], recent_lines)
                value = _encode(setting) if template.exact else setting.encode()
            else:
                fields.update(zip(names, cells))  # noqa: B905
                if unnamed:
                    del fields[""]
                    if cells[0] and not header[0]:  # the index column of pandas and R
                        fields[""] = cells[0]
                value = _encode(fields)
            yield Row(row_name(template, tuple(parts)), value, line)
        except RowError as error:
            if not csv_rows.is_blank(row):
                yield FormatError(line, str(error), csv_rows.encode_row(row, delimiter))
        recent_lines.clear()


def _copied_to(copy: deque[str], lines: Iterable[str]) -> Iterator[str]:
    for line in lines:
        copy.append(line)
        yield line


def _setting_in(cell: str, row_lines: Iterable[str]) -> str:
    """Only a cell in quotes keeps its padding. The parser doesn't say which cells had them."""
    bare = without_padding(cell)
    if bare == cell:
        return cell
    in_quotes = '"' + cell.replace('"', '""') + '"'
    return cell if in_quotes in "".join(row_lines) else bare


def _spans_rows(cell: str) -> bool:
    return "\t" in cell and ("\n" in cell or "\r" in cell)


def _find_columns(header: list[str], line: int, fields: list[str]) -> list[int]:
    counts = Counter(name for name in header if name)
    columns = []
    for field in fields:
        if (column := csv_rows.column_of(field, header)) is None:
            raise FormatError(
                line,
                f"the field {{{field}}} is missing in this row, which must be the header: a title "
                f"above the header may fill only its first cell; {describe_fields(counts)}",
            )
        columns.append(column)
    for name, times in counts.items():
        if times > 1:
            raise FormatError(line, f"{times} columns have the name {name}; rename them")
    return columns


def _check_columns(row: list[str], header: list[str], unnamed: list[int]) -> None:
    if len(row) != len(header):
        raise RowError(
            f"the number of fields is {len(row)}, but the header has {len(header)}; give each "
            "column one field, and put a field with a delimiter or a newline in quotes"
        )
    for column in unnamed:
        if column > 0 and row[column].strip(PADDING):
            raise RowError(f"column {column + 1} has a value but no name; name it in the header")


def read_jsonl(
    lines: Iterable[str], template: KeyTemplate, partition: Partition
) -> Iterator[Row | FormatError]:
    """Reads a row from each line that is not blank."""
    return _read_json(zip(count(1), repeat(0), lines), template, partition)


def read_array(
    text: str, template: KeyTemplate, partition: Partition
) -> Iterator[Row | FormatError]:
    """Reads a JSON array of rows. Errors: FormatError."""
    if re.match(r"\s*\[\s*[^\s{\]]", text):
        raise FormatError(1, "this array is no table: a row must be a JSON object")
    try:
        return _read_json(locate_items(text, _decode_array(text)), template, partition)
    except _JSON_ERRORS as error:
        raise FormatError(explain_error(text, error)[0], _json_reason(error, text)) from None


def _read_json(
    rows: Iterable[tuple[int, int, str]], template: KeyTemplate, partition: Partition
) -> Iterator[Row | FormatError]:
    for line, column, text in rows:
        try:
            value = msgspec.json.format(text.lstrip("\ufeff").encode(), indent=-1)
            row = _decode_row(value)
            # The lengths differ if a name is repeated, or has an escape.
            if len(_encode(row)) != len(value) and _count_names(value) > len(row):
                raise RowError("the row has two fields with the same name; remove one")
            if partition and (added := lacking(partition, row)):
                value = _encode(row | added)
                row = _decode_row(value)
            parts = [_key_part(row, field) for field in template.fields]
            if template.value_field is not None:
                value = field_value(template, _field(row, template.value_field))
            yield Row(row_name(template, tuple(parts)), value, line, column)
        except (RowError, *_JSON_ERRORS) as error:
            if text.strip():
                where = f" (the row starts in column {column})" if column else ""
                yield FormatError(line, _json_reason(error, text) + where, text)


def _count_names(row: bytes) -> int:
    return len(json.loads(row, object_pairs_hook=list, parse_int=str))


def _field(row: dict[str, msgspec.Raw], name: str) -> bytes:
    if name not in row:
        raise RowError(f"the field {{{name}}} is missing; {describe_fields(row)}")
    return _encode(row[name])


def _key_part(row: dict[str, msgspec.Raw], name: str) -> bytes:
    text = _field(row, name)
    if text.endswith(b".0"):  # as pandas writes integers, once one of them is missing
        raise RowError(
            f"the key's field {{{name}}} is a float, which would give a key such as 1001.0; "
            'write it as an integer, as after astype("Int64") in pandas, or as a string'
        )
    return key_part(text, name)


def _json_reason(error: Exception, text: str) -> str:
    match error:
        case RowError():
            return str(error)
        case RecursionError():
            return "the row is nested too deeply"
        case msgspec.ValidationError():
            return "a row must be a JSON object"
        case _:
            return f"not JSON: {explain_error(text, error)[1]}"
