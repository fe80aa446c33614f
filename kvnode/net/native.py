"""Encodes and decodes the messages of the native protocol (port 2382) for the Python client.

Each message is one ZeroMQ frame. base/wire/protocol.py defines the layouts and
docs/reference/protocol.md specifies them. The gateway's side is compiled
(`server/gateway/native/native_requests` and `native_connections`).

A session numbers a client's writes by their sequence, so that a resent write is executed once.
`lowest_open` is the lowest sequence whose response the client has not seen. The credit limits the
bytes of a connection's unanswered requests.

Worked example, a REQUESTS message of session 9 with one PUT (id 1, sequence 1) of k = v:

    4b564e31 03 00 0000 01000000 00000000 0900000000000000 0100000000000000
    01000000 06000000 01 00 0000 00000000 0100000000000000 0a016b120176

Invariants:
  1. Every length is checked before it is used. Any input either decodes or raises DecodeError.
  2. Decoded bodies are copies, so they do not keep the message alive.
  3. Unknown fields, flags and opcodes are ignored.

HELLO and HELLO_OK are encoded by base/wire/protobuf_wire.py, because the client does not depend on
the protobuf library.
"""

import struct
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from kvnode._core.codec.messages import decode_fields
from kvnode.base.errors import DecodeError
from kvnode.base.wire import protocol, protos
from kvnode.base.wire.protobuf_wire import MessageType
from kvnode.base.wire.protocol import MAGIC, VERSION, Limit, Opcode

__all__ = ["VERSION", "Opcode"]

HEADER = protocol.layout(protocol.HEADER)
ITEM = protocol.layout(protocol.REQUEST)
RESPONSE = protocol.layout(protocol.RESPONSE)
HEADER_BYTES = HEADER.size
ITEM_BYTES = ITEM.size
RESPONSE_BYTES = RESPONSE.size
_U32 = struct.Struct("<I")
_CREDIT = struct.Struct("<Q")
_TAKEN = struct.Struct("<II")
_PIECE = bytes([Opcode.PIECE])


class MessageHeader(NamedTuple):
    """The first 32 bytes of every message. The opcode may be unknown to this version."""

    opcode: int
    items: int
    session: int
    lowest_open: int


@dataclass(frozen=True)
class Hello:
    """kvnodepb.Hello, a client's first message. `want_session` with session 0 opens a session."""

    version_min: int = 0
    version_max: int = 0
    client_name: str = ""
    token: str = ""
    session: int = 0
    want_session: bool = False
    user: str = ""
    password: str = field(default="", repr=False)


@dataclass(frozen=True)
class HelloOk:
    """kvnodepb.HelloOk: the chosen version and this connection's limits (bytes, milliseconds)."""

    version: int = 0
    server_version: str = ""
    cluster_id: int = 0
    member_id: int = 0
    session: int = 0
    window: int = 0
    max_request_bytes: int = 0
    credit_bytes: int = 0
    max_txn_ops: int = 0
    heartbeat_ms: int = 0
    leader: int = 0
    max_batch_bytes: int = 0
    token: str = field(default="", repr=False)


# --- messages -------------------------------------------------------------------------------------


def encode_message(
    opcode: Opcode, body: bytes = b"", *, count: int = 0, session: int = 0, lowest_open: int = 0
) -> bytes:
    """Returns the header followed by `body`."""
    return HEADER.pack(MAGIC, opcode, 0, 0, count, 0, session, lowest_open) + body


def decode_header(message: bytes) -> MessageHeader:
    """Decodes and checks the header. Errors: DecodeError."""
    if len(message) < HEADER_BYTES:
        raise DecodeError(f"message of {len(message)} bytes is shorter than its header")
    magic, opcode, _, _, count, _, session, lowest = HEADER.unpack_from(message)
    if magic != MAGIC:
        raise DecodeError("message does not begin with KVN1")
    return MessageHeader(opcode, count, session, lowest)


