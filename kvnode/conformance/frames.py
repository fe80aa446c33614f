"""Native frames in a form that the proxy can change, and that a person can read.

A frame of the native protocol (docs/reference/protocol.md) has a header, followed by a body or by
items, which are requests or responses. A long frame travels in pieces.

The client's codec is not used here, because it is among the things being tested.
"""

from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Any

from google.protobuf import text_format
from google.protobuf.message import DecodeError

from kvnode.base.codes import Code, Kind
from kvnode.base.wire import protocol
from kvnode.base.wire.protocol import MAGIC, Limit, Opcode, State
from kvnode.conformance.rules import Rule, Violation
from kvnode.proto import kvnodepb_pb2, rpc_pb2

HEADER = protocol.layout(protocol.HEADER)
REQUEST = protocol.layout(protocol.REQUEST)
RESPONSE = protocol.layout(protocol.RESPONSE)
OPCODE_OFFSET = 4
DECODED_BYTES_MAX = 1024
SHOWN_BYTES_MAX = 64
SHOWN_CHARACTERS_MAX = 200
SHOWN_ITEMS_MAX = 4

HELLOS: dict[int, Any] = {Opcode.HELLO: kvnodepb_pb2.Hello, Opcode.HELLO_OK: kvnodepb_pb2.HelloOk}
REQUEST_TYPES: dict[int, Any] = {
    Kind.PUT: rpc_pb2.PutRequest,
    Kind.RANGE: rpc_pb2.RangeRequest,
    Kind.PUT_BATCH: kvnodepb_pb2.PutBatch,
    Kind.WATCH: rpc_pb2.WatchRequest,
    Kind.SESSION_CLOSE: kvnodepb_pb2.SessionClose,
    Kind.TXN: rpc_pb2.TxnRequest,
    Kind.LEASE_GRANT: rpc_pb2.LeaseGrantRequest,
    Kind.LEASE_REVOKE: rpc_pb2.LeaseRevokeRequest,
    Kind.LEASE_KEEP_ALIVE: rpc_pb2.LeaseKeepAliveRequest,
}
RESPONSE_TYPES: dict[int, Any] = {
    Kind.PUT: rpc_pb2.PutResponse,
    Kind.RANGE: rpc_pb2.RangeResponse,
    Kind.PUT_BATCH: kvnodepb_pb2.BatchResponse,
    Kind.WATCH: rpc_pb2.WatchResponse,
    Kind.TXN: rpc_pb2.TxnResponse,
    Kind.LEASE_GRANT: rpc_pb2.LeaseGrantResponse,
    Kind.LEASE_KEEP_ALIVE: rpc_pb2.LeaseKeepAliveResponse,
}


@dataclass
class RequestItem:
    """An item of REQUESTS. `Referee` sets `response` when the last one has been delivered."""

    id: int
    kind: int
    sequence: int = 0
    window: int = 0
    body: bytes = b""
    response: ResponseItem | None = field(default=None, compare=False)

    def head(self, unused: int) -> bytes:
        return REQUEST.pack(
            self.id, len(self.body), self.kind, unused, unused, self.window, self.sequence
        )

    def __str__(self) -> str:
        return (
            f"id={self.id} {_name(Kind, self.kind)} sequence={self.sequence} "
            f"{_fields(REQUEST_TYPES.get(self.kind), self.body)}"
        )


@dataclass
class ResponseItem:
    """An item of RESPONSES. `kind` is not on the wire: it is the kind of the request."""

    id: int
    code: int = 0
    state: int = 0
    body: bytes = b""
    kind: int = 0

    def head(self, unused: int) -> bytes:
        return RESPONSE.pack(self.id, len(self.body), self.code, self.state, unused, unused)

    def __str__(self) -> str:
        whole = not self.code and not self.state & State.PART
        return (
            f"id={self.id} {_name(Code, self.code)} state={self.state:d} "
            f"{_fields(RESPONSE_TYPES.get(self.kind) if whole else None, self.body)}"
        )


@dataclass
class Frame:
    """A message. `body` follows the items, if any. `unused` fills the fields that should be 0."""

    opcode: int
    session: int = 0
    lowest_open: int = 0
    requests: list[RequestItem] = field(default_factory=list)
    responses: list[ResponseItem] = field(default_factory=list)
    body: bytes = b""
    unused: int = 0

    @property
    def items(self) -> list[RequestItem | ResponseItem]:
        return [*self.requests, *self.responses]

    def head(self, count: int | None = None) -> bytes:
        """Encodes the header. By default, `count` is the number of items."""
        return HEADER.pack(
            MAGIC,
            self.opcode,
            self.unused,
            self.unused,
            len(self.items) if count is None else count,
            self.unused,
            self.session,
            self.lowest_open,
        )

    def encode(self) -> bytes:
        items = (item.head(self.unused) + item.body for item in self.items)
        return b"".join([self.head(), *items, self.body])

    def only(self, request: RequestItem, **changes: Any) -> Frame:
        """Returns this frame with a single request, which has the given changes."""
        return replace(self, requests=[replace(request, **changes)])

    def summary(self) -> str:
        """Describes the frame in words."""
        title = _name(Opcode, self.opcode)
        if self.opcode in (Opcode.REQUESTS, Opcode.GOODBYE):
            title += f" session={self.session} lowest_open={self.lowest_open}"
        body = self.body
        if self.opcode == Opcode.ERROR:
            title = f"{title} {_name(Code, int.from_bytes(body[:4], 'little'))}"
            body = body[4:]
        lines = [f"{title} {_fields(HELLOS.get(self.opcode), body)}"]
        lines += [f"  {item}" for item in self.items[:SHOWN_ITEMS_MAX]]
        if len(self.items) > SHOWN_ITEMS_MAX:
            lines.append(f"  and {len(self.items) - SHOWN_ITEMS_MAX} more")
        return "\n".join(line.rstrip() for line in lines)

    def __str__(self) -> str:
        """Describes the frame in words, and then in hex like docs/reference/protocol.md."""
        lines = [self.summary(), spaced(self.head(), protocol.HEADER)]
        for item in self.items[:SHOWN_ITEMS_MAX]:
            fields = protocol.REQUEST if self.requests else protocol.RESPONSE
            lines += [spaced(item.head(self.unused), fields), _hex(item.body)]
        return "\n".join(filter(None, [*lines, _hex(self.body)]))


