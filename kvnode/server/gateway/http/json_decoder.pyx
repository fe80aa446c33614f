# cython: boundscheck=True, wraparound=True
"""Converts JSON to protobuf's bytes, using the proto3 mapping of etcd's JSON gateway.

It reads what json_encoder writes. It also accepts lowerCamelCase names, plain numbers, URL-safe or
unpadded base64, and numbers for enum values. `null` means that a field is absent.

The input is untrusted. Python's `json` parses it, and this module walks the resulting objects, so
nothing here reads through a pointer. The caller limits the number of values before that. If the
syntax is invalid, json_scanner says why.

Invariants:
  1. No part of a value is dropped silently. Invalid base64, a number that is out of range or has a
     fraction, a duplicate field, and two members of a oneof all raise `JsonError` with etcd's text
     (without the position). json_format can't be used because it reads `Zm9v!` as `foo`.
  2. As in etcd, unknown fields and enum names are ignored, as is anything after the first value in
     the body of a unary call.
  3. The work is linear in the input, however deeply its messages nest. They nest at most DEPTH_MAX.
  4. Invalid input costs no more than valid input of its size, so an error quotes little of it.
"""

import json
import re
from binascii import a2b_base64

from libc.stdint cimport (
    INT32_MAX,
    INT32_MIN,
    INT64_MAX,
    INT64_MIN,
    UINT32_MAX,
    UINT64_MAX,
    uint8_t,
    uint64_t,
)

from kvnode._core.bytes.buf cimport kv_varint_write
from kvnode._core.bytes.protobuf_fields cimport WIRE_DELIMITED, WIRE_VARINT
from kvnode.server.gateway.http.json_schema cimport *

from kvnode.server.gateway.http.json_scanner import JsonError, check_syntax

cdef enum:
    VARINT_BYTES_MAX = 10
    PIECES_PER_STEP = 4096
    QUOTED_CHARACTERS_MAX = 1024  # of a value in the text of an error


# --- syntax ---------------------------------------------------------------------------------------


class JsonNumber(str):
    """The source text of a JSON number."""

    __slots__ = ()


class JsonObject(list):
    """The pairs of a JSON object in order, including duplicates."""

    __slots__ = ()


def _refuse_constant(text):
    raise ValueError(f"{text} is not JSON")


_json = json.JSONDecoder(
    object_pairs_hook=JsonObject,
    parse_int=JsonNumber,
    parse_float=JsonNumber,
    parse_constant=_refuse_constant,
)
_NOT_BLANK = re.compile(r"[^ \t\r\n]")
_NUMBER = re.compile(r"(-?)(0|[1-9]\d*)(?:\.(\d+))?(?:[eE]([+-]?\d+))?", re.ASCII)
_DIGITS_MAX = 64  # converting longer numbers would take too long
_URL_SAFE = str.maketrans("-_", "+/")
_SURROGATE = re.compile(r"[\ud800-\udfff]")


def _first_token(value) -> str:
    """Returns the first token of a parsed value, for an error message."""
    if isinstance(value, list):
        return "{" if isinstance(value, JsonObject) else "["
    if isinstance(value, str) and len(value) > QUOTED_CHARACTERS_MAX:
        value = type(value)(value[:QUOTED_CHARACTERS_MAX] + "...")
    return str(value) if isinstance(value, JsonNumber) else json.dumps(value, ensure_ascii=False)


cpdef parse(bytes body):
    """Returns the first JSON value of a body, or an empty object. Raises JsonError."""
    text = body.decode("utf-8", "surrogateescape")
    first = _NOT_BLANK.search(text)
    if first is None:
        return JsonObject()
    try:
        return _json.raw_decode(text, first.start())[0]
    except ValueError:
        check_syntax(body)  # it raises the error that etcd reports
        raise
    except RecursionError:
        raise JsonError("exceeded max depth") from None


# --- scalars: each reader returns None for an invalid value ---------------------------------------

cdef dict integer_ranges = {
    TYPE_INT32: range(INT32_MIN, <object> INT32_MAX + 1),
    TYPE_INT64: range(INT64_MIN, <object> INT64_MAX + 1),
    TYPE_UINT32: range(<object> UINT32_MAX + 1),
    TYPE_UINT64: range(<object> UINT64_MAX + 1),
    TYPE_ENUM: range(INT32_MIN, <object> INT32_MAX + 1),
}


