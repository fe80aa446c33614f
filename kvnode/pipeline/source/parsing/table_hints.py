"""Says how to import a file that was refused, but looks like a table.

Users follow such advice as it is written. So a suggested key is first tried on the rows, and a dump
of Consul or etcd is never called a table, which would store its values in base64.
"""

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from io import StringIO
from itertools import islice
from typing import Any

from kvnode.pipeline.formats import csv_rows, detection
from kvnode.pipeline.formats.key_template import FIELDS_MAX, describe_fields
from kvnode.pipeline.formats.reading import FormatError, without_padding
from kvnode.pipeline.formats.tables import is_one_object, json_fields
from kvnode.pipeline.source.decoding.text import Text

_SAMPLE_BYTES = 8 << 20
_SAMPLE_ROWS = 100_000
_PLAIN_NAME = re.compile(r"[^\W\d][\w ()./%-]*")
_TEMPLATE_NAME = re.compile(r"[^{}]{1,200}")
_FRACTION = re.compile(r"-?[0-9]*\.[0-9]+")
_NUMBER_OR_DATE = re.compile(r"(?!(19|20)\d\d\Z)-?\d[-\d.,:/ ]*")  # a year may name a column
_BASE64 = re.compile(r"[A-Za-z0-9+/]*={0,2}")
_ROW_START = re.compile(r"[\s,\[]*+(?=\{)")
_ETCDCTL_START = re.compile(r'\s*\{\s*"header"\s*:\s*\{\s*"cluster_id"')
_CONSUL_FIELDS = {"key", "value", "flags", "namespace", "partition"}

_Row = dict[str, Any]


def with_table_hint(error: FormatError, text: Text, format: str | None) -> FormatError:
    """Adds how to import a file that seems to be a table or a dump."""
    hint = _hint(text.peek(_SAMPLE_BYTES), format)
    return replace(error, reason=f"{error.reason}; {hint}") if hint else error


def _hint(start: str, format: str | None) -> str:
    is_whole = len(start) < _SAMPLE_BYTES
    if not is_whole:
        start = start[: start.rfind("\n") + 1 or None]
    if format == "csv":
        return _csv_hint(start, is_whole)
    if format not in (None, "json", "jsonl") or (format == "json" and is_one_object(start)):
        return ""
    if _ETCDCTL_START.match(start) or detection.by_content(start) == "etcdctl":
        return "this looks like the output of `etcdctl get -w json`; give --format etcdctl"
    if names := json_fields(start):
        hint = _key_value_hint(set(names), start) or _key_hint(names, _json_rows(start), is_whole)
        if format is None and is_one_object(start):
            return f"for a document of settings, give --format json; {hint}"
        return hint
    # The first line of an unknown file may be a secret, so it must look like a header.
    names = [] if format else csv_rows.find_header(start.lstrip().partition("\n")[0]).names
    is_header = len(names) > 1 and all(_PLAIN_NAME.fullmatch(name) for name in names if name)
    return _csv_hint(start, is_whole) if is_header else ""


def _csv_hint(start: str, is_whole: bool) -> str:
    """Suggests no template if the first row seems to be data, which would be lost."""
    header = csv_rows.find_header(start)
    names = [name for name in header.names if name]
    if any(map(_NUMBER_OR_DATE.fullmatch, names)):
        return (
            "the first row must be the header, so add one if needed, "
            f"and then give --key-template; {describe_fields(names)}"
        )
    return _key_hint(names, _csv_rows(start, header), is_whole)


def _key_value_hint(names: set[str], start: str) -> str:
    """Returns advice for JSON whose rows already are keys and values, or ""."""
    if names >= {"Key", "Value", "ModifyIndex"}:
        return "this looks like a response of Consul's API; import the output of `consul kv export`"
    is_array = start.lstrip().startswith("[")
    if names == {"key", "value"} and not is_array:
        return "each key and value must be a string in quotes"
    values = (row.get("value") for row in _json_rows(start, numbers=float))
    if {"key", "value"} <= names <= _CONSUL_FIELDS and all(map(_is_consul_value, values)):
        first = "" if is_array else "make it an array with `jq -s .`, and "
        hint = f"if this is an export of Consul, with values in base64, {first}give --format consul"
        if names == {"key", "value"}:  # text such as "true" is valid base64 too
            hint += "; if the values are plain text, convert it to JSONL with `jq -c '.[]'`"
        return hint
    return ""


