"""A scripted gRPC server that can respond, refuse, stay silent, send GOAWAY or disconnect.

It stands in for a member, a proxy or a broken network when a real server cannot be made to
misbehave at the right moment.
"""

import contextlib
import socket
import threading
from collections.abc import Callable

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, RequestReceived, StreamEnded
from h2.exceptions import ProtocolError

FRAME_BYTES = 16384

Reply = bytes | tuple[int, str] | str | None
"""A message, a (status, text) pair, None for no response, or an action.

The actions are `goaway` (respond, then send GOAWAY), `refuse` (reset the stream), `close` (close
the connection) and `http 502` (send that HTTP status).
"""


class GrpcStub:
    """Listens on loopback and passes each request to `answer(path, token, body)`.

    Each connection has its own thread.
    """

    def __init__(self, answer: Callable[[str, str, bytes], Reply]) -> None:
        self.answer = answer
        self.connections = 0
        self.has_leader = True  # otherwise it refuses the calls that ask for a leader
        self._open: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        """Closes the listener and all connections."""
        for sock in [self._listener, *self._open]:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                self.connections += 1
                self._open.append(connection)
                threading.Thread(target=self._serve, args=[connection], daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        http = H2Connection(H2Configuration(client_side=False, header_encoding="utf-8"))
        http.initiate_connection()
        heads: dict[int, dict[str, str]] = {}
        bodies: dict[int, bytes] = {}
        with contextlib.suppress(OSError, ProtocolError):
            connection.sendall(http.data_to_send())
            while data := connection.recv(65536):
                for event in http.receive_data(data):
                    if isinstance(event, RequestReceived):
                        heads[event.stream_id] = dict(event.headers)  # type: ignore[arg-type]
                        bodies[event.stream_id] = b""
                    elif isinstance(event, DataReceived):
                        bodies[event.stream_id] += event.data
                        http.acknowledge_received_data(
                            event.flow_controlled_length, event.stream_id
                        )
                    elif isinstance(event, StreamEnded):
                        head = heads.pop(event.stream_id)
                        body = bodies.pop(event.stream_id)[5:]
                        reply = (
                            self.answer(head[":path"], head.get("token", ""), body)
                            if self.has_leader or "hasleader" not in head
                            else (14, "etcdserver: no leader")
                        )
                        if reply == "close":
                            connection.shutdown(socket.SHUT_RDWR)
                            return
                        self._reply(http, event.stream_id, reply)
                connection.sendall(http.data_to_send())

    def _reply(self, http: H2Connection, stream: int, reply: Reply) -> None:
        if reply is None:
            return
        if reply == "refuse":
            http.reset_stream(stream, 7)
            return
        if isinstance(reply, str) and reply.startswith("http"):
            http.send_headers(stream, [(":status", reply.split()[1])], end_stream=True)
            return
        if isinstance(reply, tuple):
            status, text = reply
            http.send_headers(
                stream,
                [
                    (":status", "200"),
                    ("content-type", "application/grpc"),
                    ("grpc-status", str(status)),
                    ("grpc-message", text),
                ],
                end_stream=True,
            )
            return
        body = b"" if isinstance(reply, str) else reply
        http.send_headers(stream, [(":status", "200"), ("content-type", "application/grpc")])
        framed = b"\0" + len(body).to_bytes(4, "big") + body
        for at in range(0, len(framed), FRAME_BYTES):
            http.send_data(stream, framed[at : at + FRAME_BYTES])
        http.send_headers(stream, [("grpc-status", "0")], end_stream=True)
        if reply == "goaway":
            http.close_connection(last_stream_id=stream)
