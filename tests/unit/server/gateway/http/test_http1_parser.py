"""Compares the parser with h11. tests/node/protocols/test_http_etcd.py compares it with etcd."""

import random
from collections.abc import Callable

import pytest

from kvnode.base.limits import HTTP_HEADER_BYTES_MAX, HTTP_HEADER_LINES_MAX
from kvnode.server.gateway.http.http1_parser import HttpError, RequestParser
from tests.fuzz import fuzz_http1

START = b"POST / HTTP/1.1\r\nHost: x\r\n"
CHUNKED = START + b"Transfer-Encoding: chunked\r\n\r\n"


def status_of(data: bytes) -> int | None:
    """Returns the status of the refusal, 200 for a whole request, or None if it is incomplete."""
    parser = RequestParser()
    parser.feed(data)
    try:
        head = parser.read_head()
        parser.read_body()
    except HttpError as error:
        return error.status
    return None if head is None or parser.in_body else 200


def test_valid_requests_arrive_byte_by_byte() -> None:
    data = b"".join(fuzz_http1.REQUESTS)
    requests, is_refused = fuzz_http1.parse(data, piece_bytes=1)
    assert [body for *_, body in requests] == [b"", b"{}", b"abc", b"{}0123456789", b""]
    assert requests == fuzz_http1.parse_with_h11(data) and not is_refused


def test_mutated_requests() -> None:
    rng = random.Random(7)
    pieces = [b"", b"\r", b"\n", b"\r\n", b" ", b"\t", b":", b",", b"\0", b"\x0b", b"\xff", b"0"]
    seeds = fuzz_http1.seeds()
    for _ in range(2000):
        data = bytearray(rng.choice(seeds)[1:])
        for _ in range(rng.randrange(1, 3)):
            at = rng.randrange(len(data))
            data[at : at + rng.randrange(3)] = rng.choice(pieces)
        fuzz_http1.fuzz(bytes([rng.randrange(8)]) + data)


@pytest.mark.parametrize(
    ("build", "limit"),
    [
        (lambda n: (START + b"X: ").ljust(n - 4, b"a") + b"\r\n\r\n", HTTP_HEADER_BYTES_MAX),
        (lambda n: START + b"a: b\r\n" * (n - 1) + b"\r\n", HTTP_HEADER_LINES_MAX),
        (lambda n: CHUNKED + b"0;".ljust(n - 2, b"a") + b"\r\n\r\n", HTTP_HEADER_BYTES_MAX),
        (lambda n: CHUNKED + b"0\r\n" + b"X:".ljust(n - 4) + b"\r\n\r\n", HTTP_HEADER_BYTES_MAX),
    ],
    ids=["bytes", "lines", "chunk size", "trailers"],
)
def test_limits(build: Callable[[int], bytes], limit: int) -> None:
    assert (status_of(build(limit)), status_of(build(limit + 1))) == (200, 431)


def test_a_size_must_fit_into_63_bits() -> None:
    for digits, status in (15, None), (16, 400):
        assert status_of(CHUNKED + b"f" * digits + b"\r\n") == status
        assert status_of(START + b"Content-Length: %s\r\n\r\n" % (b"9" * (digits + 3))) == status
