"""Writes the values of an Arrow array as JSON. docs/reference/file-formats.md lists the types.

An *encoder* takes an array of one type, and returns a line of JSON for each value, all in one bytes
object. For the common types, no Python code runs for each value.

A value without JSON, such as NaN, gets an *error marker* in its place: the reason between two NUL
bytes (`FAULT_MARK`), which no JSON has. The marker ends up in the text of whatever list or row
holds that value.

No Python object is converted to Arrow here, not even the argument of a compute function. pyarrow
would import pandas for that, which takes as long as 200,000 rows.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from decimal import Decimal
from functools import partial
from itertools import islice

import msgspec
import pyarrow as pa
from pyarrow import types

from kvnode.pipeline.formats.arrow.columns_to_rows import join_columns

Encoder = Callable[[pa.Array], bytes]

TEXT_AS_BYTES = pa.opaque(pa.binary(), "text", "kvnode")
"""A type for a schema. The array itself is binary, and has UTF-8."""
FAULT_MARK = b"\0"
_NULL = b"null"
_NOT_FINITE = b"\0NaN or an infinite number, which JSON can't hold; replace it with null\0"
_OUT_OF_RANGE = b"\0a date or a time that is out of range\0"
_REPEATED_KEY = b"\0a map with a repeated key\0"
_NOT_JSON = b"\0text that is not JSON, although its type says so\0"
_DECIMAL_PLACES = {"s": 0, "ms": 3, "us": 6, "ns": 9}
_NO_TIMES = ("<", "2262-04-11 23:47:16.854775807", "1677-09-21 00:12:43.145224193")
"""pyarrow's <value out of range>, and the ends of 64 bits, which are DuckDB's infinities."""
_EXTENSION_NAME = b"ARROW:extension:name"

_json = msgspec.json.Encoder()


class UnfitType(Exception):
    """A type has no JSON. The message describes the type."""


def encoder_of(field: pa.Field) -> Encoder:
    """Returns the encoder for a column, or for a field of a nested type. Errors: UnfitType."""
    # pyarrow passes an extension that it doesn't know as its storage. A period of pandas would
    # become a meaningless number.
    if extension := (field.metadata or {}).get(_EXTENSION_NAME):
        raise UnfitType(f"the type {extension.decode(errors='replace')}")
    return _encoder_of_type(field.type)


def is_binary(kind: pa.DataType) -> bool:
    """Returns whether the values are bytes."""
    if types.is_dictionary(kind):
        return is_binary(kind.value_type)
    return _is_any(kind, "binary", "large_binary", "binary_view", "fixed_size_binary")


def encode_objects(columns: dict[str, bytes], row_count: int) -> list[bytes]:
    """Returns an object for each row. `columns` has the lines of each field."""
    separators = [b",%b:" % _json.encode(name) for name in columns] + [b"}"]
    separators[0] = b"{" + separators[0].removeprefix(b",")
    return join_columns(separators, [*columns.values()], row_count)


def as_lines(texts: Iterable[bytes]) -> bytes:
    """Ends each text with a newline."""
    return b"\n".join([*texts, b""])


def _is_any(kind: pa.DataType, *names: str) -> bool:
    return any(getattr(types, f"is_{name}")(kind) for name in names)


def _encoder_of_type(kind: pa.DataType) -> Encoder:
    is_text = _is_any(kind, "string", "large_string", "string_view")
    if is_text or is_binary(kind) or _is_any(kind, "null", "boolean", "integer"):
        return _plain
    if isinstance(kind, pa.UuidType | pa.Bool8Type):
        return _plain
    if kind == TEXT_AS_BYTES:
        return _text_from_bytes
    if isinstance(kind, pa.JsonType):
        return partial(_each, _compact_json, pa.string())
    if types.is_floating(kind):
        return _floats
    if types.is_decimal(kind):
        return partial(_each, _decimal, pa.string())
    if types.is_timestamp(kind):
        return _timestamps
    if _is_any(kind, "date", "time"):
        return partial(_each, _time, pa.string())
    if types.is_duration(kind):
        return partial(_each, partial(_duration, _DECIMAL_PLACES[kind.unit]), pa.int64())
    if types.is_dictionary(kind):
        encode = _encoder_of_type(kind.value_type)
        # pyarrow can't decode the dictionaries of Polars, but can list their values.
        return _plain if encode is _plain else partial(_categories, encode)
    if types.is_map(kind) and not types.is_nested(kind.key_type):
        return partial(_maps, encoder_of(kind.key_field), encoder_of(kind.item_field))
    if _is_any(kind, "list", "large_list", "fixed_size_list", "list_view", "large_list_view"):
        return partial(_lists, encoder_of(kind.value_field))
    if types.is_struct(kind):
        if max(Counter(kind.names).values(), default=0) > 1:
            raise UnfitType("a struct with two fields of one name")
        return partial(_structs, [*map(encoder_of, kind)])
    raise UnfitType(f"the type {kind}")


# --- single values --------------------------------------------------------------------------------


def _plain(array: pa.Array) -> bytes:
    return _json.encode_lines(array.to_pylist())


def _text_from_bytes(array: pa.Array) -> bytes:
    return _plain(array.cast(pa.string()))


def _floats(array: pa.Array) -> bytes:
    if array.type != pa.float64():
        # The shortest text that gives the same float32 is 0.1, and not 0.10000000149011612.
        array = array.cast(pa.float32()).cast(pa.string()).cast(pa.float64())
    lines = _plain(array)
    if lines.count(_NULL) > array.null_count:  # msgspec writes null for NaN too
        return _with_nulls(array, lines.replace(_NULL, _NOT_FINITE).splitlines())
    return lines


def _each[T](encode: Callable[[T], bytes], kind: pa.DataType, array: pa.Array) -> bytes:
    """Encodes each value after a cast to `kind`. Python's own types would lose nanoseconds."""
    values = array.cast(kind).to_pylist()
    return as_lines([_NULL if value is None else encode(value) for value in values])


