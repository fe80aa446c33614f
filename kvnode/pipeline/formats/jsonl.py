"""Reads and writes JSONL. Each line is {"key": ..., "value": ...}.

`key_b64` and `value_b64` carry any bytes in base64. The bytes of `key_b64` follow the prefix
exactly, even if they are empty or start with a slash.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from io import BytesIO
from itertools import chain
from typing import Any, BinaryIO

import msgspec
from msgspec import UNSET, UnsetType

from kvnode.pipeline.formats.table_hints import read_sample, table_hint
from kvnode.pipeline.keys import key_below
from kvnode.pipeline.source.collector import Collector, Record


class _Line(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    key: str | UnsetType = UNSET
    key_b64: bytes | UnsetType = UNSET
    value: str | UnsetType = UNSET
    value_b64: bytes | UnsetType = UNSET


_decode: Callable[[bytes], Any] = msgspec.json.Decoder(_Line).decode


def read_jsonl(start: bytes, rest: BinaryIO, out: Collector) -> None:
    """Reads one record from each line that is not blank. `start` has the file's first lines."""
    prefix = out.prefix
    add_key = out.add_key
    hint = ""
    if _starts_with_other_json(start):  # a later line like that is only an invalid record
        start += read_sample(rest)
        hint = table_hint(start, "jsonl")
    for number, text in enumerate(chain(BytesIO(start), rest), 1):
        try:
            line = _decode(text)
        except (msgspec.DecodeError, UnicodeError) as error:
            if text.strip():
                out.reject(number, _syntax_fault(text, error), text)
                if hint:
                    out.add_hint(hint)
                    hint = ""
            continue
        key, value = line.key_b64, line.value_b64
        if (key is UNSET) == (line.key is UNSET):  # it has both forms, or neither
            out.reject(number, _field_fault("key", missing=key is UNSET), text)
        elif (value is UNSET) == (line.value is UNSET):
            out.reject(number, _field_fault("value", missing=value is UNSET), text)
        elif line.key == "":
            out.reject(number, "the key is empty", text)
        else:
            add_key(
                key_below(prefix, line.key.encode()) if key is UNSET else prefix + key,
                line.value.encode() if value is UNSET else value,
                number,
            )


def _starts_with_other_json(start: bytes) -> bool:
    """Returns whether the first line looks like JSON, but is not a record."""
    try:
        _decode(start.lstrip().partition(b"\n")[0])
    except (msgspec.DecodeError, UnicodeError) as error:
        return isinstance(error, msgspec.ValidationError)
    return False


def check_syntax(data: bytes, out: Collector) -> None:
    """Reports each line that is not JSON. The lines need not be records."""
    for number, text in enumerate(data.split(b"\n"), 1):
        try:
            msgspec.json.decode(text.strip() or b"0", type=msgspec.Raw)
        except (msgspec.DecodeError, UnicodeError) as error:
            out.reject(number, _syntax_fault(text, error))


def _syntax_fault(text: bytes, error: Exception) -> str:
    if b"\0" in text:
        return "binary data: a line of JSONL must be text"
    if isinstance(error, msgspec.ValidationError):
        return f"not a record: {error} (known fields: {', '.join(_Line.__struct_fields__)})"
    return f"not JSON: {error}"


def _field_fault(name: str, missing: bool) -> str:
    if missing:
        return f"the record has neither `{name}` nor `{name}_b64`"
    return f"the record has both `{name}` and `{name}_b64`; remove one"


def encode_lines(records: Iterable[Record], prefix: bytes) -> bytes:
    """Returns the lines that give these records when they are read with the same prefix."""
    lines = []
    for record in records:
        name = record.key.removeprefix(prefix)
        line = _Line()
        try:
            if name and key_below(prefix, name) == record.key:
                line.key = name.decode()
            else:
                line.key_b64 = name
        except UnicodeDecodeError:
            line.key_b64 = name
        try:
            line.value = record.value.decode()
        except UnicodeDecodeError:
            line.value_b64 = record.value
        lines.append(line)
    return msgspec.json.Encoder().encode_lines(lines)
