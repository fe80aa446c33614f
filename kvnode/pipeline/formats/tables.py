"""Reads tables: CSV, JSONL with any fields, and JSON arrays of objects.

Each row becomes one record. A `KeyTemplate` builds its key, and its value is the row as compact
JSON. The fields of CSV are strings. JSON is never converted, so 1.10 keeps its digits.

CSV and JSONL are read in blocks, so they may be larger than the memory.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from io import BytesIO
from itertools import chain, count, repeat
from typing import BinaryIO

import msgspec

from kvnode.client.recipes.nested_data import escape_name
from kvnode.pipeline.errors import NAN_ADVICE
from kvnode.pipeline.formats import csv_rows, detection
from kvnode.pipeline.formats.dumps import error_line, error_offset, locate_items
from kvnode.pipeline.formats.key_template import KeyTemplate, describe_fields
from kvnode.pipeline.formats.tree import DocumentError
from kvnode.pipeline.keys import key_below
from kvnode.pipeline.source.collector import Collector

_BLOCK_BYTES = 256 << 10
_JSON_ERRORS = msgspec.DecodeError, UnicodeError, RecursionError
_QUOTE, _BACKSLASH = b'"\\'

_decode_row = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_array = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_string = msgspec.json.Decoder(str).decode
_encode = msgspec.json.Encoder().encode


class _RowError(Exception):
    """A row is invalid. The message shows no value."""


def read_block(file: BinaryIO) -> bytes:
    """Returns the next whole lines of a file, or b"" at its end."""
    return file.read(_BLOCK_BYTES) + file.readline()


def table_format(start: bytes, format: str | None, template: KeyTemplate) -> str | None:
    """Returns csv, jsonl or json for the first block of a table, or None for another file.

    format: what --format or the file's name says, if anything.
    """
    start = start.removeprefix(detection.BOM).lstrip()
    if format is None:
        return {b"[": "json", b"{": "jsonl"}.get(start[:1], "csv")
    if format == "json" and not start.startswith(b"["):
        # Many programs write JSONL into files named .json.
        names = set(json_fields(start))
        is_jsonl = names and (names.issuperset(template.fields) or not is_one_object(start))
        return "jsonl" if is_jsonl else None
    return format if format in ("csv", "jsonl", "json") else None


def is_one_object(data: bytes) -> bool:
    """Returns whether JSON is a single line with an object, which may be a document or a row."""
    return data.lstrip().startswith(b"{") and b"\n" not in data.strip()


def json_fields(data: bytes) -> list[str]:
    """Returns the names in the first row of a JSON array or of JSONL, or none for other data."""
    data = data.lstrip()
    with suppress(ValueError, RecursionError):
        text = data[1:].lstrip() if data.startswith(b"[") else data.partition(b"\n")[0]
        row, _ = json.JSONDecoder().raw_decode(text.decode())
        if isinstance(row, dict):
            return list(row)
    return []


class TableReader:
    """Passes the rows of tables to `out`."""

    def __init__(self, template: KeyTemplate, out: Collector) -> None:
        self._fields = template.fields
        self._pattern = template.pattern
        self._out = out

    def read(self, start: bytes, file: BinaryIO, format: str) -> None:
        """Reads a table in a format from `table_format`. `start` is the file's first block."""
        out = self._out
        out.mark_table()
        blocks = self._blocks(start, file)
        try:
            if format == "csv":
                self._read_csv(blocks)
            elif format == "jsonl":
                lines = chain.from_iterable(map(BytesIO, blocks))
                self._read_json(zip(count(1), repeat(0), lines))
            else:
                self._read_json(_array_items(b"".join(blocks)))
        except DocumentError as error:
            out.reject_file(*error.args)

    def _blocks(self, block: bytes, file: BinaryIO) -> Iterator[bytes]:
        while block:
            self._out.note_input(len(block))
            yield block
            block = read_block(file)

    def _read_csv(self, blocks: Iterator[bytes]) -> None:
        delimiter, start = csv_rows.find_delimiter(next(blocks, b""), self._fields)
        rows = csv_rows.parse_rows(chain([start], blocks), delimiter)
        line, header = next(rows, (0, []))
        if not header:
            return
        csv_rows.check_header(header, line, self._fields)
        key_columns = [header.index(name) for name in self._fields]
        unnamed = [column for column, name in enumerate(header) if not name]
        # In concatenated files, a later header can follow a byte order mark.
        header_starts = header[0], f"\ufeff{header[0]}", f'\ufeff"{header[0]}"'
        fields: dict[str, str] = {}  # reused, which is faster than a new dict for each row
        for line, row in rows:
            if delimiter == "\t" and "\t" in "".join(row):
                self._warn_of_joined_rows(row, line)
            try:
                if row[0] in header_starts and row[1:] == header[1:]:
                    raise _RowError("the header is repeated, as in concatenated files; remove it")
                if len(row) != len(header) or unnamed:
                    _check_columns(row, header, unnamed)
                fields.update(zip(header, row))  # noqa: B905
                if unnamed:
                    del fields[""]
                    if row[0] and not header[0]:  # the index column of pandas and R
                        fields[""] = row[0]
                self._add([row[column].encode() for column in key_columns], _encode(fields), line)
            except (_RowError, UnicodeError) as error:
                reason = str(error) if isinstance(error, _RowError) else csv_rows.NOT_UTF8
                self._out.reject(line, reason, csv_rows.encode_row(row, delimiter))

    def _warn_of_joined_rows(self, row: list[str], line: int) -> None:
        """Spreadsheets quote the fields of TSV, but for many other programs a quote is data."""
        if any("\t" in field and "\n" in field for field in row):
            self._out.warn(
                line,
                "a field in quotes has tabs and newlines, so several rows may have been read as "
                "one; if the quotes are data, export the table as CSV or JSONL",
            )

    def _read_json(self, rows: Iterable[tuple[int, int, bytes]]) -> None:
        """Reads rows that come with their line and column."""
        for line, column, text in rows:
            try:
                value = msgspec.json.format(text, indent=-1)
                if not value.isascii():
                    value.decode()  # msgspec does not check the strings that it only copies
                row = _decode_row(value)
                if len(_encode(row)) != len(value):  # a name is repeated, or has an escape
                    _check_unique_names(value, len(row))
                self._add(_key_parts(row, self._fields), value, line, column)
            except (_RowError, *_JSON_ERRORS) as error:
                if text.strip():
                    where = f" (the row starts in column {column})" if column else ""
                    self._out.reject(line, _json_reason(error, text) + where, text)

    def _add(self, key_parts: list[bytes], value: bytes, line: int, column: int = 0) -> None:
        out = self._out
        if not all(key_parts):
            raise _RowError(f"the key's field {{{self._fields[key_parts.index(b'')]}}} is empty")
        name = self._pattern % tuple(map(escape_name, key_parts) if out.exact else key_parts)
        out.charge(len(name) + len(value), line)  # each row repeats the template and the header
        out.add_key(key_below(out.prefix, name), value, line, column)


