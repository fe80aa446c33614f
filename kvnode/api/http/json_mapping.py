"""Converts between JSON and messages, using the proto3 mapping of etcd's JSON gateway.

Output uses the schema's field names (`create_revision`), strings for 64-bit numbers, standard
base64 for bytes, and names for known enum values. Fields with their default value are omitted.

Input may also use lowerCamelCase names, plain numbers, URL-safe or unpadded base64, and numbers for
enum values. `null` means that a field is absent.

Invariants:
  1. Parsing the output with `google.protobuf.json_format` yields the original message.
  2. No part of a value is dropped silently. Invalid base64, a number that is out of range or has a
     fraction, a duplicate field, and two members of a oneof all raise `JsonError` with etcd's text
     (without the position). json_format can't be used because it reads `Zm9v!` as `foo`.
  3. As in etcd, unknown fields and enum names are ignored, as is anything after the first value in
     the body of a unary call.
  4. `encode_chunks` yields about CHUNK_CHARS at a time, so that other requests can run while a
     response with a million keys is written.
"""

from __future__ import annotations

import json
import re
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from kvnode.api.errors import Refused
from kvnode.base.codes import Grpc

CHUNK_CHARS = 128 << 10
DEPTH_MAX = 100
"""The nesting limit for messages, which is also that of protobuf's parsers."""


class JsonError(Refused):
    """The body is not valid JSON, or does not match the message type."""

    def __init__(self, text: str) -> None:
        # Bytes of the body that are not UTF-8 appear in the text as unpaired surrogates.
        super().__init__(Grpc.INVALID_ARGUMENT, text.encode(errors="replace").decode())


class IncompleteError(JsonError):
    """More text could complete the value."""


# --- writing --------------------------------------------------------------------------------------

Writer = Callable[[Any], str]
quote = json.JSONEncoder(ensure_ascii=False).encode


def _writer(field: FieldDescriptor) -> Writer:
    if field.enum_type is not None:
        names = {value.number: f'"{value.name}"' for value in reversed(field.enum_type.values)}
        return lambda number: names.get(number) or str(number)
    if field.cpp_type in (field.CPPTYPE_INT64, field.CPPTYPE_UINT64):
        return lambda number: f'"{number}"'
    writers: dict[int, Writer] = {
        field.TYPE_MESSAGE: encode,
        field.TYPE_STRING: quote,
        field.TYPE_BYTES: lambda value: f'"{b2a_base64(value, newline=False).decode()}"',
        field.TYPE_BOOL: lambda value: "true" if value else "false",
    }
    return writers.get(field.type, str)


@cache
def _writers(kind: Descriptor) -> dict[int, tuple[str, bool, Writer]]:
    """Map each field number to (quoted name and colon, whether it is repeated, its writer)."""
    return {
        field.number: (f'"{field.name}":', field.is_repeated, _writer(field))
        for field in kind.fields
    }


def encode(message: Message) -> str:
    """Return the message as JSON without whitespace."""
    table = _writers(message.DESCRIPTOR)
    parts = []
    for field, value in message.ListFields():
        name, repeated, write = table[field.number]
        if repeated:
            parts.append(f"{name}[{','.join([write(item) for item in value])}]")
        else:
            parts.append(name + write(value))
    return f"{{{','.join(parts)}}}"


def encode_chunks(message: Message) -> Iterator[str]:
    """Yield the text of `encode` in chunks of about CHUNK_CHARS."""
    text = ""
    for piece in _pieces(message):
        if len(text) > CHUNK_CHARS:
            yield text
            text = ""
        text += piece
    yield text


@cache
def _may_be_long(kind: Descriptor | None) -> bool:
    """Return whether this is a type of message that has a list, at any depth."""
    return kind is not None and any(
        field.is_repeated or _may_be_long(field.message_type) for field in kind.fields
    )


def _pieces(message: Message) -> Iterator[str]:
    table = _writers(message.DESCRIPTOR)
    yield "{"
    for index, (field, value) in enumerate(message.ListFields()):
        name, repeated, write = table[field.number]
        yield "," + name if index else name
        if repeated:
            yield "["
        items = value if repeated else [value]
        if _may_be_long(field.message_type):
            for at, item in enumerate(items):
                yield "," if at else ""
                yield from _pieces(item)
        elif repeated:
            for at, run in enumerate(encode_items(items, write)):
                yield "," + run if at else run
        else:
            yield write(value)
        if repeated:
            yield "]"
    yield "}"


