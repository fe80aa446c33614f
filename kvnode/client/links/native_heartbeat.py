"""Distinguishes a lost gateway and a late response from a slow network.

Only the caller's deadline ends a transfer that is making progress. A gateway is lost if nothing
arrives from it, and a response is late if PONGs overtake it. See "Heartbeats" in
docs/reference/protocol.md.

A slow network delays PONGs as much as responses, because they share a connection. If PONGs return
promptly and a response does not, the member is the cause: it may be cut off from its leader. The
request is then resent on a new connection. Its time limit doubles each time, so a request that is
slow on every member still completes.
"""

from kvnode.base.wire.protocol import Limit, Opcode
from kvnode.client.concurrency.futures import NEVER
from kvnode.client.links.link import SILENT_HEARTBEATS, ConnectionLost
from kvnode.client.links.native_connection import NativeConnection
from kvnode.client.links.native_requests import NativeRequest, OpenRequests
from kvnode.net import native

LATE_PONGS = 2
"""A request is resent on a new connection after this many PONGs have overtaken its response."""
BYTES_PER_PONG = 2 << 20
"""A large request replicates slowly, so it may wait one extra PONG per this many bytes."""


class Heartbeat:
    """Sends PINGs, and counts their PONGs against the oldest request that may be resent."""

    def __init__(self, requests: OpenRequests) -> None:
        self.interval_seconds = Limit.HEARTBEAT_MS / 1000
        self.due_at = NEVER
        self._requests = requests
        self._pings = 0
        self._oldest: NativeRequest | None = None  # at the last PING

    def on_hello_ok(self, hello: native.HelloOk) -> None:
        if hello.heartbeat_ms:
            self.interval_seconds = hello.heartbeat_ms / 1000

    def on_disconnected(self) -> None:
        self.due_at = NEVER
        self._oldest = None

    def schedule(self, now: float) -> None:
        self.due_at = now + self.interval_seconds

    def unschedule(self) -> None:
        self.due_at = NEVER

    def ping(self, connection: NativeConnection, silence_limit: int) -> None:
        """Sends a PING. Errors: ConnectionLost if the gateway has been silent for too long.

        silence_limit: the number of heartbeats to wait if no request may be resent.
        """
        sent = self._requests.sent.values()
        oldest = next(
            (request for request in sent if request.repeats and not request.is_long), None
        )
        self._oldest = oldest
        if oldest is not None:
            silence_limit = SILENT_HEARTBEATS * oldest.patience
        connection.on_heartbeat()
        if connection.silent_heartbeats >= silence_limit:
            if oldest is not None:
                oldest.patience *= 2
            raise ConnectionLost(f"{connection.endpoint}: no response to PING")
        self._pings += 1
        connection.send(native.encode_message(Opcode.PING, b"%d" % self._pings))

    def count_pong(self, body: bytes) -> NativeRequest | None:
        """Counts a PONG against the oldest request. Returns that request if it is now late."""
        request = self._oldest
        if request is None or not self._requests.is_unanswered(request):
            return None
        if body != b"%d" % self._pings:  # a slow network has delayed the PONG too
            return None
        request.pongs += 1
        if request.pongs < (LATE_PONGS + request.cost // BYTES_PER_PONG) * request.patience:
            return None
        request.patience *= 2
        return request
