"""Charges the native requests that may wait for minutes to their connections.

Such a request holds memory while it waits, and a client could send any number of them. So its bytes
are charged to the connection's account, and a connection with too many is closed. On the etcd port,
a call's stream does the same.
"""

from collections.abc import Callable, Hashable

from kvnode._core.shared.refusals import NO_MEMORY, report_ended_client
from kvnode.base.codes import Code, Kind
from kvnode.server.gateway.native.native_connections import NativeConnections

WAITING_KINDS = {
    Kind.AUTHENTICATE,
    Kind.USER_ADD,
    Kind.USER_CHANGE_PASSWORD,
    Kind.HASH,
    Kind.HASH_KV,
}
"""These wait for bcrypt, or for the hashes before them."""
WAITING_BYTES = 6144  # the Python objects of one request, besides its message

ConnectionKey = tuple[int, int]
"""A connection's number and reuse count."""


class WaitingRequests:
    def __init__(self, conns: NativeConnections) -> None:
        self.conns = conns
        self.open: dict[ConnectionKey, dict[Hashable, tuple[int, Callable[[], None]]]] = {}
        """What each request is charged, and how to cancel it."""

    def add(
        self, client: ConnectionKey, request: Hashable, body_bytes: int, cancel: Callable[[], None]
    ) -> None:
        """Charge a request until `remove`. If its connection closes first, call `cancel`."""
        if not self.conns.is_open(*client):
            cancel()
            return
        size = WAITING_BYTES + 2 * body_bytes
        self.open.setdefault(client, {})[request] = size, cancel
        if not self.conns.add_charge(*client, size):
            number, _ = client
            report_ended_client(NO_MEMORY, self.conns.remote(number))
            self.conns.reject(*client, Code.TOO_MANY_REQUESTS, b"too many requests at once")

    def remove(self, client: ConnectionKey, request: Hashable) -> None:
        """Refund a request that was answered, if it is charged."""
        requests = self.open.get(client, {})
        if request in requests:
            size, _ = requests.pop(request)
            self.conns.add_charge(*client, -size)
            if not requests:
                del self.open[client]

    def on_closed(self, client: ConnectionKey) -> None:
        for _, cancel in self.open.pop(client, {}).values():
            cancel()