def encode_items(items: Iterable[Any], write: Writer = encode) -> Iterator[str]:
    """Yield comma-separated runs of the items, each about CHUNK_CHARS long."""
    parts: list[str] = []
    size = 0
    for text in map(write, items):
        parts.append(text)
        size += len(text)
        if size > CHUNK_CHARS:
            yield ",".join(parts)
            parts.clear()
            size = 0
    if parts:
        yield ",".join(parts)


# --- reading --------------------------------------------------------------------------------------


class _Number(str):
    """The source text of a JSON number."""

    __slots__ = ()


class _Object(list[tuple[str, Any]]):
    """The pairs of a JSON object in order, including duplicates."""

    __slots__ = ()


def _refuse_constant(text: str) -> Any:
    raise JsonError(f"invalid character '{text.lstrip('-')[0]}' looking for beginning of value")


_json = json.JSONDecoder(
    object_pairs_hook=_Object,
    parse_int=_Number,
    parse_float=_Number,
    parse_constant=_refuse_constant,
)
_STRING = re.compile(r'"(?:[^"\\]|\\.)*"')
_NOT_BLANK = re.compile(r"[^ \t\r\n]")
_NUMBER = re.compile(r"(-?)(0|[1-9]\d*)(?:\.(\d+))?(?:[eE]([+-]?\d+))?")
_DIGITS_MAX = 64  # converting longer numbers would take too long
_URL_SAFE = str.maketrans("-_", "+/")
_BEFORE_KEY = "looking for beginning of object key string"
_GO_CONTEXTS = {
    "Expecting property name enclosed in double quotes": _BEFORE_KEY,
    "Illegal trailing comma before end of object": _BEFORE_KEY,
    "Illegal trailing comma before end of array": "looking for beginning of value",
    "Expecting value": "looking for beginning of value",
    "Expecting ',' delimiter": "after object key:value pair",
    "Expecting ':' delimiter": "after object key",
}
"""Go's wording for each of Python's syntax errors."""


def _first_token(value: Any) -> str:
    """Return the first token of a parsed value, for an error message."""
    if isinstance(value, list):
        return "{" if isinstance(value, _Object) else "["
    return value if isinstance(value, _Number) else quote(value)


def _in_array(text: str) -> bool:
    """Return whether the innermost unclosed bracket of `text` starts an array."""
    unclosed = ""
    for bracket in re.findall(r"[][{}]", _STRING.sub("", text)):
        unclosed = unclosed + bracket if bracket in "[{" else unclosed[:-1]
    return unclosed.endswith("[")


def _syntax_error(text: str, error: json.JSONDecodeError) -> JsonError:
    """Translate Python's error into the one that Go's decoder reports."""
    at = error.pos
    partial_literal = text.startswith(("t", "f", "n", "-"), at) and len(text) - at < len("false")
    if at >= len(text) or error.msg.startswith("Unterminated") or partial_literal:
        return IncompleteError("unexpected EOF")
    context = _GO_CONTEXTS.get(error.msg, "in string literal")
    if error.msg.startswith("Illegal trailing comma"):
        at = skip_blanks(text, at + 1)
    elif error.msg == "Expecting ',' delimiter" and _in_array(text[:at]):
        context = "after array element"
    character = text[at].replace("'", r"\'")
    return JsonError(f"invalid character '{character}' {context}")


def skip_blanks(text: str, start: int) -> int:
    """Return the first position from `start` on that is not whitespace."""
    match = _NOT_BLANK.search(text, start)
    return match.start() if match else len(text)


def _read_integer(value: Any, low: int, high: int) -> int | None:
    """Return a whole number from `low` to below `high`, which may be written as 1.5e3, or None."""
    match = _NUMBER.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        return None
    sign, digits, fraction, exponent = match.groups("0")
    fraction = fraction.rstrip("0")
    power = float(exponent)  # unlike `int`, this takes any number of digits
    if max(len(digits), len(fraction), abs(power)) > _DIGITS_MAX:
        is_zero = not (digits + fraction).strip("0")
        return 0 if is_zero else None
    number = int(sign + digits + fraction)
    scale = int(power) - len(fraction)
    if scale >= 0:
        number *= 10**scale
    else:
        number, rest = divmod(number, 10**-scale)
        if rest:
            return None
    return number if low <= number < high else None


