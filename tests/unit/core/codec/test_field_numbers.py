"""Compares the constants of field_numbers.pxd with the protobuf schemas."""

import re
from pathlib import Path

import kvnode._core.codec
from kvnode.proto import auth_pb2, kv_pb2, kvnodepb_pb2, rpc_pb2


def upper_case(name):
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).upper()


def definitions(message):
    """Yields the lines that may follow the comment with this message's name."""
    prefix = upper_case(message.name.removeprefix("Auth").removesuffix("Request"))
    for field in message.fields:
        name = f"{prefix}_{upper_case(field.name)}"
        is_delimited = field.type in (field.TYPE_BYTES, field.TYPE_STRING, field.TYPE_MESSAGE)
        yield f"FIELD_{name} = {field.number}"
        yield f"TAG_{name} = {field.number} << 3 | {2 if is_delimited else 0}"


def test_constants_match_the_schemas():
    messages = {
        message.full_name: message
        for schema in (auth_pb2, kv_pb2, kvnodepb_pb2, rpc_pb2)
        for message in schema.DESCRIPTOR.message_types_by_name.values()
    }
    text = Path(kvnode._core.codec.__file__).with_name("field_numbers.pxd").read_text()
    for block in text.split("cdef enum:\n")[1].split("\n\n"):
        comment, *lines = map(str.strip, block.splitlines())
        assert set(lines) <= set(definitions(messages[comment.removeprefix("# ")]))
