"""Generates and checks the Cython constants for the codes that Python and Cython share."""

import textwrap
from collections.abc import Iterable, Iterator
from enum import IntEnum
from pathlib import Path

import kvnode._core.shared
import kvnode.net
from kvnode.base.codes import REQUESTS, STATUS, Code, Grpc, Kind, code_of
from kvnode.base.wire import protocol
from kvnode.base.wire.protocol import BODIES, BodyTypes, FixedField
from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.support.checkers import tables

TYPES = {"u8": "uint8_t", "u16": "uint16_t", "u32": "uint32_t", "u64": "uint64_t",
         "4s": "uint32_t"}  # fmt: skip
STRUCTS = {
    "NativeHeader": protocol.HEADER,
    "Item": protocol.REQUEST,
    "ResponseHead": protocol.RESPONSE,
}
PROPERTIES = {
    "is_write": "writes",
    "frees_space": "frees_space",
    "needs_login": "needs_login",
    "is_batch": "batch",
    "has_batch_response": "batch_response",
    "may_only_read": "may_only_read",
    "is_audited": "audited",
    "changes_auth": "changes_auth",
    "retires_users": "retires_users",
}
"""The field of `KindInfo` that each Cython function returns."""


def request_of(kind: Kind) -> str:
    """Returns the full name of the message type of a request's body."""
    own = BODIES.get(kind, BodyTypes()).request
    return own or RPCS[REQUESTS[kind].rpc].request.DESCRIPTOR.full_name


def enum(prefix: str, members: Iterable[IntEnum]) -> list[str]:
    return [f"    {prefix}_{member.name} = {member.value}" for member in members]


def test_codes_for_cython() -> None:
    kinds = [
        f"{line}  # {request_of(kind)}" for line, kind in zip(enum("KIND", Kind), Kind, strict=True)
    ]
    codes = ["cdef enum Code:", *enum("CODE", Code), "    CODE_RAISED = -256", ""]
    codes += ["cdef enum:", f"    CODE_COUNT = {len(Code)}"]
    path = Path(kvnode._core.shared.__file__).with_name("codes.pxd")
    tables.check(path, "constants", ["cdef enum:", *kinds, "", *codes])


def predicate(name: str, kinds: Iterable[Kind]) -> Iterator[str]:
    yield ""
    yield f"cdef inline bint {name}(uint64_t kind) noexcept nogil:"
    yield "    return kind in ("
    for line in textwrap.wrap(" ".join(f"KIND_{kind.name}," for kind in kinds), 92):
        yield f"        {line}"
    yield "    )"
    yield ""


def test_properties_for_cython() -> None:
    lines = list(predicate("is_known_kind", Kind))
    for name, field in PROPERTIES.items():
        lines += predicate(name, (kind for kind in Kind if getattr(kind.request, field)))
    path = Path(kvnode._core.shared.__file__).with_name("kind_properties.pxd")
    tables.check(path, "properties", lines)


def test_writes_need_a_login_and_changes_of_users_are_audited() -> None:
    assert all(row.needs_login for row in REQUESTS.values() if row.writes)
    assert all(row.audited for row in REQUESTS.values() if row.changes_auth)


def struct(name: str, fields: tuple[FixedField, ...]) -> Iterator[str]:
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
    tables.check(Path(kvnode.net.__file__).with_name("native_messages.pxd"), "constants", lines)


def test_codes_are_dense_and_have_a_text() -> None:
    assert sorted(Code) == list(range(len(Code)))
    assert set(STATUS) == set(Code)
    assert all(text or code is Code.OK for code, (_, text) in STATUS.items())
    assert set(REQUESTS) == set(Kind)


def test_the_code_of_a_status() -> None:
    for code, (status, text) in STATUS.items():
        assert code_of(status, text) == (code, "")
    assert code_of(Grpc.INTERNAL, "grpc: bad") == (Code.MALFORMED, "grpc: bad")