def _read_bytes(value: Any) -> bytes | None:
    if type(value) is not str:
        return None
    text = value.replace("\r", "").replace("\n", "")
    # A mix of both alphabets is left as it is, and fails below.
    if ("-" in text or "_" in text) and "+" not in text and "/" not in text:
        text = text.translate(_URL_SAFE)
    if "=" not in text:
        text += "=" * (-len(text) % 4)
    try:
        return a2b_base64(text, strict_mode=True)
    except ValueError:
        return None


def _read_string(value: Any) -> str | None:
    if type(value) is not str:
        return None
    if re.search(r"[\ud800-\udfff]", value):
        raise JsonError("proto: invalid UTF-8 in a string")
    return value


_READERS: dict[int, tuple[str, Callable[[Any], Any]]] = {
    FieldDescriptor.TYPE_INT32: ("int32", lambda value: _read_integer(value, -(2**31), 2**31)),
    FieldDescriptor.TYPE_INT64: ("int64", lambda value: _read_integer(value, -(2**63), 2**63)),
    FieldDescriptor.TYPE_UINT32: ("uint32", lambda value: _read_integer(value, 0, 2**32)),
    FieldDescriptor.TYPE_UINT64: ("uint64", lambda value: _read_integer(value, 0, 2**64)),
    FieldDescriptor.TYPE_ENUM: ("enum", lambda value: _read_integer(value, -(2**31), 2**31)),
    FieldDescriptor.TYPE_BOOL: ("bool", lambda value: value if type(value) is bool else None),
    FieldDescriptor.TYPE_BYTES: ("bytes", _read_bytes),
    FieldDescriptor.TYPE_STRING: ("string", _read_string),
}
"""The name and reader of each scalar type in the schema. Readers return None for invalid values."""


@cache
def _fields(kind: Descriptor) -> dict[str, FieldDescriptor]:
    return {name: field for field in kind.fields for name in (field.name, field.json_name)}


def _read_value(field: FieldDescriptor, value: Any, depth: int) -> Any:
    """Convert one JSON value of a field. Return None for an unknown enum name."""
    if field.message_type is not None:
        return _read_object(field.message_type, value, depth + 1)
    if field.enum_type is not None and type(value) is str:
        return next((known.number for known in field.enum_type.values if known.name == value), None)
    name, read = _READERS[field.type]
    result = read(value)
    if result is None:
        raise JsonError(
            f"proto: invalid value for {name} field {field.json_name}: {_first_token(value)}"
        )
    return result


def _read_object(kind: Any, pairs: Any, depth: int) -> dict[str, Any]:
    """Convert a JSON object to the constructor arguments of the message with descriptor `kind`."""
    if not isinstance(pairs, _Object):
        raise JsonError(f"proto: syntax error: unexpected token {_first_token(pairs)}")
    if depth > DEPTH_MAX:
        raise JsonError("exceeded max recursion depth")
    fields = _fields(kind)
    values: dict[str, Any] = {}
    oneofs: set[str] = set()
    for name, value in pairs:
        field = fields.get(name)
        if field is None:
            continue
        if field.name in values:
            raise JsonError(f'proto: duplicate field "{name}"')
        if value is not None and field.containing_oneof is not None:
            oneof = field.containing_oneof.full_name
            if oneof in oneofs:
                raise JsonError(f'proto: error parsing "{name}", oneof {oneof} is already set')
            oneofs.add(oneof)
        if value is None:
            values[field.name] = None
        elif not field.is_repeated:
            values[field.name] = _read_value(field, value, depth)
        elif type(value) is list:
            items = [_read_value(field, item, depth) for item in value]
            values[field.name] = [item for item in items if item is not None]
        else:
            raise JsonError(f"proto: syntax error: unexpected token {_first_token(value)}")
    return values


def decode_at(kind: type[Message], text: str, start: int) -> tuple[Message, int]:
    """Decode the value at `start`. Return the message and the end position. Raises JsonError."""
    try:
        value, end = _json.raw_decode(text, start)
    except json.JSONDecodeError as error:
        raise _syntax_error(text, error) from None
    except RecursionError:
        raise JsonError("exceeded max depth") from None
    return kind(**_read_object(kind.DESCRIPTOR, value, depth=0)), end


def decode(kind: type[Message], body: bytes) -> Message:
    """Decode the first value of a body. An empty body is an empty message. Raises JsonError."""
    text = body.decode("utf-8", "surrogateescape")
    start = skip_blanks(text, 0)
    if start == len(text):
        return kind()
    message, _ = decode_at(kind, text, start)
    return message
