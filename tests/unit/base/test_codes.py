"""Generates and checks the Cython constants for the codes that Python and Cython share."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import IntEnum
from pathlib import Path

import kvnode._core.codec
import kvnode._core.shared
from kvnode.api.rpc_table import RPCS
from kvnode.base.codes import REQUESTS, STATUS, Code, Grpc, Kind, code_of
from kvnode.base.wire import protocol
from kvnode.base.wire.protocol import BODIES, Body, Field
from tests.support.checkers import tables

TYPES = {"u8": "uint8_t", "u16": "uint16_t", "u32": "uint32_t", "u64": "uint64_t",
         "4s": "uint32_t"}  # fmt: skip
STRUCTS = {"Header": protocol.HEADER, "Item": protocol.REQUEST, "ResponseHead": protocol.RESPONSE}


def request_of(kind: Kind) -> str:
    """Returns the full name of the message type of a request's body."""
    own = BODIES.get(kind, Body()).request
    return own or RPCS[REQUESTS[kind].rpc].request.DESCRIPTOR.full_name


def enum(prefix: str, members: Iterable[IntEnum]) -> list[str]:
    return [f"    {prefix}_{member.name} = {member.value}" for member in members]


def test_codes_for_cython() -> None:
    kinds = [
        f"{line:<38}# {request_of(kind)}"
        for line, kind in zip(enum("KIND", Kind), Kind, strict=True)
    ]
    codes = [*enum("CODE", Code), f"    CODE_COUNT = {len(Code)}"]
    path = Path(kvnode._core.shared.__file__).with_name("codes.pxd")
    tables.check(path, "constants", ["cdef enum:", *kinds, "", "cdef enum:", *codes])


def struct(name: str, fields: tuple[Field, ...]) -> Iterator[str]:
    yield ""
    yield f"cdef packed struct {name}:"
    for number, field in enumerate(fields):
        yield f"    {TYPES[field.type]} {field.name or f'zero{number}'}"


def test_the_native_protocol_for_cython() -> None:
    sizes = [
        f"    {name}_BYTES = {protocol.layout(fields).size}"
        for name, fields in (
            ("HEADER", protocol.HEADER),
            ("ITEM", protocol.REQUEST),
            ("RESPONSE", protocol.RESPONSE),
        )
    ]
    magic = int.from_bytes(protocol.MAGIC, "little")
    lines = ["cdef enum:", f"    MAGIC = {magic:#x}", *sizes, ""]
    lines += ["cdef enum:", *enum("OP", protocol.Opcode), ""]
    lines += ["cdef enum:", *enum("RESPONSE", protocol.State.__members__.values()), ""]
    lines += ["cdef enum:"]
    lines += [f"    {limit.name} = {limit.value}" for limit in protocol.Limit]
    for name, fields in STRUCTS.items():
        lines += struct(name, fields)
    tables.check(Path(kvnode._core.codec.__file__).with_name("native.pxd"), "constants", lines)


def test_codes_are_dense_and_have_a_text() -> None:
    assert sorted(Code) == list(range(len(Code)))
    assert set(STATUS) == set(Code)
    assert all(text or code is Code.OK for code, (_, text) in STATUS.items())
    assert set(REQUESTS) == set(Kind)


def test_the_code_of_a_status() -> None:
    for code, (status, text) in STATUS.items():
        assert code_of(status, text) == (code, "")
    assert code_of(Grpc.INTERNAL, "grpc: bad") == (Code.MALFORMED, "grpc: bad")