def encode_requests(
    session: int, lowest_open: int, requests: Iterable[tuple[int, int, int, bytes]]
) -> bytes:
    """Encodes a REQUESTS message from (id, kind, sequence, body) tuples."""
    pack = ITEM.pack
    parts = [b""]
    for number, kind, sequence, body in requests:
        parts.append(pack(number, len(body), kind, 0, 0, 0, sequence))
        parts.append(body)
    parts[0] = HEADER.pack(MAGIC, Opcode.REQUESTS, 0, 0, len(parts) // 2, 0, session, lowest_open)
    return b"".join(parts)


def encode_stream(number: int, kind: int, window: int, body: bytes) -> bytes:
    """Encodes one request of a stream. Only the first one sets the flow-control `window`."""
    item = ITEM.pack(number, len(body), kind, 0, 0, window, 0)
    return encode_message(Opcode.REQUESTS, item + body, count=1)


def encode_taken(number: int, size: int) -> bytes:
    """Encodes TAKEN: the client has consumed `size` more bytes of the stream's responses."""
    return encode_message(Opcode.TAKEN, _TAKEN.pack(number, size))


def encode_cancel(number: int) -> bytes:
    """Encodes CANCEL: the client no longer waits for this request."""
    return encode_message(Opcode.CANCEL, _U32.pack(number))


def decode_responses(message: bytes, count: int) -> list[tuple[int, int, int, bytes]]:
    """Returns (id, code, state, body) for each of the `count` items of a RESPONSES message.

    The items are plain tuples because this is the client's hot loop (0.4 µs per item).
    """
    at = HEADER_BYTES
    end = len(message)
    if count * RESPONSE_BYTES > end - at:
        raise DecodeError("RESPONSES is shorter than its count")
    unpack = RESPONSE.unpack_from
    out = []
    for _ in range(count):
        if end - at < RESPONSE_BYTES:
            raise DecodeError("RESPONSES ends inside an item's header")
        number, size, code, state, _, _ = unpack(message, at)
        at += RESPONSE_BYTES
        stop = at + size
        if stop > end:
            raise DecodeError("RESPONSES ends inside a body")
        out.append((number, code, state, message[at:stop]))
        at = stop
    if at != end:
        raise DecodeError("bytes after the last response")
    return out


def decode_error(message: bytes) -> tuple[int, str]:
    """Returns the code and text of an ERROR message."""
    if len(message) < HEADER_BYTES + _U32.size:
        raise DecodeError("ERROR ends inside its code")
    (code,) = _U32.unpack_from(message, HEADER_BYTES)
    return code, message[HEADER_BYTES + _U32.size :].decode("utf-8", "replace")


def decode_credit(message: bytes) -> int:
    """Returns the limit in a CREDIT message."""
    if len(message) != HEADER_BYTES + _CREDIT.size:
        raise DecodeError("CREDIT has a wrong length")
    (credit_bytes,) = _CREDIT.unpack_from(message, HEADER_BYTES)
    return int(credit_bytes)


# --- long messages --------------------------------------------------------------------------------


def split(message: bytes) -> list[bytes]:
    """Returns what to send for a message: itself, or its PIECE messages if it is long."""
    size = len(message)
    step = int(Limit.PIECE_BYTES)
    if size <= step:
        return [message]
    head = encode_message(Opcode.PIECE, count=size)
    view = memoryview(message)
    return [head + view[at : at + step] for at in range(0, size, step)]


class PieceJoiner:
    """Joins the PIECE messages that arrive on one connection."""

    def __init__(self) -> None:
        self._pieces: list[memoryview] = []
        self._size = 0

    def add(self, message: bytes) -> bytes | None:
        """Takes any message. Returns a whole message, or None if more pieces must follow.

        Errors: DecodeError.
        """
        if message[4:5] != _PIECE:
            return message
        whole_size = decode_header(message).items
        self._pieces.append(memoryview(message)[HEADER_BYTES:])
        self._size += len(message) - HEADER_BYTES
        if self._size < whole_size:
            return None
        if self._size > whole_size:
            raise DecodeError("pieces are longer than their message")
        pieces = self._pieces
        self._pieces = []
        self._size = 0
        return b"".join(pieces)


# --- HELLO ----------------------------------------------------------------------------------------


def encode_hello(hello: Hello) -> bytes:
    """Encodes a HELLO message."""
    return encode_message(Opcode.HELLO, protos.Hello.encode(**vars(hello)))


def decode_hello_ok(message: bytes) -> HelloOk:
    """Decodes a HELLO_OK message."""
    return HelloOk(**_decode_body(message, HelloOk(), protos.HelloOk))


def _decode_body(data: bytes, defaults: Hello | HelloOk, kind: MessageType) -> dict[str, Any]:
    """Returns the fields by name. Each has the type of its default: str, int or bool."""
    received = kind.read(decode_fields(data[HEADER_BYTES:]))
    values: dict[str, Any] = {}
    for name, default in vars(defaults).items():
        if isinstance(default, str):
            values[name] = received.string(name).decode("utf-8", "replace")
        else:
            values[name] = type(default)(received.integer(name))
    return values
