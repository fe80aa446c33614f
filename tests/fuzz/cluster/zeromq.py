"""Conversations on the two ZeroMQ ports: with a native client, and with another member.

On the peer port the attacker is a learner. It may send anything except a well-formed claim to a new
term or to leadership: Raft must believe those, which is why members are trusted.
"""

import struct
from contextlib import suppress
from random import Random

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.codec.envelope import build_batch
from kvnode.base.codes import REQUESTS, USER_NODE, Kind
from kvnode.base.errors import DecodeError
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.net import frames, native
from kvnode.net.members import Member, MemberOp, encode_members
from kvnode.net.peers import peer_frames
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.net.peers.peer_header import PeerHeader
from kvnode.raft import types as raft
from kvnode.raft.codec import decode_message, encode_message
from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.fuzz.cluster.conversation import (
    FILLER,
    connect,
    mutate,
    play,
    sometimes_exhaust,
    sometimes_mutate,
)
from tests.fuzz.cluster.requests import hostile_request
from tests.fuzz.cluster.target import Target
from tests.support.clients.peer_frames import FIRST_START
from tests.support.clients.zmtp import COMMAND, GREETING, MORE, READY, Raw, frame, properties
from tests.support.faults.hostile import MALFORMED_URLS, NUMBERS, PEER_URLS, TEXTS

FIRST_ROUTING_ID = 0x6B8B4567  # libzmq counts up from the first result of rand()
FROM_LEADER = (raft.APPEND, raft.HEARTBEAT, raft.SNAPSHOT, raft.TIMEOUT_NOW)
COMMANDS = (b"\x04PING\0\1a", b"\x04PONG", b"\x09SUBSCRIBE", b"\x06CANCEL", b"\x05ERROR\1a", b"")


def handshake(routing_id: bytes = b"") -> list[bytes]:
    return [GREETING, frame(READY + properties(routing_id), COMMAND)]


def hostile_routing_id(rng: Random) -> bytes:
    """Returns an odd id, or one that libzmq has given to a connection or will soon give."""
    guess = b"\0" + (FIRST_ROUTING_ID + rng.randrange(2 << rng.randrange(12))).to_bytes(4, "big")
    return rng.choice((guess, guess, guess, b"\0", b"same", b"a" * 255, b"a" * 300))


def opening(rng: Random) -> list[bytes]:
    match rng.randrange(20):
        case 0 | 1 | 2 | 3:
            return handshake(hostile_routing_id(rng))
        case 4:  # ZMTP 2.0, where the id is the first frame
            return [GREETING[:10] + b"\1\5", frame(hostile_routing_id(rng))]
        case 5:
            return [*handshake(), frame(sometimes_mutate(rng, rng.choice(COMMANDS)), COMMAND)]
    return handshake()


def request_of(rng: Random) -> tuple[int, bytes]:
    """Returns a kind and a body. A kind without an RPC gets a list of puts or transactions."""
    kind = rng.choice([*Kind, 0, 255])
    path = REQUESTS[kind].rpc if kind in REQUESTS and REQUESTS[kind].rpc in RPCS else ""
    body = hostile_request(rng, path or REQUESTS[rng.choice((Kind.PUT, Kind.TXN))].rpc)
    data = body.SerializeToString()
    return kind, sometimes_mutate(rng, data if path else encode_fields([(1, data)] * 2))


def native_message(rng: Random) -> bytes:
    number, size = rng.randrange(3), rng.choice(NUMBERS) % 2**32
    kind, body = request_of(rng)
    match rng.randrange(8):
        case 0 | 1:
            kind = rng.choice([kind for kind, row in REQUESTS.items() if row.streams])
            body = hostile_request(rng, REQUESTS[kind].rpc).SerializeToString()
            return native.encode_stream(number, kind, size, body)
        case 2:
            return rng.choice((native.encode_taken(number, size), native.encode_cancel(number)))
        case 3:
            return native.encode_message(rng.choice(list(native.Opcode)), body)
    return native.encode_requests(0, 0, [(number, kind, 0, body)] * rng.randint(1, 3))


def attack_native(rng: Random, target: Target) -> None:
    login = rng.choice(
        (
            {},
            {"token": target.tokens["al"]},
            {"token": target.tokens["al"]},
            {"user": "al", "password": "pw"},
            {"token": rng.choice(TEXTS)},
            {"user": rng.choice(TEXTS), "password": rng.choice(TEXTS)},
        )
    )
    hello = native.encode_hello(
        native.Hello(
            1,
            1,
            rng.choice(TEXTS),
            session=rng.randrange(2),
            want_session=rng.random() < 0.2,
            **login,
        )
    )
    messages = [frame(sometimes_mutate(rng, native_message(rng))) for _ in range(rng.randint(1, 6))]
    port = target.port(rng, "native")
    if rng.randrange(2):
        play(rng, target, connect(port), mutate(rng, [*opening(rng), frame(hello), *messages]))
    else:  # wait for HELLO_OK, because earlier requests are refused unread
        client = Raw(port, timeout=30)
        client.message(hello)
        with suppress(OSError):
            client.read_frame()
        play(rng, target, client.sock, mutate(rng, messages))
    sometimes_exhaust(rng, target, port, lambda: [*handshake(), frame(FILLER)[:-1]])


