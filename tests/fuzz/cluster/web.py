"""Conversations in HTTP/1.1, HTTP/2 and WebSocket, and all protocols inside TLS."""

import gzip
import ssl
from contextlib import suppress
from random import Random

from google.protobuf.json_format import MessageToJson
from hpack import Encoder
from websockets.frames import Opcode

from kvnode.server.gateway.handlers.rpc_table import RPCS
from kvnode.server.gateway.http.json_gateway import PATHS
from kvnode.server.gateway.ports.listener import PREFACE
from tests.fuzz.cluster.conversation import (
    FILLER,
    connect,
    mutate,
    mutate_bytes,
    play,
    sometimes_exhaust,
    sometimes_mutate,
)
from tests.fuzz.cluster.requests import hostile_request
from tests.fuzz.cluster.target import Target
from tests.fuzz.cluster.zeromq import peer_conversation
from tests.support.clients import websocket
from tests.support.clients.h2_client import FRAME_BYTES, message

PAGES = (
    "/health?serializable=true",
    "/readyz?verbose&exclude=a",
    "/livez",
    "/version",
    "/metrics",
    "/members",
    "/debug/vars",
    "//a/../v3?b",
    "*",
    "http://a/version",
)
JSON_PATHS = [*PATHS, *["/v3/watch", "/v3/lease/keepalive", "/v3/kv/txn", "/v3/kv/range"] * 5]
HEADERS = (
    ("expect", "100-continue"),
    ("connection", "close"),
    ("origin", "http://a"),
    ("te", "trailers"),
    ("grpc-timeout", "1m"),
    ("grpc-timeout", "99999999H"),
    ("grpc-metadata-hasleader", "true"),
    ("grpc-metadata-a-bin", "YQ"),
    ("a-bin", "YQ"),
    ("upgrade", "h2c"),
    ("content-length", "1"),
    ("sec-websocket-protocol", "a, b"),
    ("sec-websocket-extensions", "permessage-deflate"),
)
DATA, HEADERS_FRAME, SETTINGS, CONTINUATION = 0, 1, 4, 9
END_STREAM, ACK, END_HEADERS = 1, 1, 4
CONTROL_FRAME_BYTES = {2: 5, 3: 4, 4: 6, 5: 4, 6: 8, 7: 8, 8: 4, 99: 3}  # by type


def json_body(rng: Random, path: str) -> bytes:
    return sometimes_mutate(rng, MessageToJson(hostile_request(rng, PATHS[path])).encode())


def web_request(rng: Random) -> tuple[str, str, bytes]:
    """Returns a method, a path and a body."""
    if rng.random() < 0.2:
        return rng.choice(("GET", "GET", "HEAD", "OPTIONS", "CONNECT")), rng.choice(PAGES), b""
    path = rng.choice(JSON_PATHS)
    return "POST", path, json_body(rng, path)


def odd_headers(rng: Random) -> list[tuple[bytes, bytes]]:
    return [
        (name.encode(), sometimes_mutate(rng, value.encode()))
        for name, value in rng.sample(HEADERS, rng.choice((0, 0, 1, 2)))
    ]


def end_of_headers(rng: Random) -> bytes:
    return b"".join(b"%s: %s\r\n" % header for header in odd_headers(rng)) + b"\r\n"


def http1_conversation(rng: Random, target: Target) -> list[bytes]:
    packets = []
    for _ in range(rng.randint(1, 3)):
        method, path, body = web_request(rng)
        length = f"Content-Length: {len(body)}"
        if rng.random() < 0.3:
            length = "Transfer-Encoding: chunked"
            body = b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
        head = (
            f"{method} {path} HTTP/1.{rng.choice('1110')}\r\nHost: localhost\r\n{length}\r\n"
            f"Authorization: {target.token(rng)}\r\n"
        )
        packets += [head.encode() + end_of_headers(rng), body]
    return mutate(rng, packets)


def websocket_conversation(rng: Random, target: Target) -> list[bytes]:
    path = rng.choice(JSON_PATHS)
    packets = [websocket.upgrade(path, target.token(rng))[:-2] + end_of_headers(rng)]
    for _ in range(rng.randint(1, 4)):
        body = json_body(rng, path)
        packets += rng.choice(
            (
                [websocket.frame(body)],
                [websocket.frame(body, Opcode.BINARY)],
                [rng.randbytes(2)],  # any header, with or without a mask
                [websocket.frame(body[:5], last=False), websocket.frame(body[5:], Opcode.CONT)],
                [
                    websocket.frame(
                        b"\x03\xe8", rng.choice((Opcode.PING, Opcode.PONG, Opcode.CLOSE))
                    )
                ],
            )
        )
    return mutate(rng, packets)


def http2_frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return len(body).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + body


