"""A node that stops tells each gRPC client which of its calls have never run."""

import socket
from pathlib import Path

from hyperframe.frame import Frame, GoAwayFrame, SettingsFrame

from tests.support.servers.node import Node

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEADER_BYTES = 9
ANY_STREAM = 2**31 - 1


def test_a_client_that_has_not_answered_the_first_goaway_gets_the_final_one(tmp_path: Path) -> None:
    """Otherwise etcd's Go client fails a write that was in transit, instead of retrying it."""
    with (
        Node(tmp_path) as node,
        socket.create_connection(("127.0.0.1", node.port), timeout=60) as connection,
        connection.makefile("rb") as received,
    ):
        connection.sendall(PREFACE + SettingsFrame().serialize())
        received.peek(1)  # the node has accepted the connection
        node.stop()
        last_streams = []
        while header := received.read(HEADER_BYTES):
            frame, length = Frame.parse_frame_header(memoryview(header))
            frame.parse_body(memoryview(received.read(length)))
            if isinstance(frame, GoAwayFrame):
                last_streams.append(frame.last_stream_id)
    assert last_streams == [ANY_STREAM, 0]
