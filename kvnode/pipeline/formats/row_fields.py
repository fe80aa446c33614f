"""Turns the fields of a table's row into its key and its value, whatever the table's format.

A field is given as its JSON text, so that a number is never converted: 1.10 keeps its digits.
"""

from collections.abc import Iterable

import msgspec

from kvnode.client.recipes.key_codec import escape_name
from kvnode.pipeline.formats.csv_rows import key_in
from kvnode.pipeline.formats.key_template import KeyTemplate

Partition = dict[str, str | None]
"""The columns that all rows of a file have in the names of its folders, as in region=eu/."""

_decode_string = msgspec.json.Decoder(str).decode


class RowError(Exception):
    """A row is invalid. The message shows no value."""


def lacking(partition: Partition, names: Iterable[str]) -> Partition:
    """Returns the partition's columns that a row lacks. Hive writes their names in lower case."""
    present = {name.casefold() for name in names}
    return {name: value for name, value in partition.items() if name.casefold() not in present}


def key_part(text: bytes, field: str) -> bytes:
    """Returns a field's part of a key. A number or a boolean stays as written. Errors: RowError."""
    if text.startswith(b'"'):
        return key_in(_decode_string(text)).encode()
    if text[0] in b"n[{":
        kind = "null" if text == b"null" else "nested"
        raise RowError(f"the key's field {{{field}}} is {kind}; it must be text or a number")
    return text


def row_name(template: KeyTemplate, parts: tuple[bytes, ...]) -> bytes:
    """Returns a row's name below the prefix. Errors: RowError."""
    if b"" in parts:
        raise RowError(f"the key's field {{{template.fields[parts.index(b'')]}}} is empty")
    return template.pattern % (tuple(map(escape_name, parts)) if template.exact else parts)


def row_names(template: KeyTemplate, columns: list[list[bytes]]) -> list[bytes]:
    """Like `row_name`, for many rows. There is a column of parts for each field."""
    rows = zip(*columns, strict=True)
    if template.exact or not all(map(all, columns)):
        return [row_name(template, parts) for parts in rows]
    pattern = template.pattern
    if pattern == b"%b":  # the usual template is one field
        return columns[0]
    return [pattern % parts for parts in rows]


def field_value(template: KeyTemplate, text: bytes) -> bytes:
    """Returns the value that the template's `value_field` gives."""
    is_text = text.startswith(b'"') and not template.exact
    return _decode_string(text).encode() if is_text else text