def http2_data(stream: int, body: bytes) -> bytes:
    return b"".join(
        http2_frame(DATA, 0, stream, body[at : at + FRAME_BYTES])
        for at in range(0, len(body), FRAME_BYTES)
    )


def http2_headers(method: str, path: str) -> list[tuple[str, str]]:
    kind = "application/grpc" if path in RPCS else "application/json"
    return [
        (":method", method),
        (":scheme", "http"),
        (":path", path),
        (":authority", "localhost"),
        ("content-type", kind),
        ("grpc-encoding", "gzip"),
    ]


def grpc_request(rng: Random) -> tuple[str, str, bytes]:
    path, body = PATHS[rng.choice(JSON_PATHS)] if rng.randrange(2) else rng.choice([*RPCS]), b""
    for _ in range(rng.randint(1, 4) if RPCS[path].client_streams else 1):
        data, zipped = hostile_request(rng, path).SerializeToString(), rng.random() < 0.2
        data = gzip.compress(data, mtime=0) if zipped else data
        body += message(sometimes_mutate(rng, data), zipped)
    return "POST", path, body


def http2_conversation(rng: Random, target: Target) -> list[bytes]:
    packets, encoder = [PREFACE + http2_frame(SETTINGS, 0, 0, b"")], Encoder()
    for stream in range(1, rng.randint(2, 8), 2):
        method, path, body = rng.choice((grpc_request, grpc_request, web_request))(rng)
        block = encoder.encode(
            [*http2_headers(method, path), ("authorization", target.token(rng)), *odd_headers(rng)],
            huffman=False,
        )
        ends = rng.random() < 0.8
        packets += [
            http2_frame(HEADERS_FRAME, 0, stream, block[:9])
            + http2_frame(CONTINUATION, END_HEADERS, stream, block[9:]),
            http2_data(stream, body) + http2_frame(DATA, END_STREAM * ends, stream, b""),
        ]
        if rng.random() < 0.4:
            kind, size = rng.choice([*CONTROL_FRAME_BYTES.items()])
            body = bytes(rng.choices((0, 0, 0, 1, 4, 255), k=size))
            packets.append(http2_frame(kind, rng.choice((0, ACK)), rng.choice((0, stream)), body))
    return mutate(rng, packets)


def attack_http1(rng: Random, target: Target) -> None:
    port = target.port(rng, "client", "client", "client", "metrics")
    play(rng, target, connect(port), http1_conversation(rng, target))
    sometimes_exhaust(
        rng,
        target,
        port,
        lambda: [b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 3000000\r\n\r\n", FILLER],
    )


def attack_websocket(rng: Random, target: Target) -> None:
    port = target.port(rng, "client")
    play(rng, target, connect(port), websocket_conversation(rng, target))
    sometimes_exhaust(
        rng, target, port, lambda: [websocket.upgrade("/v3/kv/put"), websocket.frame(FILLER)[:-1]]
    )


def attack_http2(rng: Random, target: Target) -> None:
    port = target.port(rng, "client")
    play(rng, target, connect(port), http2_conversation(rng, target))
    headers = http2_headers("POST", "/etcdserverpb.Auth/Authenticate")
    sometimes_exhaust(
        rng,
        target,
        port,
        lambda: [
            PREFACE
            + http2_frame(SETTINGS, 0, 0, b"")
            + http2_frame(SETTINGS, ACK, 0, b"")
            + http2_frame(HEADERS_FRAME, END_HEADERS, 1, Encoder().encode(headers)),
            http2_data(1, message(FILLER)[:-1]),
        ],
    )


def attack_tls(rng: Random, target: Target) -> None:
    """Corrupts the handshake, the encrypted records, or only the conversation inside them."""
    inner = rng.choice(
        (http1_conversation, http2_conversation, websocket_conversation, peer_conversation)
    )
    member = rng.choice(target.ports)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = rng.choice((ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3))
    context.set_alpn_protocols(rng.sample(("h2", "http/1.1", "other"), rng.randint(1, 3)))
    if rng.random() < 0.7:
        context.load_cert_chain(target.certificate.cert, target.certificate.key)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing, server_hostname="localhost")
    packets, corrupted_flight = inner(rng, target), rng.randrange(10)
    sock = connect(member["peer-tls" if inner is peer_conversation else "client-tls"])
    records = []
    with suppress(OSError):
        for flight in range(corrupted_flight + 1):
            with suppress(ssl.SSLWantReadError):
                tls.do_handshake()
                break
            data = outgoing.read()
            sock.sendall(mutate_bytes(rng, data) if flight == corrupted_flight else data)
            incoming.write(sock.recv(65536))
        for packet in packets:
            tls.write(packet)
            records.append(outgoing.read())
        if rng.random() < 0.3:
            tls.unwrap()
    records.append(outgoing.read())
    play(rng, target, sock, mutate(rng, records) if rng.random() < 0.3 else records)
