"""A client's side of CURVE, ZeroMQ's encryption: the keys, and the check of the server's identity.

With libzmq 4.3.5, a server without any key can complete the handshake. But only the holder of the
server's secret key can read the routing id that the client announces in it. So each socket gets a
random routing id, and the client's first message asks the server to return it. The answer is the
*proof*. See "The server's proof" in docs/reference/protocol.md.

Callers must send nothing else until `check_proof` has accepted the server's first message. They
must not let libzmq reconnect, because a proof holds only for one TCP connection.
"""

import os

import zmq

from kvnode.base.errors import DecodeError
from kvnode.base.text.phrases import NO_PROOF
from kvnode.base.wire.protocol import Limit, Opcode
from kvnode.net import native

PROOF_REQUEST = native.encode_message(Opcode.PROOF)
RANDOM_BYTES = 16
FRAME_BYTES_MAX = 4 * Limit.PIECE_BYTES
"""A gateway sends long messages in pieces. An impostor's frame could be large enough to exhaust
memory, even during the handshake."""


def use_curve(socket: zmq.Socket[bytes], curve_keys: tuple[str, str]) -> None:
    """Prepares a new socket for one connection, with the keys from `Credentials.curve_keys`."""
    secret, server = (key.encode() for key in curve_keys)
    socket.setsockopt(zmq.CURVE_SECRETKEY, secret)
    socket.setsockopt(zmq.CURVE_PUBLICKEY, zmq.curve_public(secret))
    socket.setsockopt(zmq.CURVE_SERVERKEY, server)
    # The id is text, because libzmq gives it to the gateway as a C string.
    socket.setsockopt(zmq.ROUTING_ID, os.urandom(RANDOM_BYTES).hex().encode())
    socket.setsockopt(zmq.MAXMSGSIZE, FRAME_BYTES_MAX)


def check_proof(socket: zmq.Socket[bytes], message: bytes) -> None:
    """Checks the server's first message.

    Errors: DecodeError unless it is the proof. The error never quotes the server.
    """
    has_id = message[native.HEADER_BYTES :] == socket.getsockopt(zmq.ROUTING_ID)
    if not has_id or native.decode_header(message).opcode != Opcode.PROOF:
        raise DecodeError(f"{NO_PROOF}, so it may be an impostor")