FIRST_HELLO = Frame(
    Opcode.HELLO, body=kvnodepb_pb2.Hello(version_min=1, version_max=1).SerializeToString()
)


def decode(data: bytes) -> Frame:
    """Errors: Violation, unless the frame is exactly what a sender of version 1 should send."""
    if len(data) < HEADER.size:
        raise Violation(Rule.ONE_FRAME, f"a frame such as {FIRST_HELLO}", dump(data))
    magic, opcode, _, _, count, _, session, lowest_open = HEADER.unpack_from(data)
    frame = Frame(opcode, session, lowest_open)
    layout = {Opcode.REQUESTS: REQUEST, Opcode.RESPONSES: RESPONSE}.get(opcode)
    at = HEADER.size
    if layout is None:
        frame.body = data[at:]
        at = len(data)
    while layout and count and at + layout.size <= len(data):
        number, size, kind_or_code, state, *rest = layout.unpack_from(data, at)
        at += layout.size + size
        count -= 1
        body = data[at - size : at]
        if layout is REQUEST:
            _, window, sequence = rest
            frame.requests.append(RequestItem(number, kind_or_code, sequence, window, body))
        else:
            frame.responses.append(ResponseItem(number, kind_or_code, state, body))
    if magic != MAGIC or count or at != len(data):
        raise Violation(Rule.WELL_FORMED, frame, dump(data))
    # Decoding has skipped the unused fields, and encoding sets them to 0.
    if frame.encode() != data:
        raise Violation(Rule.ZEROS, frame, dump(data))
    return frame


def split(data: bytes) -> list[bytes]:
    """Returns an encoded frame, or its pieces if it is long."""
    if len(data) <= Limit.PIECE_BYTES:
        return [data]
    head = Frame(Opcode.PIECE).head(count=len(data))
    starts = range(0, len(data), Limit.PIECE_BYTES)
    return [head + data[at : at + Limit.PIECE_BYTES] for at in starts]


class FrameDecoder:
    """Decodes the frames of one sender, and joins its pieces."""

    def __init__(self) -> None:
        self.pieces = bytearray()
        self.size = 0

    def add(self, data: bytes) -> Frame | None:
        """Returns None if more pieces must follow. Errors: Violation."""
        is_piece = len(data) >= HEADER.size and data[OPCODE_OFFSET] == Opcode.PIECE
        payload_bytes = len(data) - HEADER.size if is_piece else len(data)
        if payload_bytes > Limit.PIECE_BYTES:
            raise Violation(Rule.PIECES, f"first a piece of {dump(split(data)[0])}", dump(data))
        if not is_piece:
            return decode(data)
        _magic, _opcode, _, _, size, *_ = HEADER.unpack_from(data)
        self.size = self.size or size
        self.pieces += data[HEADER.size :]
        if size != self.size or len(self.pieces) > size:
            expected = f"pieces with the count {self.size}, and as many bytes in all"
            raise Violation(Rule.PIECE_COUNT, expected, dump(data))
        if len(self.pieces) < size:
            return None
        whole = bytes(self.pieces)
        self.pieces = bytearray()
        self.size = 0
        return decode(whole)


def dump(data: bytes) -> str:
    """Formats bytes that are not a valid frame."""
    text = f"{len(data)} bytes\n{spaced(data, protocol.HEADER)}\n{_hex(data[HEADER.size :])}"
    return text.rstrip()


def spaced(data: bytes, fields: tuple[protocol.FixedField, ...]) -> str:
    """Formats a fixed layout as hex, with a space between fields."""
    words = []
    for fixed_field in fields:
        size = protocol.layout((fixed_field,)).size
        words.append(data[:size].hex())
        data = data[size:]
    return " ".join(words)


def shortened(text: str) -> str:
    return text if len(text) <= SHOWN_CHARACTERS_MAX else text[:SHOWN_CHARACTERS_MAX] + "..."


def _hex(data: bytes) -> str:
    return data.hex() if len(data) <= SHOWN_BYTES_MAX else data[:SHOWN_BYTES_MAX].hex() + "..."


def _name(names: type[IntEnum], number: int) -> str:
    return next((member.name for member in names if member == number), f"unknown({number})")


def _fields(message_type: Any, body: bytes) -> str:
    if len(body) > DECODED_BYTES_MAX:
        return f"({len(body)} bytes)"
    if message_type is None:
        return shortened(repr(body)) if body else ""
    try:
        message = message_type.FromString(body)
    except DecodeError:
        return f"({len(body)} bytes)"
    if hasattr(message, "header"):
        message.header.CopyFrom(rpc_pb2.ResponseHeader(revision=message.header.revision))
    return shortened(text_format.MessageToString(message, as_one_line=True))
