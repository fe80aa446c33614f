"""The JSON mapping of the gateway over protobuf's objects. Google's library writes the bytes."""

import json
import re
from base64 import b64decode
from decimal import Decimal, InvalidOperation
from typing import Any

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from kvnode.server.gateway.http.json_decoder import JsonObject, parse
from kvnode.server.gateway.http.json_scanner import JsonError

NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")


def encode(message: Message) -> bytes:
    fields = json_format.MessageToDict(message, preserving_proto_field_name=True)
    return json.dumps(fields, separators=(",", ":"), ensure_ascii=False).encode()


def decode(kind: type[Message], body: bytes) -> Message:
    """Raises JsonError. Only for a syntax error does it have etcd's text."""
    value = parse(body)
    try:
        return kind(**read_object(kind.DESCRIPTOR, value))
    except (ValueError, InvalidOperation) as error:
        raise JsonError(str(error)) from None


def require(condition: object) -> None:
    if not condition:
        raise ValueError("the value does not fit its field")


def read_object(kind: Any, pairs: Any) -> dict[str, Any]:
    require(type(pairs) is JsonObject)
    fields = {name: field for field in kind.fields for name in (field.name, field.json_name)}
    given = [(fields[name], value) for name, value in pairs if name in fields]
    require(len(dict(given)) == len(given))
    present = [(field, value) for field, value in given if value is not None]
    oneofs = [field.containing_oneof for field, _ in present if field.containing_oneof]
    require(len(set(oneofs)) == len(oneofs))
    values = {}
    for field, value in present:
        if field.is_repeated:
            require(type(value) is list)
            items = [read_value(field, item) for item in value]
            values[field.name] = [item for item in items if item is not None]
        else:
            values[field.name] = read_value(field, value)
    return values


def read_value(field: FieldDescriptor, value: Any) -> Any:
    """Returns None for an unknown enum name. The message's constructor checks ranges and UTF-8."""
    if field.message_type is not None:
        return read_object(field.message_type, value)
    if field.enum_type is not None and type(value) is str:
        return next((known.number for known in field.enum_type.values if known.name == value), None)
    if field.type == field.TYPE_BOOL:
        require(type(value) is bool)
        return value
    if field.type in (field.TYPE_STRING, field.TYPE_BYTES):
        require(type(value) is str)
        return value if field.type == field.TYPE_STRING else read_base64(value)
    require(isinstance(value, str) and NUMBER.fullmatch(value))
    if not Decimal(value.lower().partition("e")[0]):
        return 0
    number = Decimal(value)
    require(abs(number.adjusted()) < 20 and number == int(number))
    return int(number)


def read_base64(value: str) -> bytes:
    text = re.sub("[\r\n]", "", value)
    padding = "" if "=" in text else "=" * (-len(text) % 4)
    return b64decode(text + padding, None if set(text) & set("+/") else "-_", validate=True)
