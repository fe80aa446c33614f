"""Which requests are malformed: examples, and random header lists compared with a model."""

import random
import re

import hpack
import pytest
from h2.errors import ErrorCodes
from hyperframe.frame import DataFrame, Frame, HeadersFrame, RstStreamFrame, WindowUpdateFrame

from tests.support.clients.h2_client import SECOND, Pair, Server, message

Headers = list[tuple[bytes, bytes]]
BODY = message(b"x")
VALID = [
    (b":method", b"POST"),
    (b":scheme", b"http"),
    (b":path", b"/t.T/Chat"),
    (b":authority", b"test"),
    (b"content-type", b"application/grpc"),
    (b"te", b"trailers"),
    (b"content-length", b"%d" % len(BODY)),
]
HTTP1_ONLY = [b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"]
NAMES = [*dict(VALID), *HTTP1_ONLY, b"", b":", b":status", b":protocol", b"host", b"Token", b"x"]
VALUES = [*dict(VALID).values(), b"", b"5", b"7", b"+6", b" 6 ", b"9" * 30, b"a\r\nb", b"Trailers "]
VALUES += [b"*", b"OPTIONS", b"CONNECT"]
TOKEN = rb"[-!#$%&'*+.^_`|~0-9a-zA-Z]+"
GRAMMAR = {
    b":method": TOKEN,
    b":scheme": rb"(?i)[a-z][-+.a-z0-9]*",
    b":path": rb"/\S*|\*",
    b":authority": rb".*",
    b"host": rb'\s*[^\s"#/<>?\\^`{|}\x80-\xff]+\s*',
    b"te": rb"(?i)\s*trailers\s*",
    b"content-length": rb"\s*\d{1,18}\s*",
}


def is_well_formed(headers: Headers) -> bool:
    names = [name for name, _ in headers]
    pseudo = [name for name in names if name.startswith(b":")]
    return (
        names[: len(pseudo)] == pseudo
        and all(names.count(name) < 2 for name in (*pseudo, b"host", b"content-length"))
        and {b":method", b":scheme", b":path"} <= set(names)
        and (b":method", b"CONNECT") not in headers
        and ((b":path", b"*") not in headers or (b":method", b"OPTIONS") in headers)
        and (b":authority" in names or b"host" in names)
        and all(name in GRAMMAR or re.fullmatch(TOKEN, name) for name in names)
        and all(name == name.lower() and name not in HTTP1_ONLY for name in names)
        and all(re.fullmatch(GRAMMAR.get(name, rb".*"), value) for name, value in headers)
        and not any(re.search(rb"[\0-\x08\n-\x1f\x7f]", value) for _, value in headers)
    )


def block(headers: Headers, *flags: str) -> Frame:
    return HeadersFrame(1, hpack.Encoder().encode(headers), flags=["END_HEADERS", *flags])


def last_data(data: bytes = BODY) -> Frame:
    return DataFrame(1, data, flags=["END_STREAM", "PADDED"], pad_length=3)


def is_refused(server: Server, *frames: Frame, code: int = ErrorCodes.PROTOCOL_ERROR) -> bool:
    """Sends the frames on a new connection, and returns whether their stream is reset."""
    pair = Pair(server.http2)
    pair.give(b"".join(frame.serialize() for frame in frames))
    server.http2.flush()
    server.http2.check()
    assert not pair.transport.closed and server.http2.open_streams == 0
    pair.connection.connection_lost(None)
    return RstStreamFrame(1, code).serialize() in pair.take()


@pytest.mark.parametrize(
    "header",
    [
        {":authority": "#initially=[http://127.0.0.1:2379]"},
        {":authority": "/run/etcd.sock"},
        {":authority": "127.0.0.1:2379/"},
        {"user-agent": " name "},
    ],
)
def test_what_older_clients_send_is_served(header: dict[str, str]) -> None:
    assert Pair(Server().http2).call("/t.T/Echo", BODY, **header).messages == [b"x"]


@pytest.mark.parametrize(
    ("valid", "invalid"),
    [
        ({b"host": b"[::1]:2379"}, {b"host": b"a/b"}),
        ({b"host": b"a"}, {b"host": b""}),
        ({b":method": b"OPTIONS", b":path": b"*"}, {b":path": b"*"}),
        ({b":method": b"GET"}, {b":method": b"CONNECT"}),
        ({b":scheme": b"a+1"}, {b":scheme": b"1+a"}),
    ],
)
def test_the_target_of_a_request_is_checked(
    valid: dict[bytes, bytes], invalid: dict[bytes, bytes]
) -> None:
    for changes in (valid, invalid):
        headers = list((dict(VALID) | changes).items())
        assert is_refused(Server(), block(headers), last_data()) == (changes is invalid)


@pytest.mark.parametrize(
    "end",
    [
        [last_data(BODY[:-1])],
        [DataFrame(1, BODY + BODY)],
        [block([(b"x", b"y")], "END_STREAM")],
        [DataFrame(1, BODY), block([(b"x", b"y")])],
        [DataFrame(1, BODY), block([(b":path", b"/")], "END_STREAM")],
        [DataFrame(1, BODY), block([(b"content-length", b"1")], "END_STREAM")],
        [DataFrame(1, BODY), block([(b"", b"y")], "END_STREAM")],
    ],
)
def test_a_malformed_body_or_trailer_ends_the_call(end: list[Frame]) -> None:
    server = Server()
    assert is_refused(server, block(VALID), *end)
    assert server.upcalls()[-1] == "gone"


@pytest.mark.parametrize("window_first", [False, True])
def test_a_malformed_trailer_resets_a_finished_call_with_unsent_output(window_first: bool) -> None:
    server = Server()
    pair = Pair(server.http2, ack_data=False, window=10)
    stream = pair.open("/t.T/Chat", grpc_timeout="1S")
    pair.send(stream, message(b"x" * 100))
    pair.run()
    server.later(2 * SECOND)  # The deadline finishes the call, but its trailers wait for the echo.
    pair.run()
    assert server.upcalls()[-1] == "gone" and not pair.answers[stream].over

    frames = [block([(b":path", b"/")], "END_STREAM"), WindowUpdateFrame(stream, 1000)]
    pair.give(b"".join(frame.serialize() for frame in (frames[::-1] if window_first else frames)))
    pair.run()
    assert pair.answers[stream].reset == ErrorCodes.PROTOCOL_ERROR
    assert server.upcalls().count("gone") == 1
    assert server.http2.open_streams == server.http2.accounts.out_bytes == 0


def test_trailers_within_and_above_the_size_limit() -> None:
    server = Server(header_bytes_max=1000)
    for size in (900, 1000):
        frames = block(VALID), DataFrame(1, BODY), block([(b"x", b"y" * size)], "END_STREAM")
        assert is_refused(server, *frames, code=ErrorCodes.FRAME_SIZE_ERROR) == (size == 1000)
        assert ("gone" in server.upcalls()) == (size == 1000)


def test_a_content_length_without_a_body_starts_no_call() -> None:
    server = Server()
    assert is_refused(server, block(VALID, "END_STREAM")) and not server.upcalls()


def mutate(headers: Headers, source: random.Random) -> None:
    at = source.randrange(len(headers))
    name, value = headers.pop(at)
    byte = source.choice([source.randbytes(1), b" ", b"\t", b"\0", b"\x7f"])
    headers[at:at] = source.choice(
        [
            [],
            [(name, value)] * 2,
            [(name + byte, value)],
            [(name, source.choice([value + byte, byte + value]))],
            [(name, source.choice(VALUES))],
            [(name, value), (source.choice(NAMES), source.choice(VALUES))],
        ]
    )


@pytest.mark.parametrize("count", [400, pytest.param(15_000, marks=pytest.mark.slow(seconds=30))])
def test_random_headers_match_the_model(count: int) -> None:
    server, source = Server(), random.Random(count)
    for _ in range(count):
        headers = list(VALID)
        for _ in range(source.randint(1, 3)):
            mutate(headers, source)
        server.log.clear()
        refused = is_refused(server, block(headers), last_data())
        if not is_well_formed(headers):
            assert refused and not server.upcalls(), headers
        else:  # The body of a call that gRPC refuses is not read.
            is_wrong = int(dict(headers).get(b"content-length", len(BODY))) != len(BODY)
            assert refused == (is_wrong and "open" in server.upcalls()), headers
