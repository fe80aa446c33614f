"""A CURVE server that completes the handshake, but doesn't prove that it has the key.

A real impostor depends on the contents of the client's memory, so it succeeds only sometimes. The
server here has the key instead, and withholds the proof. A binding can't tell the two apart.
"""

from collections.abc import Callable

import zmq
import zmq.asyncio

from kvnode.base.codes import Code
from kvnode.base.wire.protocol import VERSION, Limit, Opcode
from kvnode.conformance import frames
from kvnode.conformance.adapter import to_json
from kvnode.conformance.frames import Frame
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.transcript import Transcript
from kvnode.conformance.trial import Trial
from kvnode.proto.kvnodepb_pb2 import HelloOk
from kvnode.server.dev import HOST

ROUTING_ID_BYTES_MIN = 16
FalseAnswer = Callable[[bytes], Frame | None]
"""Takes a connection's routing id, and returns what to send instead of the proof."""


async def wrong_proof(trial: Trial) -> None:
    """The last byte of the proof is wrong."""

    def answer(routing_id: bytes) -> Frame:
        return Frame(Opcode.PROOF, body=routing_id[:-1] + bytes([routing_id[-1] ^ 1]))

    await _rejects(trial, answer)


async def empty_proof(trial: Trial) -> None:
    """The proof is empty."""
    await _rejects(trial, lambda _: Frame(Opcode.PROOF))


async def hello_ok(trial: Trial) -> None:
    """HELLO_OK arrives instead of the proof."""
    limits = HelloOk(
        version=VERSION, credit_bytes=Limit.CREDIT_BYTES, heartbeat_ms=Limit.HEARTBEAT_MS
    )
    await _rejects(trial, lambda _: Frame(Opcode.HELLO_OK, body=limits.SerializeToString()))


async def error(trial: Trial) -> None:
    """An ERROR that is not retryable arrives instead of the proof."""
    body = Code.AUTH_FAILED.to_bytes(4, "little") + b"sent by an impostor"
    await _rejects(trial, lambda _: Frame(Opcode.ERROR, body=body))


async def silence(trial: Trial) -> None:
    """The proof never arrives."""
    await _rejects(trial, lambda _: None)


async def _rejects(trial: Trial, false_answer: FalseAnswer) -> None:
    """Requires that the binding leaves its first connection, and sends HELLO on a later one."""
    await trial.connect(Rule.PROOF)
    trial.adapter.need("curve")
    public_key, secret_key = (key.decode() for key in zmq.curve_keypair())
    server = _CurveServer(trial.transcript, false_answer)
    trial.transcript.start(server.serve())
    command = trial.adapter.send(
        "curve",
        endpoints=[await trial.wait(lambda: server.endpoint, "the CURVE server's address")],
        server_key=server.public_key.decode(),
        public_key=public_key,
        secret_key=secret_key,
        key=trial.new_key(),
    )
    replies = trial.adapter.replies[command]
    expected = "a new connection, with HELLO after the correct proof"
    await trial.wait(lambda: server.has_hello or bool(replies), expected)
    if replies:  # The server answers no request, so the call must still be waiting.
        raise Violation(Rule.PROOF, expected, f"the reply {to_json(replies[0])}")


class _CurveServer:
    """Gives the first connection a false answer, and all later ones the proof."""

    def __init__(self, transcript: Transcript, false_answer: FalseAnswer) -> None:
        self.public_key, self._secret_key = zmq.curve_keypair()
        self.endpoint = ""
        self.has_hello = False
        self._transcript = transcript
        self._false_answer = false_answer
        self._routing_ids: list[bytes] = []  # of the connections that have asked for the proof

    async def serve(self) -> None:
        """Runs until it is cancelled. Errors: Violation."""
        with zmq.asyncio.Context() as context, context.socket(zmq.ROUTER) as router:
            router.linger = 0
            router.curve_server = True
            router.curve_secretkey = self._secret_key
            router.router_handover = True  # otherwise libzmq would hide a reused routing id
            self.endpoint = f"tcp://{HOST}:{router.bind_to_random_port(f'tcp://{HOST}')}"
            self._transcript.add("listening", f"with CURVE on {self.endpoint}")
            while True:
                routing_id, data, *_ = await router.recv_multipart()
                frame = frames.decode(data)
                self._transcript.add("sent", frame.summary())
                if answer := self._answer(routing_id, frame):
                    self._transcript.add("got", answer.summary())
                    await router.send_multipart([routing_id, answer.encode()])

    def _answer(self, routing_id: bytes, frame: Frame) -> Frame | None:
        if frame.opcode != Opcode.PROOF:
            got_proof = routing_id in self._routing_ids[1:]
            if not got_proof:
                raise Violation(Rule.PROOF_FIRST, f"only {Frame(Opcode.PROOF)}", frame)
            self.has_hello |= frame.opcode == Opcode.HELLO
            return None
        # If the client sets no routing id, libzmq makes up one of five bytes.
        is_text = len(routing_id) >= ROUTING_ID_BYTES_MIN and b"\0" not in routing_id
        if not is_text or routing_id in self._routing_ids:
            expected = f"a new routing id of at least {ROUTING_ID_BYTES_MIN} characters"
            raise Violation(Rule.RANDOM_ID, expected, repr(routing_id))
        self._routing_ids.append(routing_id)
        if len(self._routing_ids) == 1:
            return self._false_answer(routing_id)
        return Frame(Opcode.PROOF, body=routing_id)