def _is_consul_value(value: object) -> bool:
    if not isinstance(value, str):
        return value is None
    return len(value) % 4 == 0 and bool(_BASE64.fullmatch(value))


def _csv_rows(start: str, header: csv_rows.Header) -> Iterator[_Row]:
    lines = StringIO(start, newline="")
    rows = csv_rows.parse_rows(lines, header.delimiter, header.is_spaced, header.line)
    with suppress(FormatError):
        for _, row in islice(rows, 1, None):
            if len(row) == len(header.names) and not csv_rows.is_blank(row):
                yield dict(zip(header.names, row, strict=True))


def _json_rows(text: str, numbers: type[str | float] = str) -> Iterator[_Row]:
    """Yields the objects of an array or of JSONL, up to the first invalid or incomplete one."""
    decoder = json.JSONDecoder(parse_int=numbers, parse_float=numbers)
    end = 0
    with suppress(ValueError, RecursionError):
        while separator := _ROW_START.match(text, end):
            row, end = decoder.raw_decode(text, separator.end())
            yield row


def _key_hint(names: list[str], rows: Iterator[_Row], is_whole: bool) -> str:
    """Suggests a key template. `is_whole` says that `rows` are all rows of the table."""
    hint = "to import a table, build each row's key from its fields"
    if not names:
        return f"{hint} with --key-template"
    sample = list(islice(rows, _SAMPLE_ROWS))
    value_field = next((name for name in names[1:] if name.lower() == "value"), None)
    others = [name for name in names if name != value_field]
    if fields := _key_fields(_filled_columns(others, sample), len(sample)):
        template = "/".join(f"{{{name}}}" for name in fields)
        hint += f", as in --key-template {shlex.quote(template)}"
        if value_field:
            hint += f" --value-field {value_field}"
        if not is_whole or next(rows, None):
            hint += f" (checked only for the first {len(sample):,} rows)"
    else:
        hint += (
            " with --key-template; no fields were found that are never empty and tell all rows "
            "apart, so add one, such as a row number"
        )
    return f"{hint}; {describe_fields(names)}"


def _filled_columns(names: list[str], rows: list[_Row]) -> dict[str, list[str]]:
    """Returns the cells of the first columns that a key template could use in every row."""

    def cell(row: _Row, name: str) -> str:
        value = row.get(name)
        return without_padding(str(value)) if isinstance(value, str | bool) else ""

    usable = (name for name in names if name.isprintable() and _TEMPLATE_NAME.fullmatch(name))
    filled = (name for name in usable if all(cell(row, name) for row in rows))
    return {name: [cell(row, name) for row in rows] for name in islice(filled, FIELDS_MAX)}


def _key_fields(columns: dict[str, list[str]], row_count: int) -> list[str]:
    """Returns one column that is unique, or else several that are unique together, or none."""
    # A price or a measurement is unique only by chance, so it is the last choice.
    measurements = {name for name, cells in columns.items() if any(map(_FRACTION.fullmatch, cells))}
    for name, cells in columns.items():
        if len(set(cells)) == row_count and name not in measurements:
            return [name]
    fields: list[str] = []
    keys = [""] * row_count
    for name, cells in sorted(columns.items(), key=lambda column: column[0] in measurements):
        longer_keys = [f"{key}/{cell}" for key, cell in zip(keys, cells, strict=True)]
        key_count = len(set(longer_keys))
        if key_count == row_count:
            return [*fields, name]
        if key_count > len(set(keys)):
            fields.append(name)
            keys = longer_keys
    return []
