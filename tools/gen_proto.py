"""Generates all code that follows from kvnode/proto/*.proto. None of it is committed.

    proto/*_pb2.py, *_pb2.pyi        descriptors and their types; see kvnode/proto/__init__.py
    base/wire/protos.py              field numbers for Python
    _core/codec/field_numbers.pxd    field numbers and tags for Cython

Every build runs it (setup.py), and it needs grpcio-tools. It writes a file only when the content
changes, so a second run causes no rebuild.
"""

from __future__ import annotations

import re
import sys
import tempfile
from pathlib import Path

import grpc_tools
from google.protobuf import descriptor_pb2
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from grpc_tools import protoc

ROOT = Path(__file__).resolve().parent.parent
FOLDER = "kvnode/proto"
PYTHON_TABLE = "kvnode/base/wire/protos.py"
CYTHON_TABLE = "kvnode/_core/codec/field_numbers.pxd"
TABLE_PACKAGES = ("authpb", "etcdserverpb", "kvnodepb", "mvccpb")
"""Only the protobuf library handles the messages of the other packages."""

WIRE_TYPES = {
    **dict.fromkeys((Field.TYPE_INT32, Field.TYPE_INT64, Field.TYPE_UINT32, Field.TYPE_UINT64), 0),
    **dict.fromkeys((Field.TYPE_BOOL, Field.TYPE_ENUM), 0),
    **dict.fromkeys((Field.TYPE_BYTES, Field.TYPE_STRING, Field.TYPE_MESSAGE), 2),
}
"""The types that the hand-written codecs support."""
SHORT_TAG_MAX = 0x7F  # the largest varint of one byte

Messages = dict[str, dict[str, Field]]
"""The fields of each message, by their names."""

MODULE = '''"""Messages of {proto}; written by tools/gen_proto.py, do not edit."""
# ruff: noqa
{imports}from kvnode.proto import load

load(
    globals(),
{literal}
)
'''

PYTHON_HEAD = '''"""Protobuf's field numbers; written by tools/gen_proto.py, do not edit.

They serve code that starts faster without the protobuf library. Names are as in the .proto files:

    protos.LeaseGrantRequest.encode(TTL=60)
    protos.RangeRequest.numbers["serializable"]
"""

from kvnode.base.wire.protobuf_wire import MessageType
'''

CYTHON_HEAD = '''"""Protobuf's field numbers; written by tools/gen_proto.py, do not edit.

FIELD_* is a field's number, which readers take. TAG_* is the byte that starts the field, which
writers take: its number << 3 | its wire type. Above number 15, a tag needs several bytes. It is
then called LONG_TAG_*, and must be written as a varint.

A name consists of the message and the field. It leaves out "Request", and "Auth" before "User" or
"Role". For example, TAG_PUT_LEASE starts PutRequest.lease.
"""

cdef enum:'''


def compile_all(names: list[str], out: Path) -> descriptor_pb2.FileDescriptorSet:
    """Runs protoc, writing .pyi files to `out`. Returns all descriptors in import order."""
    descriptors = out / "all.binpb"
    include = Path(grpc_tools.__file__).parent / "_proto"
    status = protoc.main(
        [
            "protoc",
            f"-I{ROOT}",
            f"-I{include}",
            f"--pyi_out={out}",
            "--include_imports",
            f"--descriptor_set_out={descriptors}",
            *(f"{FOLDER}/{name}" for name in names),
        ]
    )
    if status:
        raise SystemExit(status)
    return descriptor_pb2.FileDescriptorSet.FromString(descriptors.read_bytes())


def module_text(file: descriptor_pb2.FileDescriptorProto) -> str:
    """Returns the source of one generated module."""
    needed = [Path(name).with_suffix("") for name in file.dependency]
    imports = "".join(
        f"from {'.'.join(path.parent.parts)} import {path.name}_pb2\n" for path in needed
    )
    raw = file.SerializeToString()
    literal = "\n".join(f"    {raw[i : i + 60]!r}" for i in range(0, len(raw), 60))
    return MODULE.format(proto=file.name, imports=imports, literal=literal)


def messages_of(files: descriptor_pb2.FileDescriptorSet) -> Messages:
    """Collects the messages of the tables. One of kvnodepb may extend its namesake in etcd."""
    messages: Messages = {}
    for file in files.file:
        if file.package not in TABLE_PACKAGES:
            continue
        for message in file.message_type:
            fields = messages.setdefault(message.name, {})
            for field in message.field:
                known = fields.setdefault(field.name, field)
                if tag_of(known) != tag_of(field):
                    raise SystemExit(f"two packages disagree about {message.name}.{field.name}")
    return messages


def tag_of(field: Field) -> int:
    return field.number << 3 | WIRE_TYPES[field.type]


def upper_case(name: str) -> str:
    """Turns hashedPassword into HASHED_PASSWORD."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).upper()


def python_table(messages: Messages) -> str:
    lines = [PYTHON_HEAD]
    for message, fields in messages.items():
        numbers = ", ".join(f"{name}={field.number}" for name, field in fields.items())
        lines.append(f"{message} = MessageType({numbers})")
    return "\n".join(lines) + "\n"


def cython_table(messages: Messages) -> str:
    lines = [CYTHON_HEAD]
    names = set()
    for message, fields in messages.items():
        prefix = re.sub(r"^Auth(?=User|Role)|Request$", "", message)
        for field in fields.values():
            name = upper_case(f"{prefix}_{field.name}")
            if name in names:
                raise SystemExit(f"two fields would be called FIELD_{name}: rename the new one")
            names.add(name)
            tag = tag_of(field)
            tag_prefix = "TAG" if tag <= SHORT_TAG_MAX else "LONG_TAG"
            lines.append(f"    FIELD_{name} = {field.number}")
            lines.append(f"    {tag_prefix}_{name} = {tag:#04x}")
    return "\n".join(lines) + "\n"


def write_if_changed(path: Path, text: str) -> bool:
    """Returns whether the file had to be written."""
    if path.exists() and path.read_text() == text:
        return False
    path.write_text(text)
    return True


def main() -> int:
    names = sorted(path.name for path in (ROOT / FOLDER).glob("*.proto"))
    texts = {}
    with tempfile.TemporaryDirectory() as scratch:
        out = Path(scratch)
        files = compile_all(names, out)
        for file in files.file:
            module = file.name.removesuffix(".proto") + "_pb2"
            texts[f"{module}.py"] = module_text(file)
            texts[f"{module}.pyi"] = (out / f"{module}.pyi").read_text()
    messages = messages_of(files)
    texts[PYTHON_TABLE] = python_table(messages)
    texts[CYTHON_TABLE] = cython_table(messages)
    written = [name for name, text in texts.items() if write_if_changed(ROOT / name, text)]
    print(f"proto: {len(names)} files, {len(written)} written")
    return 0


if __name__ == "__main__":
    sys.exit(main())
