"""Conversations with the native port below our protocol: ZMTP's greeting, commands and frames.

The attacker never logs in, so it may read no key. Its CURVE key is a valid or an unknown one.
During each case, a probe client on the same port writes values that consist of MARKER. It must be
served, and the attacker must never receive that marker.
"""

from collections.abc import Iterator
from random import Random

from kvnode.base.codes import Code, Kind
from kvnode.net import native
from kvnode.proto import rpc_pb2 as pb
from tests.fuzz.cluster.conversation import SEND_SECONDS, mutate, play, sometimes_mutate
from tests.fuzz.cluster.target import PUT_SECONDS, Target
from tests.fuzz.cluster.zeromq import hostile_routing_id, native_message
from tests.support.clients.zmtp import (
    COMMAND,
    CURVE_GREETING,
    GREETING,
    LONG,
    MORE,
    PING,
    PONG,
    READY,
    Raw,
    frame,
    properties,
)
from tests.support.faults.hostile import NUMBERS
from tests.support.faults.zmtp_floods import EMPTY_FRAMES, SINGLE_PARTS
from tests.support.servers.curve_keys import CurveKeys
from tests.support.waiting import wait_until

MARKER = b"s3cr"  # short, because a leak may have only a few bytes
CASES_PER_FLOOD = 500
FLOOD_SECONDS = 3
HELLO = native.encode_hello(native.Hello(1, 1, "attacker", "", 0, False))
COMMANDS = (
    *[PING] * 4,
    PING[:-1] + b"\1",  # a time to live of 0.1 s
    PONG,
    READY + properties(),
    b"\x05ERROR\1a",
    b"\x09SUBSCRIBE",
    b"\x06CANCEL",
    b"\x04JOIN",
    b"\x05HELLO",
    b"\x07WELCOME",
    b"\x08INITIATE",
    b"\x07MESSAGE",
    b"\xff",
)
SIZES = (0, 1, 15, 16, 17, 25, 31, 32, 33, 34, 255, 256, 8191, 8192, 16384, 70_000)
"""Around the limits of a PING's context, our header, a short frame, libzmq's buffer and a piece."""


def hostile_greeting(rng: Random, greeting: bytes) -> bytes:
    """Sometimes changes the padding, the version, the mechanism or the role."""
    at, field = rng.choice(
        (
            *[(0, b"")] * 4,
            (1, rng.randbytes(8)),
            (9, bytes([rng.randrange(256)])),
            (10, bytes((rng.choice((0, 1, 2, 3, 3, 4, 255)), rng.choice((0, 1, 5, 255))))),
            (12, rng.choice((b"NULL\0", b"CURVE", b"PLAIN", b"GSSAPI", b"\0" * 5))),
            (32, b"\1"),
        )
    )
    return greeting[:at] + field + greeting[at + len(field) :]


def hostile_properties(rng: Random) -> bytes:
    data = properties(hostile_routing_id(rng) if rng.random() < 0.3 else b"")
    for _ in range(rng.choice((0, 0, 0, 1, 2, 1000))):
        name = rng.choice(
            (b"", b"Socket-Type", b"Identity", b"User-Id", b"Peer-Address", b"__fd", b"a" * 255)
        )
        value = rng.choice((b"", b"\0", b"7", b"REQ", b"ROUTER", b"SUB", b"10.0.0.1", b"a" * 300))
        data += bytes([len(name)]) + name + len(value).to_bytes(4) + value
    return sometimes_mutate(rng, data)


def hostile_content(rng: Random) -> tuple[bytes, int]:
    """Returns the body and the flags of a frame. They are mostly of the same kind."""
    match rng.randrange(6):
        case 0 | 1 | 2:
            body, flags = rng.choice(COMMANDS), COMMAND
            body = rng.choice((body, body[: -rng.randint(1, 3)], body + bytes(rng.choice(SIZES))))
        case 3:
            body, flags = bytes(rng.choice(SIZES)), 0
        case 4:
            body, flags = HELLO, 0
        case _:
            body, flags = native_message(rng), 0
    return body, rng.choice((*[flags] * 6, 0, MORE, COMMAND, MORE | COMMAND))


