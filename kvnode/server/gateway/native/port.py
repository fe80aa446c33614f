"""The native port of a gateway: the ROUTER socket of --listen-zmq-urls and its connections.

This module decides when the socket is read. `native_sockets` carries each TCP connection to the
ROUTER, `native_requests` parses the messages, and `native_connections` sends the responses. `admin`
handles the handshake. `ports/listener` accepts the connections.

Invariants:
  1. Only the gateway connects to the ROUTER. It listens in the node's private folder.
  2. No message is handled while the gateway is overloaded, which here means that too many requests
     have no result yet (`OpenProposals.is_full`). Clients that go on sending reach their receive
     limit, and are then no longer read.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from time import monotonic_ns

import zmq

from kvnode._core.shared import metrics
from kvnode._core.shared.work import QUEUE_SHARE, work_done
from kvnode.base.failpoint import armed, hit
from kvnode.base.system.clock import monotonic_us
from kvnode.net.zeromq.router import binding, remove_receive_limit
from kvnode.net.zeromq.zmq_library import functions
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.member.paths import RequestPaths
from kvnode.server.gateway.native.admin import NativeAdmin
from kvnode.server.gateway.native.connector import RouterConnector
from kvnode.server.gateway.native.curve_auth import CurveAuthenticator
from kvnode.server.gateway.native.native_connections import NativeConnections
from kvnode.server.gateway.native.native_requests import NativeRequests
from kvnode.server.gateway.native.native_sockets import NativeSockets
from kvnode.server.gateway.native.native_streams import NativeStreams

SWEEP_SECONDS = 1.0
REASSURE_SECONDS = 0.1  # a binding's ZMTP heartbeats may have a timeout of well below a second
REASSURE_BATCH = 500  # each batch of connections adds REASSURE_SECONDS to the pause
DRAINS_MAX = 8
LEAVE_SECONDS = 0.1


class NativePort:
    def __init__(
        self,
        path: str,
        turns: TurnScheduler,
        paths: RequestPaths,
        *,
        pump: Callable[[], None],
        restart: Callable[[str], None],
        max_request_bytes: int,
        curve: CurveAuthenticator | None,
        leader: Callable[[], int],
        create_admin: Callable[[NativeConnections], NativeAdmin],
    ) -> None:
        """The ROUTER listens at `path`. `pump` runs a turn without reading that socket.
        Native streams are local calls of HTTP/2. Without `curve`, any client may connect."""
        self.turns = turns
        self.loop = turns.loop
        self.pump = pump
        self.proposals = paths.proposals
        self.serving = False
        self.curve = curve
        self.socket = self._bind(Path(path))
        self.accounts = paths.accounts
        self.sockets = NativeSockets(
            self.accounts,
            self.loop,
            curve is not None,
            turns.soon,
            paths.deadlines.wait_seconds_max,
        )
        self.connector = RouterConnector(self.sockets, path, on_unreachable=restart)
        self.is_reassuring = False
        self.conns = NativeConnections(functions(), self.socket.underlying, self.sockets)
        paths.writers.add(self.conns)
        streams = NativeStreams(paths.http2, self.conns)
        paths.writers.add(streams)
        self.messages = NativeRequests(
            self.conns,
            streams,
            paths.dispatcher,
            max_request_bytes=max_request_bytes,
            leader=leader,
            is_moving=paths.proposals.is_moving,
        )
        self.admin = create_admin(self.conns)
        paths.deadlines.attach(has_delayed_input=self.sockets.has_delayed_input)
        turns.when_serving(self.serve)
        turns.when_draining(self.leave)
        turns.drain_while(lambda: self.serving or self.sockets.has_output)

    def _bind(self, path: Path) -> zmq.Socket[bytes]:
        sock: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.ROUTER)
        sock.setsockopt(zmq.LINGER, 0)
        sock.setsockopt(zmq.SNDHWM, 256)  # the pieces of a response leave room for other messages
        remove_receive_limit(sock)  # `native_sockets` limits the input instead
        if self.curve is not None:
            self.curve.protect(sock, self.loop)
        with binding(sock):
            sock.bind(f"ipc://{path}")  # libzmq replaces the file of an earlier gateway
        path.chmod(0o600)
        return sock

    def serve(self) -> None:
        """Start reading requests."""
        self.serving = True
        self.loop.add_reader(self.socket.FD, self.on_socket)
        self.turns.every(SWEEP_SECONDS, self.sweep)
        self.on_socket()

    def on_socket(self) -> None:
        self.read_socket(pumped=False)

    def read_socket(self, pumped: bool) -> None:
        """Empty the socket, and handle a share of the messages. `pumped`: a turn has just ended."""
        self.drain(pumped)
        # The last of those messages may have filled the gateway.
        if not self.is_reassuring and self.has_unread_clients():
            self.reassure_later()

    def drain(self, pumped: bool) -> None:
        """Read the socket again after every send, until it stays empty.

        The descriptor is edge-triggered, and a send consumes the edge of input that has arrived in
        the meantime.
        """
        until = work_done() + QUEUE_SHARE
        for _ in range(DRAINS_MAX):
            is_overloaded = self.proposals.is_full()
            count = self.messages.drain(monotonic_ns() // 1000, self.serving and not is_overloaded)
            if armed:
                hit("drain")
            if count == 0 and pumped:
                return
            self.pump()
            pumped = True
            self.accounts.maybe_measure()
            if not self.messages.wants_turn:
                return
            if work_done() >= until:
                break
        self.turns.soon()  # a flood must not keep the loop from its other work

    def has_unread_clients(self) -> bool:
        return self.proposals.is_full() or bool(self.sockets.waiting)

    def reassure_later(self) -> None:
        self.is_reassuring = True
        batches = 1 + self.sockets.count // REASSURE_BATCH
        self.loop.call_later(batches * REASSURE_SECONDS, self.reassure)

    def reassure(self) -> None:
        """Show the clients that wait that the gateway is alive, for as long as there are any."""
        self.is_reassuring = False
        if self.has_unread_clients():
            self.messages.reassure_writers()
            self.sockets.retry_waiting()
            self.turns.soon()  # it reads the socket after these sends, and sets the timer again

    def sweep(self) -> None:
        """Close the connections that have missed a deadline."""
        self.sockets.sweep()
        if self.conns.expire(monotonic_us()):
            self.turns.soon()
        metrics.NATIVE_CONNECTIONS.set(self.conns.connections)

    def leave(self) -> None:
        """Announce the shutdown. Requests that are already in transit are still served."""
        self.conns.leave()
        self.loop.call_later(LEAVE_SECONDS if self.conns.connections else 0, self.stop_reading)

    def stop_reading(self) -> None:
        self.serving = False

    def stop(self) -> None:
        """Detach from the loop."""
        self.loop.remove_reader(self.socket.FD)
        if self.curve is not None:
            self.curve.stop(self.loop)

    def close(self) -> None:
        self.socket.close()
        zmq.Context.instance().destroy(0)
