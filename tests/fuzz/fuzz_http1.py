"""Fuzzes the parser of HTTP/1.1. It must find h11's requests, however the input is split.

It may refuse more than h11. The first byte is the size of the pieces in which the input arrives.
"""

from contextlib import suppress

import h11

from kvnode.server.gateway.http.http1_parser import HttpError, RequestParser, join_headers

Request = tuple[str, dict[bytes, bytes], bytes]
"""The method, the headers and the body."""

REQUESTS = [
    b"GET /version?a=b HTTP/1.1\r\nHost: x\r\nAccept: a\r\naccept:  b \r\n\r\n",
    b"POST http://x/v3/kv/put HTTP/1.0\nContent-Length: 2, 2\nX: a\n\tb\n\n{}\r\n",
    b"POST / HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: h2c\r\nExpect: 100-continue\r\n"
    b"Content-Length: 3\r\n\r\nabc",
    b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nTransfer-Encoding: Chunked\r\n\r\n"
    b"2;a=b\r\n{}\r\n0A \r\n0123456789\r\n0\r\nA: b\r\n\r\n",
    b"PUT / HTTP/1.1\r\nHost:\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
]


def seeds() -> list[bytes]:
    return [b"\7" + first + second for first in REQUESTS for second in REQUESTS]


def comparable(method: str, headers: dict[bytes, bytes], body: bytes) -> Request:
    """h11 normalizes the headers that delimit the body, and keeps blanks before a folded line."""
    framing = b"content-length", b"transfer-encoding"
    others = {name: b"".join(text.split()) for name, text in headers.items() if name not in framing}
    return method, others, body


def parse(data: bytes, piece_bytes: int) -> tuple[list[Request], bool]:
    """Returns the complete requests, and whether what follows them was refused."""
    parser, requests, head, body = RequestParser(), [], None, b""
    try:
        for at in range(0, len(data), piece_bytes):
            parser.feed(data[at : at + piece_bytes])
            while head := head or parser.read_head():
                body += parser.read_body()
                if parser.in_body:
                    break
                requests.append(comparable(head.method, head.headers, body))
                head, body = None, b""
    except HttpError:
        return requests, True
    return requests, False


def parse_with_h11(data: bytes) -> list[Request]:
    requests = []
    with suppress(h11.RemoteProtocolError):
        while data := data.lstrip(b"\r\n"):
            connection = h11.Connection(h11.SERVER)
            connection.receive_data(data)
            head, body = connection.next_event(), b""
            while isinstance(event := connection.next_event(), h11.Data):
                body += event.data
            if not (isinstance(head, h11.Request) and isinstance(event, h11.EndOfMessage)):
                break
            headers = join_headers(list(head.headers))
            requests.append(comparable(head.method.decode(), headers, body))
            data, _ = connection.trailing_data
    return requests


def fuzz(data: bytes) -> None:
    if len(data) < 2:
        return
    piece_bytes, text = data[0] + 1, data[1:]
    requests, is_refused = parse(text, len(text))
    assert parse(text, piece_bytes) == (requests, is_refused), text
    expected = parse_with_h11(text)
    assert requests == (expected[: len(requests)] if is_refused else expected), text