def hostile_frame(rng: Random, client: Raw, is_encrypted: bool) -> bytes:
    """Returns a frame whose header sometimes has other flags, or a wrong or overlong length."""
    body, flags = hostile_content(rng)
    data = client.encode(body, flags) if is_encrypted else frame(body, flags)
    if rng.random() < 0.8:
        return data
    body = data[9 if data[0] & LONG else 2 :]
    flags = rng.choice((data[0], MORE, COMMAND, rng.randrange(256)))
    size = rng.choice((len(body), len(body), len(body) + 1, rng.choice(NUMBERS)))
    size_bytes = 8 if flags & LONG or size > 255 or rng.randrange(2) else 1
    flags |= LONG if size_bytes == 8 else 0
    return bytes([flags]) + (size % 256**size_bytes).to_bytes(size_bytes) + body


def conversation(rng: Random, client: Raw) -> list[bytes]:
    """Performs a random part of the handshake correctly. Returns the packets that follow it."""
    packets = []
    is_encrypted = client.curve is not None
    match rng.randrange(5):
        case 0:
            command = client.curve.hello() if client.curve else READY + hostile_properties(rng)
            packets = [
                hostile_greeting(rng, CURVE_GREETING if client.curve else GREETING),
                frame(sometimes_mutate(rng, command), rng.choice((*[COMMAND] * 6, 0, MORE))),
            ]
            is_encrypted = False
        case 1 if client.curve:
            command = client.curve.initiate(client.exchange_openings(), hostile_properties(rng))
            packets = [frame(sometimes_mutate(rng, command), COMMAND)] * rng.choice((0, 1, 1, 1, 2))
        case 1 | 2:
            client.handshake()
        case _:
            if client.handshake().startswith(READY):
                client.hello()
    packets += [hostile_frame(rng, client, is_encrypted) for _ in range(rng.randint(1, 6))]
    return mutate(rng, packets) if rng.random() < 0.3 else packets


def decrypted(client: Raw, data: bytes) -> Iterator[bytes]:
    """Yields the content of each whole MESSAGE in what a client has received."""
    while client.curve and len(data) > 9 and not data.startswith(GREETING[:1]):
        start = 9 if data[0] & LONG else 2
        end = start + int.from_bytes(data[1:start])
        if end <= len(data) and data.startswith(b"\x07MESSAGE", start):
            yield client.curve.decrypt(data[start:end])[1]
        data = data[end:]


def put_marker(rng: Random, probe_client: Raw) -> None:
    """Sends a put. The values have many sizes, so that they pass through many kinds of buffers."""
    value = MARKER * rng.randint(1, 2 << rng.randrange(11))
    request = pb.PutRequest(key=MARKER, value=value, prev_kv=True)
    probe_client.request(Kind.PUT, request.SerializeToString())


def check_served(rng: Random, probe_client: Raw) -> None:
    """Awaits the response to `put_marker`. Repeats a put that fails, as during an election."""

    def has_succeeded() -> bool:
        if probe_client.response()[0] == Code.OK:
            return True
        put_marker(rng, probe_client)
        return False

    wait_until(has_succeeded, "the probe client's put", PUT_SECONDS)


def converse(rng: Random, target: Target, port: int, keys: CurveKeys | None) -> None:
    if keys and rng.random() < 0.2:
        keys = keys.unknown()
    client = Raw(port, handshake=False, timeout=PUT_SECONDS, keys=keys)
    try:
        packets = conversation(rng, client)
    except ConnectionError:  # the node may still be full after a flood
        client.close()
        return
    client.sock.settimeout(SEND_SECONDS)
    received = client.rest + play(rng, target, client.sock, packets)
    for answer in (received, *decrypted(client, received)):
        assert MARKER not in answer, f"an answer holds another client's value: {answer[:300]!r}"


def attack_zmtp(rng: Random, target: Target) -> None:
    kind = rng.choice(("native", "curve"))
    port, keys = target.port(rng, kind), target.curve_keys if kind == "curve" else None
    with Raw(port, timeout=PUT_SECONDS, keys=keys) as probe_client:
        probe_client.hello(target.tokens["al"])
        put_marker(rng, probe_client)
        if rng.randrange(CASES_PER_FLOOD):
            converse(rng, target, port, keys)
        else:
            body, flags = hostile_content(rng)
            flood = SINGLE_PARTS if keys else EMPTY_FRAMES
            other_flood = flood._replace(body=body[:64], flags=flags, frames=rng.choice((1, 100)))
            flood = rng.choice((flood, other_flood))._replace(says_hello=rng.random() < 0.5)
            for _ in flood.run(port, keys, FLOOD_SECONDS):
                target.check_processes()
                check_served(rng, probe_client)
                put_marker(rng, probe_client)
        check_served(rng, probe_client)
