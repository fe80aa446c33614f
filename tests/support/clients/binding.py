"""A minimal client of the native protocol, written from docs/reference/protocol.md alone.

It sends plain ZeroMQ frames, as the first draft of a new language binding would.
"""

import struct
from collections import defaultdict, deque
from collections.abc import Mapping
from typing import Any, NamedTuple

import zmq

from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb

MESSAGE = struct.Struct("<4sBBHIIQQ")
REQUEST = struct.Struct("<IIBBHIQ")
RESPONSE = struct.Struct("<IIBBHI")
HELLO, HELLO_OK, REQUESTS, RESPONSES, PING, PONG, GOODBYE, ERROR = range(1, 9)
UNKNOWN, CANCEL, TAKEN, LEAVING, PIECE, RECEIVING = range(10, 16)
PUT, RANGE, TXN, PUT_BATCH, SESSION_CLOSE = 1, 2, 4, 6, 17
LEASE_KEEP_ALIVE, MEMBER_ADD, WATCH, RANGE_STREAM = 34, 37, 61, 62
MALFORMED, OUTCOME_UNKNOWN = 20, 24
MORE, PART = 2, 4
TIMEOUT_MS = 20_000


class Response(NamedTuple):
    """One item of RESPONSES."""

    code: int
    state: int
    body: bytes


class Binding:
    """A DEALER socket that sends exactly the messages that a test specifies."""

    def __init__(
        self,
        endpoint: str,
        messages_max: int = 1000,
        options: Mapping[int, int | bytes] | None = None,
    ) -> None:
        """Up to `messages_max` unread messages are queued here. The rest wait at the gateway.

        `options` are further options of the socket.
        """
        self.socket: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.DEALER)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.setsockopt(zmq.RCVTIMEO, TIMEOUT_MS)
        self.socket.setsockopt(zmq.RCVHWM, messages_max)
        self.socket.setsockopt(zmq.RECONNECT_IVL, -1)
        for option, value in (options or {}).items():
            self.socket.setsockopt(option, value)
        self.monitor = self.socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        self.socket.connect(endpoint)
        self.session = 0
        self.pieces = bytearray()
        self.answers: dict[int, deque[Response]] = defaultdict(deque)

    def close(self) -> None:
        """Closes the socket without sending GOODBYE."""
        self.socket.disable_monitor()
        self.monitor.close(0)
        self.socket.close()

    def wait_disconnected(self) -> None:
        """Returns when the other side has closed the connection."""
        assert self.monitor.poll(TIMEOUT_MS)

    def send(self, opcode: int, body: bytes = b"", count: int = 0, lowest: int = 0) -> None:
        """Sends one message."""
        session = self.session if opcode in (REQUESTS, GOODBYE) else 0
        self.socket.send(MESSAGE.pack(b"KVN1", opcode, 0, 0, count, 0, session, lowest) + body)

    def receive(self) -> tuple[int, int, bytes]:
        """Returns the opcode, count and body of the next message."""
        message = self.socket.recv()
        while message[4] == PIECE:
            self.pieces += message[MESSAGE.size :]
            if len(self.pieces) < MESSAGE.unpack_from(message)[4]:
                message = self.socket.recv()
            else:
                message, self.pieces = bytes(self.pieces), bytearray()
        magic, opcode, _, _, count, _, _, _ = MESSAGE.unpack_from(message)
        assert magic == b"KVN1"
        return opcode, count, message[MESSAGE.size :]

    def next_reply(self) -> tuple[int, int, bytes]:
        """Like `receive`, but skips RECEIVING, which a busy gateway may send at any time."""
        while (message := self.receive())[0] == RECEIVING:
            pass
        return message

    def hello(self, session: int = 0, want: bool = False, **who: str) -> kvnodepb.HelloOk:
        """Sends HELLO and adopts the session in the response."""
        said = kvnodepb.Hello(
            version_min=1, version_max=1, session=session, want_session=want, **who
        )
        self.send(HELLO, said.SerializeToString())
        opcode, _, body = self.receive()
        assert opcode == HELLO_OK, body
        answer = kvnodepb.HelloOk.FromString(body)
        self.session = answer.session
        return answer

    def request(self, *items: tuple[int, int, int, bytes], lowest: int = 1) -> None:
        """Sends (id, kind, sequence, body) items in one message."""
        packed = [REQUEST.pack(number, len(body), kind, 0, 0, 0, sequence) + body
                  for number, kind, sequence, body in items]  # fmt: skip
        self.send(REQUESTS, b"".join(packed), len(packed), lowest)

    def error(self) -> tuple[int, bytes]:
        """Returns the code and text of the next message, which must be an ERROR."""
        opcode, _, body = self.next_reply()
        assert opcode == ERROR, (opcode, body)
        return int.from_bytes(body[:4], "little"), body[4:]

    def answer(self, number: int) -> Response:
        """Waits for the next response to the request with this id."""
        while not self.answers[number]:
            opcode, count, body = self.next_reply()
            assert opcode == RESPONSES, (opcode, body)
            for _ in range(count):
                found, size, code, state, _, _ = RESPONSE.unpack_from(body)
                self.answers[found].append(
                    Response(code, state, body[RESPONSE.size : RESPONSE.size + size])
                )
                body = body[RESPONSE.size + size :]
            assert not body
        return self.answers[number].popleft()

    def stream(self, number: int, kind: int, body: bytes, window: int = 0) -> None:
        """Opens a stream, or sends another request on a watch stream."""
        item = REQUEST.pack(number, len(body), kind, 0, 0, window, 0)
        self.send(REQUESTS, item + body, 1)

    def message(self, number: int) -> Response:
        """Reassembles the next message of a stream. The final response has state 0."""
        parts = [self.answer(number)]
        while parts[-1].state & PART:
            parts.append(self.answer(number))
        return Response(parts[-1].code, parts[-1].state, b"".join(part.body for part in parts))

    def ask(self, kind: int, body: bytes, sequence: int = 0, lowest: int = 1) -> Response:
        """Sends one request and returns its response."""
        self.request((1, kind, sequence, body), lowest=lowest)
        return self.answer(1)


def watch(key: bytes, end: bytes = b"", **fields: Any) -> bytes:
    """Encodes a WatchRequest that creates a watch."""
    create = rpcpb.WatchCreateRequest(key=key, range_end=end, **fields)
    return rpcpb.WatchRequest(create_request=create).SerializeToString()


def put(key: bytes, value: bytes) -> bytes:
    """Encodes a PutRequest."""
    return rpcpb.PutRequest(key=key, value=value).SerializeToString()


def get(key: bytes, end: bytes = b"") -> bytes:
    """Encodes a RangeRequest."""
    return rpcpb.RangeRequest(key=key, range_end=end).SerializeToString()


def values(answer: Response) -> list[bytes]:
    """Returns the values in a RANGE response."""
    assert answer.code == 0, answer
    return [kv.value for kv in rpcpb.RangeResponse.FromString(answer.body).kvs]