def raft_message(rng: Random, target: Target, to: int) -> bytes:
    term, last = target.status.raftTerm, target.status.raftIndex
    kind = rng.choice([*sorted(raft.MESSAGE_TYPES), *[raft.PROPOSE] * 8])
    index, log_term, commit, hint, context, commit_term = rng.choices(
        (*NUMBERS, *[term, last, last + 1] * 4), k=6
    )
    group = {"requests": [request_of(rng)], "user": rng.choice((USER_NODE, index % 2**32))}
    batch = sometimes_mutate(rng, build_batch([group], rng.choice((1, 2, 2, 3, 255))))
    entries = (raft.Entry(last + 1, term, rng.randrange(2), batch),) * rng.randrange(3)
    data = sometimes_mutate(
        rng,
        encode_message(
            raft.Message(
                kind,
                to,
                target.learner,
                rng.choice((0, term - 1, term, term)),
                index,
                log_term,
                commit,
                entries,
                rng.random() < 0.3,
                hint,
                context,
                commit_term,
            )
        ),
    )
    with suppress(DecodeError):
        sent = decode_message(data)
        if sent.term > term or (sent.term == term and sent.type in FROM_LEADER):
            return data[:-1]
    return data


def peer_payload(rng: Random, target: Target, kind: int) -> bytes:
    a, b, c, d = numbers = rng.choices(NUMBERS, k=4)
    data = struct.pack("<4Q", *numbers)[: 8 * rng.randint(0, 4)]
    match kind:
        case PeerFrame.MEMBER_REQUEST:
            op = rng.choice(list(MemberOp))
            member = target.learner if op in (MemberOp.UPDATE, MemberOp.PUBLISH) else b
            urls = (rng.choice(PEER_URLS + MALFORMED_URLS),)
            row = Member(member, rng.choice(TEXTS), urls, urls, True, urls, format=c)
            return frames.ChangeMember(a, op, member, encode_members([row])).encode()
        case PeerFrame.LEASE_REQUEST | PeerFrame.LEASE_RESPONSE:
            inner = rng.randint(frames.Frame.LEASES, frames.Frame.LEADER)
            return peer_frames.Forwarded(a, inner, data).encode()
        case PeerFrame.CHUNK:
            return peer_frames.Chunk(
                a, b, c, rng.choice((d, len(data))), 0, 1, crc32c(data), data
            ).encode()
        case PeerFrame.CHUNK_ACK:
            return peer_frames.ChunkAck(a, b, c, d, a, 1, rng.randrange(4)).encode()
        case PeerFrame.LOAD_QUERY:
            asked = rng.choice((Kind.LOAD_REPORT, Kind.LOAD_LIMIT))
            request = hostile_request(rng, asked.request.rpc).SerializeToString()
            member = rng.choice(target.ids)
            return frames.LoadQuery(a, target.learner, b % 256, member, asked, request).encode()
        case PeerFrame.CHANGE_NOTICE | PeerFrame.CHANGE_PREPARED:
            return frames.ChangeNotice(a, rng.choice((*MemberOp, b))).encode()
        case PeerFrame.LOAD_ANSWER:
            return frames.LoadAnswer(a, b, 0, target.learner, c % 256, d % 256, data).encode()
        case PeerFrame.REPORT:
            return peer_frames.HashReport(
                rng.random() < 0.2, a, {target.status.raftIndex: b, c: d}
            ).encode()
    return data


def peer_frame(target: Target, kind: int, payload: bytes) -> bytes:
    header = PeerHeader(kind, target.status.header.cluster_id, target.learner, 0, FIRST_START)
    return frame(header.encode(), MORE) + frame(payload)


def peer_conversation(rng: Random, target: Target) -> list[bytes]:
    return mutate(
        rng,
        opening(rng)
        + [
            peer_frame(target, kind, sometimes_mutate(rng, peer_payload(rng, target, kind)))
            for kind in rng.choices(list(PeerFrame), k=rng.randint(1, 8))
        ],
    )


def attack_peer(rng: Random, target: Target) -> None:
    at = rng.randrange(len(target.ids))
    if rng.randrange(2):
        packets = peer_conversation(rng, target)
    else:  # `raft_message` mutates, and then checks what the message claims
        packets = handshake() + [
            peer_frame(target, PeerFrame.MESSAGE, raft_message(rng, target, target.ids[at]))
            for _ in range(rng.randint(1, 8))
        ]
    play(rng, target, connect(target.ports[at]["peer"]), packets)