cdef read_integer(value):
    """Returns a whole number, which may be written as 1.5e3."""
    match = _NUMBER.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        return None
    if match.end(2) == len(value) <= _DIGITS_MAX:  # it has no fraction or exponent
        return int(value)
    sign, digits, fraction, exponent = match.groups("0")
    fraction = fraction.rstrip("0")
    power = float(exponent)  # unlike `int`, this takes any number of digits
    if max(len(digits), len(fraction), abs(power)) > _DIGITS_MAX:
        is_zero = not (digits + fraction).strip("0")
        return 0 if is_zero else None
    number = int(sign + digits + fraction)
    scale = int(power) - len(fraction)
    if scale >= 0:
        return number * 10**scale
    number, rest = divmod(number, 10**-scale)
    return None if rest else number


cdef bytes read_base64(str text):
    text = text.replace("\r", "").replace("\n", "")
    # A mix of both alphabets is left as it is, and fails below.
    if ("-" in text or "_" in text) and "+" not in text and "/" not in text:
        text = text.translate(_URL_SAFE)
    if "=" not in text:
        text += "=" * ((4 - len(text) % 4) % 4)
    try:
        return a2b_base64(text, strict_mode=True)
    except ValueError:
        return None


cdef read_scalar(Field field, value):
    """Returns an integer for a varint, and bytes otherwise."""
    if field.type == TYPE_BOOL:
        return value if type(value) is bool else None
    if field.is_varint():
        number = read_integer(value)
        return number if number is not None and number in integer_ranges[field.type] else None
    if type(value) is not str:
        return None
    if field.type == TYPE_BYTES:
        return read_base64(value)
    if _SURROGATE.search(value):
        raise JsonError("proto: invalid UTF-8 in a string")
    return value.encode()


# --- messages: each `add_` appends encoded pieces to a list, and returns their size ---------------


cdef bytes field_head(Field field, int wire_type, uint64_t value):
    """Returns a field's tag, and its value or its length."""
    cdef uint8_t head[2 * VARINT_BYTES_MAX]
    cdef uint8_t *end = kv_varint_write(kv_varint_write(head, field.number << 3 | wire_type), value)
    return head[: end - head]


cdef Py_ssize_t add_scalar(list pieces, Field field, value) except -1:
    if field.type == TYPE_ENUM and type(value) is str:
        scalar = field.enum_numbers.get(value)
        if scalar is None:
            return 0
    else:
        scalar = read_scalar(field, value)
    if scalar is None:
        raise JsonError(
            f"proto: invalid value for {field.type_name} field {field.json_name}: "
            f"{_first_token(value)}"
        )
    if not (scalar or field.has_presence or field.is_repeated):
        return 0
    if field.is_varint():
        piece = field_head(field, WIRE_VARINT, scalar & UINT64_MAX)
    else:
        piece = field_head(field, WIRE_DELIMITED, len(scalar)) + scalar
    pieces.append(piece)
    return len(piece)


cdef Py_ssize_t add_value(list pieces, Field field, value, int depth) except -1:
    if (len(pieces) + 1) % PIECES_PER_STEP == 0:
        with nogil:  # a large body is converted in a thread, and must let the event loop run
            pass
    if field.type != TYPE_MESSAGE:
        return add_scalar(pieces, field, value)
    # The head has the message's size, so it is filled in afterwards.
    cdef Py_ssize_t head_index = len(pieces)
    pieces.append(None)
    cdef Py_ssize_t size = add_message(pieces, field.message, value, depth + 1)
    head = pieces[head_index] = field_head(field, WIRE_DELIMITED, size)
    return len(head) + size


cdef Py_ssize_t add_message(list pieces, MessageTable table, pairs, int depth) except -1:
    cdef Py_ssize_t size = 0
    cdef Field field
    if type(pairs) is not JsonObject:
        raise JsonError(f"proto: syntax error: unexpected token {_first_token(pairs)}")
    if depth > DEPTH_MAX:
        raise JsonError("exceeded max recursion depth")
    cdef set seen = set()  # fields, and the names of oneofs
    for name, value in pairs:
        field = table.by_name.get(name)
        if field is None:
            continue
        if field in seen:
            raise JsonError(f'proto: duplicate field "{name}"')
        seen.add(field)
        if value is None:
            continue
        if field.oneof is not None:
            if field.oneof in seen:
                raise JsonError(
                    f'proto: error parsing "{name}", oneof {field.oneof} is already set'
                )
            seen.add(field.oneof)
        if not field.is_repeated:
            size += add_value(pieces, field, value, depth)
        elif type(value) is list:
            for item in value:
                size += add_value(pieces, field, item, depth)
        else:
            raise JsonError(f"proto: syntax error: unexpected token {_first_token(value)}")
    return size


def decode(MessageTable table not None, bytes body not None) -> bytes:
    """Converts the first value of a body. An empty body is an empty message. Raises JsonError."""
    pieces = []
    add_message(pieces, table, parse(body), depth=0)
    return b"".join(pieces)
