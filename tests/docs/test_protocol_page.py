"""Generates the tables and example frames of docs/reference/protocol.md from the code."""

from collections.abc import Iterable, Iterator

import pytest

from kvnode._core.codec.messages import decode_fields
from kvnode.base.codes import AMBIGUOUS, REQUESTS, RETRYABLE, STATUS, Code, Kind
from kvnode.base.wire import protocol, protos
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.base.wire.protocol import BODIES, BodyTypes, FixedField, HelloField, Opcode, State
from kvnode.conformance.frames import spaced
from kvnode.net import native
from kvnode.net.native import Hello, HelloOk
from kvnode.proto import kv_pb2, rpc_pb2
from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.oracle import native as node
from tests.oracle.native import Request
from tests.support.checkers import tables
from tests.support.servers.node import ROOT

PAGE = ROOT / "docs/reference/protocol.md"
PUT = rpc_pb2.PutRequest(key=b"k", value=b"v").SerializeToString()
HEAD = rpc_pb2.ResponseHeader(cluster_id=7, member_id=8, revision=2)
WATCH = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"k", start_revision=2))
EVENT = rpc_pb2.WatchResponse(header=HEAD)
EVENT.events.add().kv.MergeFrom(
    kv_pb2.KeyValue(key=b"k", create_revision=2, mod_revision=2, version=1, value=b"v")
)
INTERNAL_KINDS = {Kind.SESSION_OPEN, Kind.TOKENS, Kind.LEASE_CHECKPOINT, Kind.AUTOMATIC_ALARM}


# --- tables ---------------------------------------------------------------------------------------


def layout(fields: Iterable[FixedField], head: str) -> list[str]:
    at, rows = 0, []
    for field in fields:
        size = protocol.layout((field,)).size
        rows.append([str(at), "4 bytes" if field.type == "4s" else field.type, field.text or "0"])
        at += size
    return tables.table(f"| offset | type | {head} |", rows)[:-1]


def parts(fields: Iterable[HelloField], head: str) -> list[str]:
    numbers = getattr(protos, head).numbers
    return tables.table(
        f"| {head} | | |",
        ([str(numbers[part.name]), f"{part.type} {part.name}", part.text] for part in fields),
    )[:-1]


def messages() -> list[str]:
    return tables.table(
        "| opcode | from | name | after the header |",
        (
            [str(op.value), sender, op.name, text]
            for op, (sender, text) in protocol.MESSAGES.items()
        ),
    )[:-1]


def kinds() -> Iterator[list[str]]:
    for kind in Kind:
        if kind in INTERNAL_KINDS:
            continue
        row, own = REQUESTS[kind], BODIES.get(kind, BodyTypes())
        rpc = RPCS.get(row.rpc)
        request = own.request or (rpc.request.__name__ if rpc else "")
        response = own.response or (rpc.response.__name__ if rpc else "")
        use = (
            "write"
            if row.writes
            else "read"
            if row.repeats
            else "stream"
            if row.streams
            else ("send once")
        )
        if kind in (Kind.SESSION_CLOSE, Kind.ALARM, Kind.DEFRAG):
            use = ""
        notes = "; ".join(filter(None, (use, own.text)))
        yield [f"{kind.value} {kind.name}", request, response, notes]


def codes() -> Iterator[list[str]]:
    for code in list(Code)[1:]:
        status, text = STATUS[code]
        marks = "retryable" * (code in RETRYABLE), "ambiguous" * (code in AMBIGUOUS)
        yield [str(code.value), code.name, status.name, text, ", ".join(filter(None, marks))]


TABLES = {
    "header": lambda: layout(protocol.HEADER, "field"),
    "messages": messages,
    "limits": lambda: tables.table(
        "| limit | | |",
        ([limit.name, str(limit.value), text] for limit, text in protocol.LIMITS.items()),
    )[:-1],
    "hello": lambda: parts(protocol.HELLO, "Hello"),
    "hello-ok": lambda: parts(protocol.HELLO_OK, "HelloOk"),
    "request": lambda: layout(protocol.REQUEST, "REQUESTS item, 24 bytes, then the body"),
    "response": lambda: layout(protocol.RESPONSE, "RESPONSES item, 16 bytes, then the body"),
    "kinds": lambda: tables.table("| kind | request body | response body | |", kinds())[:-1],
    "codes": lambda: tables.table("| code | name | gRPC status | text | |", codes())[:-1],
}


@pytest.mark.parametrize("name", TABLES)
def test_table(name: str) -> None:
    tables.check(PAGE, name, TABLES[name]())


# --- examples -------------------------------------------------------------------------------------

EXAMPLES = {
    "HELLO": native.encode_hello(Hello(1, 1, token="kvtok5", want_session=True)),
    "HELLO_OK": node.encode_hello_ok(
        HelloOk(1, "1.2.3", 7, 8, 9, 4096, 1572864, 67108864, 128, 1000)
    ),
    "PROOF": native.encode_message(Opcode.PROOF),
    "PROOF answered": native.encode_message(Opcode.PROOF, b"9f86d081884c7d659a2feaa0c55ad015"),
    "put": native.encode_requests(9, 1, [Request(1, Kind.PUT, 1, PUT)]),
    "its response": node.encode_responses(
        [(1, 0, 0, rpc_pb2.PutResponse(header=HEAD).SerializeToString())]
    ),
    "watch": native.encode_stream(2, Kind.WATCH, 1 << 20, WATCH.SerializeToString()),
    "event": node.encode_responses([(2, 0, State.MORE, EVENT.SerializeToString())]),
    "TAKEN": native.encode_taken(2, EVENT.ByteSize()),
    "CANCEL": native.encode_cancel(2),
    "cancelled": node.encode_responses([(2, Code.CANCELLED, 0, b"")]),
    "CREDIT": node.encode_credit(67108864),
    "PING": native.encode_message(Opcode.PING),
    "PONG": native.encode_message(Opcode.PONG),
    "GOODBYE": native.encode_message(Opcode.GOODBYE, session=9),
    "LEAVING": native.encode_message(Opcode.LEAVING),
    "ERROR": node.encode_error(Code.MALFORMED, "no HELLO"),
    "UNKNOWN": native.encode_message(Opcode.UNKNOWN, (42).to_bytes(4, "little")),
}


def protobuf(data: bytes) -> str:
    """Formats a protobuf message as hex, with a space between top-level fields."""
    return " ".join(encode_fields([field]).hex() for field in decode_fields(data))


def frame(message: bytes) -> list[str]:
    """Formats a message for the page, with one line each for the header, item and body."""
    header, body = native.decode_header(message), message[native.HEADER_BYTES :]
    lines = [spaced(message, protocol.HEADER)]
    if header.items:
        item = protocol.REQUEST if header.opcode == Opcode.REQUESTS else protocol.RESPONSE
        lines.append(spaced(body, item))
        body = body[protocol.layout(item).size :]
    if body:
        lines.append(
            protobuf(body) if header.items or header.opcode <= Opcode.HELLO_OK else body.hex()
        )
    return ["```hex", *lines, "```"]


@pytest.mark.parametrize("name", EXAMPLES)
def test_example(name: str) -> None:
    tables.check(PAGE, f"example {name}", frame(EXAMPLES[name]))
