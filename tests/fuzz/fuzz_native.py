"""Fuzzes the native protocol's decoders, which may raise only DecodeError."""

import contextlib

from kvnode.base.errors import DecodeError
from kvnode.net import native
from kvnode.net.native import Opcode
from tests.oracle import native as node


def fuzz(data: bytes) -> None:
    """Decodes `data` according to its opcode, then with each of the other decoders."""
    with contextlib.suppress(DecodeError):
        header = native.decode_header(data)
        if header.opcode == Opcode.REQUESTS:
            requests = list(node.decode_requests(data, header.items))
            again = native.encode_requests(header.session, header.lowest_open, requests)
            assert list(node.decode_requests(again, header.items)) == requests
        elif header.opcode == Opcode.RESPONSES:
            native.decode_responses(data, header.items)
    for decode in (
        node.decode_hello,
        native.decode_hello_ok,
        native.decode_error,
        native.decode_credit,
        native.PieceJoiner().add,
    ):
        with contextlib.suppress(DecodeError):
            decode(data)
