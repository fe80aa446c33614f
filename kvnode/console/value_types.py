"""Names the type that an export gives a value: the recorded one, or else the inferred one."""

from dataclasses import dataclass

from kvnode.client.recipes import key_types
from kvnode.client.recipes.key_codec import Codec

_CODEC = Codec(prefix=b"")
_NAME_OF_KIND = {
    key_types.TEXT: "text",
    key_types.BINARY: "binary",
    key_types.BOOLEAN: "boolean",
    key_types.NUMBER: "number",
    key_types.NULL: "null",
    key_types.UNQUOTED: "unquoted",
}
_NAME_OF_JSON_START = {
    b'"': "text",
    b"[": "list",
    b"{": "map",
    b"t": "boolean",
    b"f": "boolean",
    b"n": "null",
}


@dataclass
class _Entry:
    value: bytes
    metadata: bytes
    key: bytes = b"key"  # a type does not depend on it


def maybe_type_name(value: bytes, metadata: bytes) -> str | None:
    """Returns None for an ordinary value: text or bytes for which no type is recorded."""
    try:
        _, decoded = _CODEC.decode(_Entry(value, metadata))
    except UnicodeDecodeError:
        return None
    if decoded.kind == key_types.JSON:
        return _NAME_OF_JSON_START.get(value.lstrip()[:1], "number")
    if decoded.kind == key_types.TEXT and key_types.key_type(metadata).kind == key_types.GUESS:
        return None
    return _NAME_OF_KIND[decoded.kind]
