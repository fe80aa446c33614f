"""Reads and writes JSONL. Each line is {"key": ..., "value": ...}.

`key_b64` and `value_b64` carry any bytes in base64. The bytes of `key_b64` follow the prefix
exactly, even if they are empty or start with a slash. A key with metadata also has `metadata_b64`.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, UnsetType

from kvnode.base.limits import METADATA_BYTES_MAX
from kvnode.client.recipes.key_codec import Entry, key_below
from kvnode.pipeline.formats.dumps import explain_error
from kvnode.pipeline.formats.reading import FormatError, Row

_Metadata = Annotated[bytes, msgspec.Meta(max_length=METADATA_BYTES_MAX)]


class _Line(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    key: str | UnsetType = UNSET
    key_b64: bytes | UnsetType = UNSET
    value: str | UnsetType = UNSET
    value_b64: bytes | UnsetType = UNSET
    metadata_b64: _Metadata | UnsetType = UNSET


_decode: Callable[[str], Any] = msgspec.json.Decoder(_Line).decode


def read(lines: Iterable[str]) -> Iterator[Row | FormatError]:
    """Yields a row for each line that is not blank."""
    for number, text in enumerate(lines, 1):
        try:
            line = _decode(text.lstrip("\ufeff"))  # as after `cat a.jsonl b.jsonl`
        except msgspec.ValidationError as error:
            known = ", ".join(_Line.__struct_fields__)
            yield FormatError(number, f"not a record: {error} (known fields: {known})", text)
            continue
        except msgspec.DecodeError as error:
            if text.strip():
                yield FormatError(number, f"not JSON: {explain_error(text, error)[1]}", text)
            continue
        key, value = line.key_b64, line.value_b64
        if (key is UNSET) == (line.key is UNSET):  # it has both forms, or neither
            yield FormatError(number, _field_fault("key", missing=key is UNSET), text)
        elif (value is UNSET) == (line.value is UNSET):
            yield FormatError(number, _field_fault("value", missing=value is UNSET), text)
        else:
            value = line.value.encode() if value is UNSET else value
            metadata = line.metadata_b64 or b""
            if key is UNSET:
                yield Row(line.key.encode(), value, number, metadata=metadata)
            else:
                yield Row(key, value, number, naming="suffix", metadata=metadata)


def check_syntax(lines: Iterable[str]) -> None:
    """Raises FormatError for a line that is not JSON. The lines need not be records."""
    for number, text in enumerate(lines, 1):
        try:
            msgspec.json.decode(text.strip() or "0", type=msgspec.Raw)
        except (msgspec.DecodeError, RecursionError) as error:
            raise FormatError(number, f"not JSON: {error}") from None


def _field_fault(name: str, missing: bool) -> str:
    if missing:
        return f"the record has neither `{name}` nor `{name}_b64`"
    return f"the record has both `{name}` and `{name}_b64`; remove one"


def encode_lines(entries: Iterable[Entry], prefix: bytes) -> bytes:
    """Returns the lines that give these keys when they are read with the same prefix."""
    lines = []
    for entry in entries:
        key, value = entry.key, entry.value
        name = key.removeprefix(prefix)
        line = _Line(metadata_b64=entry.metadata or UNSET)
        try:
            if name and key_below(prefix, name) == key:
                line.key = name.decode()
            else:
                line.key_b64 = name
        except UnicodeDecodeError:
            line.key_b64 = name
        try:
            line.value = value.decode()
        except UnicodeDecodeError:
            line.value_b64 = value
        lines.append(line)
    return msgspec.json.Encoder().encode_lines(lines)