def _check_columns(row: list[str], header: list[str], unnamed: list[int]) -> None:
    if len(row) != len(header):
        raise _RowError(
            f"the number of fields is {len(row)}, but the header has {len(header)}; give each "
            "column one field, and put a field with a delimiter or a newline in quotes"
        )
    for column in unnamed:
        if column > 0 and row[column]:
            raise _RowError(f"column {column + 1} has a value but no name; name it in the header")


def _array_items(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    try:
        return locate_items(data, _decode_array(data))
    except _JSON_ERRORS as error:
        raise DocumentError(error_line(data, error), _json_reason(error, data)) from None


def _check_unique_names(row: bytes, unique_count: int) -> None:
    if len(json.loads(row, object_pairs_hook=list, parse_int=str)) > unique_count:
        raise _RowError("the row has two fields with the same name; remove one")


def _key_parts(row: dict[str, msgspec.Raw], names: list[str]) -> list[bytes]:
    """Returns the text of each of the key's fields. A number or a boolean stays as written."""
    parts = []
    for name in names:
        if name not in row:
            raise _RowError(f"the key's field {{{name}}} is missing; {describe_fields(row)}")
        text = _encode(row[name])
        if text[0] == _QUOTE:
            text = _decode_string(text).encode() if _BACKSLASH in text else text[1:-1]
        elif text[0] in b"n[{":
            kind = "null" if text == b"null" else "nested"
            raise _RowError(f"the key's field {{{name}}} is {kind}; it must be text or a number")
        parts.append(text)
    return parts


def _json_reason(error: Exception, text: bytes) -> str:
    match error:
        case _RowError():
            return str(error)
        case UnicodeError():
            return "not UTF-8 text: save the file as UTF-8"
        case RecursionError():
            return "the row is nested too deeply"
        case msgspec.ValidationError():
            return "a row must be a JSON object"
        case _ if text.startswith(b"NaN", error_offset(error)):
            return f"not JSON: a value is NaN; {NAN_ADVICE}"
        case _:
            return f"not JSON: {error}"
