"""The node's side of the native protocol: the inverse of each function in `net/native`."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from kvnode.base.errors import DecodeError
from kvnode.base.wire import protos
from kvnode.base.wire.protocol import Opcode
from kvnode.net.native import (
    _CREDIT,
    _U32,
    HEADER_BYTES,
    ITEM,
    ITEM_BYTES,
    RESPONSE,
    Hello,
    HelloOk,
    _decode_body,
    encode_message,
)


class Request(NamedTuple):
    """One item of a REQUESTS message."""

    id: int
    kind: int
    sequence: int
    body: bytes


def decode_requests(message: bytes, count: int) -> Iterator[Request]:
    """Yields the `count` items of a REQUESTS message."""
    at, end = HEADER_BYTES, len(message)
    for _ in range(count):
        if end - at < ITEM_BYTES:
            raise DecodeError("REQUESTS ends inside an item's header")
        number, size, kind, _, _, _, sequence = ITEM.unpack_from(message, at)
        at += ITEM_BYTES
        if end - at < size:
            raise DecodeError("REQUESTS ends inside a body")
        yield Request(number, kind, sequence, message[at : at + size])
        at += size
    if at != end:
        raise DecodeError("bytes after the last request")


def encode_responses(responses: Iterable[tuple[int, int, int, bytes]]) -> bytes:
    """Encodes a RESPONSES message from (id, code, state, body) tuples."""
    items = [
        RESPONSE.pack(number, len(body), code, state, 0, 0) + body
        for number, code, state, body in responses
    ]
    return encode_message(Opcode.RESPONSES, b"".join(items), count=len(items))


def encode_error(code: int, text: str) -> bytes:
    """Encodes ERROR, the last message of a connection."""
    return encode_message(Opcode.ERROR, _U32.pack(code) + text.encode())


def encode_credit(credit_bytes: int) -> bytes:
    """Encodes CREDIT, a new limit on the bytes of outstanding requests."""
    return encode_message(Opcode.CREDIT, _CREDIT.pack(credit_bytes))


def decode_hello(message: bytes) -> Hello:
    """Decodes a HELLO message."""
    return Hello(**_decode_body(message, Hello(), protos.Hello))


def encode_hello_ok(hello_ok: HelloOk) -> bytes:
    """Encodes a HELLO_OK message."""
    return encode_message(Opcode.HELLO_OK, protos.HelloOk.encode(**vars(hello_ok)))