def _compact_json(text: str) -> bytes:
    try:
        return msgspec.json.format(text.encode(), indent=-1)
    except msgspec.DecodeError, RecursionError:
        return _NOT_JSON


def _decimal(text: str) -> bytes:
    return (f"{Decimal(text):f}" if "E" in text else text).encode()


def _timestamps(array: pa.Array) -> bytes:
    """A timestamp with a time zone is stored in UTC, so no database of zones is needed."""
    encode = partial(_time, zone="Z") if array.type.tz else _time
    return _each(encode, pa.string(), array.cast(pa.timestamp(array.type.unit)))


def _time(text: str, zone: str = "") -> bytes:
    if text.startswith(_NO_TIMES):
        return _OUT_OF_RANGE
    return f'"{_without_zeros(text).replace(" ", "T")}{zone}"'.encode()


def _duration(decimal_places: int, count: int) -> bytes:
    seconds, fraction = divmod(abs(count), 10**decimal_places)
    text = _without_zeros(f"{seconds}.{fraction:0{decimal_places}}")
    return f'"{"-" if count < 0 else ""}PT{text}S"'.encode()


def _without_zeros(text: str) -> str:
    """Drops the zeros that end a fraction, so that a time's text doesn't depend on its unit."""
    return text.rstrip("0").removesuffix(".") if "." in text else text


# --- nested values --------------------------------------------------------------------------------


def _categories(encode: Encoder, array: pa.Array) -> bytes:
    return encode(array.dictionary_decode())


def _lists(encode: Encoder, array: pa.Array) -> bytes:
    items = iter(encode(array.flatten()).splitlines())
    return as_lines(
        _NULL if length is None else b"[%b]" % b",".join(islice(items, length))
        for length in array.value_lengths().to_pylist()
    )


def _maps(encode_keys: Encoder, encode_values: Encoder, array: pa.Array) -> bytes:
    lists = array.cast(pa.list_(pa.struct([array.type.key_field, array.type.item_field])))
    keys, values = lists.flatten().flatten()
    names = (k if k.startswith(b'"') else b'"%b"' % k for k in encode_keys(keys).splitlines())
    entries = zip(names, encode_values(values).splitlines(), strict=True)

    def encode(length: int) -> bytes:
        members = dict(islice(entries, length))
        if len(members) < length:
            return _REPEATED_KEY
        return b"{%b}" % b",".join(map(b":".join, members.items()))

    lengths = lists.value_lengths().to_pylist()
    return as_lines(_NULL if length is None else encode(length) for length in lengths)


def _structs(encoders: list[Encoder], array: pa.Array) -> bytes:
    fields = zip(array.type.names, encoders, array.flatten(), strict=True)
    columns = {name: encode(field) for name, encode, field in fields}
    return _with_nulls(array, encode_objects(columns, len(array)))


def _with_nulls(array: pa.Array, texts: list[bytes]) -> bytes:
    pairs = zip(texts, array.is_valid().to_pylist(), strict=True)
    return as_lines([text if is_valid else _NULL for text, is_valid in pairs])
