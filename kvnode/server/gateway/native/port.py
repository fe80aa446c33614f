"""The native port of a gateway: the ROUTER socket of --listen-zmq-urls and its connections.

This module decides when the socket is read. In `_core/gateway`, `native_requests` parses the
messages, `native_connections` sends the responses, and `accepted_sockets` limits what libzmq
buffers. `admin` handles the handshake.

The gateway is *overloaded* while too many requests have no result yet.
Requests then stay unread, and their clients stop at their credit. The gateway's *session* lets it
resend writes safely. It can't open in a *quarantine*, while a corrupt database is being replaced.

Invariants:
  1. No client is read before the gateway's session is open, except to be refused in quarantine.
  2. No client is read while the gateway is overloaded, except to free memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import zmq
from zmq.utils.monitor import parse_monitor_message

from kvnode._core.gateway.accepted_sockets import AcceptedSockets
from kvnode._core.gateway.native_connections import NativeConnections
from kvnode._core.gateway.native_requests import NativeRequests
from kvnode._core.gateway.native_streams import NativeStreams
from kvnode._core.net.zmq_io import SocketIO
from kvnode._core.shared import metrics
from kvnode._core.shared.work import QUEUE_SHARE, work_done
from kvnode.base.failpoint import armed, hit
from kvnode.base.limits import ENTRY_BYTES_MAX, PROPOSAL_BYTES_SOFT
from kvnode.base.system.clock import monotonic_us
from kvnode.net.router import binding, remove_receive_limit
from kvnode.net.zmq_library import functions
from kvnode.server.gateway.native.admin import NativeAdmin
from kvnode.server.gateway.native.curve_auth import CurveAuthenticator
from kvnode.server.gateway.requests.paths import RequestPaths
from kvnode.server.gateway.turns import Hook, TurnScheduler

SWEEP_SECONDS = 1.0
SILENT_SECONDS = 0.001  # a handshake costs libzmq up to 30 times its size, so look often
SILENT_BATCH = 200  # each batch of silent connections adds SILENT_SECONDS to the pause
DRAINS_MAX = 8
DRAIN_MESSAGES_MAX = 2048
SPARED_BYTES = 16384  # a client with at most this much pending is served even without memory
LEAVE_SECONDS = 0.1


class NativePort:
    def __init__(
        self,
        listeners: dict[str, int],
        turns: TurnScheduler,
        paths: RequestPaths,
        *,
        pump: Callable[[], None],
        max_request_bytes: int,
        curve: CurveAuthenticator | None,
        leader: Callable[[], int],
        create_admin: Callable[[NativeConnections], NativeAdmin],
    ) -> None:
        """`listeners` maps URLs to descriptors. `pump` runs a turn without reading this socket.
        Native streams are local calls of HTTP/2. Without `curve`, any client may connect."""
        self.turns = turns
        self.loop = turns.loop
        self.pump = pump
        self.proposer = paths.proposer
        self.proposals = paths.proposals
        self.serving = False
        self.curve = curve
        self.socket = self._bind(listeners)
        self.accounts = paths.accounts
        self.sockets = AcceptedSockets(
            self.accounts, self.socket_events, encrypted=curve is not None
        )
        self.polls_silent = False
        self.on_connections: Hook = lambda: None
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
        turns.when_serving(self.serve)
        turns.when_draining(self.leave)
        turns.drain_while(lambda: self.serving)

    def _bind(self, listeners: dict[str, int]) -> zmq.Socket[bytes]:
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context.instance()
        sock = context.socket(zmq.ROUTER)
        sock.setsockopt(zmq.LINGER, 200)
        sock.setsockopt(zmq.SNDHWM, 256)  # the pieces of a response leave room for other messages
        remove_receive_limit(sock)  # `accepted_sockets` limits the bytes instead
        sock.setsockopt(zmq.MAXMSGSIZE, ENTRY_BYTES_MAX)
        sock.setsockopt(zmq.TCP_KEEPALIVE, 1)
        sock.setsockopt(zmq.BACKLOG, 1024)
        sock.setsockopt(zmq.IPV6, 1)
        monitor = sock.get_monitor_socket(zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED)
        self.monitor = SocketIO(functions(), monitor)
        if self.curve is not None:
            self.curve.protect(sock, self.loop)
        with binding(sock):
            for url, fd in listeners.items():
                # libzmq takes over the supervisor's listening socket.
                sock.setsockopt(zmq.USE_FD, fd)
                sock.bind(url)
        return sock

    def run(self, on_connections: Hook) -> None:
        """Start monitoring the connections.

        `on_connections` is called soon after one has opened, and possibly more often.
        """
        self.on_connections = on_connections
        self.loop.add_reader(self.monitor.socket.FD, self.on_monitor)
        self.turns.every(SWEEP_SECONDS, self.sweep)

    def serve(self) -> None:
        """Start reading requests."""
        self.serving = True
        self.loop.add_reader(self.socket.FD, self.on_socket)
        self.on_socket()

    @property
    def overloaded(self) -> bool:
        return self.proposals.is_full()

    def on_socket(self, pumped: bool = False) -> None:
        """Read until the socket is empty or too much is pending. `pumped`: a turn has just ended.

        The descriptor is edge-triggered, and a send consumes the edge of input that has arrived in
        the meantime. The socket must therefore be read again after every send.
        """
        if not self.serving:
            return
        proposer = self.proposer
        self.messages.expect_input()
        until = work_done() + QUEUE_SHARE
        for _ in range(DRAINS_MAX):
            if self.overloaded:
                self.pump()
                if self.overloaded:  # results will start the next turn
                    return
            sends = self.conns.sends
            count = self.messages.drain(monotonic_us(), DRAIN_MESSAGES_MAX)
            if armed:
                hit("drain")
            if count == 0:
                if pumped:
                    self.messages.on_empty(sends)
                    return
                self.pump()
                pumped = True
            else:
                pumped = False
                if proposer.queued_bytes > PROPOSAL_BYTES_SOFT:
                    self.pump()
            self.accounts.maybe_measure()
            if work_done() >= until:
                break
        self.turns.soon()  # a flood must not keep the loop from its other work

    def sweep(self) -> None:
        self.sockets.recount()
        if self.overloaded:
            self.messages.reassure_writers()
        self.on_monitor()

    def on_monitor(self) -> None:
        """Follow new connections, and drop those that have closed or gone silent."""
        self.sockets.poll()
        self.on_socket(pumped=True)
        if self.conns.expire(monotonic_us()):
            self.turns.soon()
        metrics.NATIVE_CONNECTIONS.set(self.conns.connections)

    def socket_events(self) -> Iterator[tuple[int, bool]]:
        """Yield each descriptor that libzmq has accepted (True) or is closing (False)."""
        while parts := self.monitor.receive():
            event = parse_monitor_message(parts)
            yield int(event["value"]), event["event"] == zmq.EVENT_ACCEPTED
            if not self.polls_silent:
                self.polls_silent = True
                self.loop.call_soon(self.poll_silent)

    def poll_silent(self) -> None:
        """Check the connections that have got no message yet, for as long as there are any."""
        self.sockets.check_silent()
        self.on_connections()
        count = len(self.sockets.silent)
        self.polls_silent = count > 0
        if count:
            self.loop.call_later(SILENT_SECONDS * (1 + count // SILENT_BATCH), self.poll_silent)

    def discard(self) -> None:
        """Free the messages that wait in libzmq, for as long as memory is exhausted."""
        if self.overloaded or not self.serving:
            # libzmq frees whole messages only when they are read, even if their client is gone.
            most = SPARED_BYTES if self.serving else 0
            while self.accounts.exhausted and self.messages.drain(monotonic_us(), pending_max=most):
                self.accounts.maybe_measure()

    def leave(self) -> None:
        """Announce the shutdown. Requests that are already in transit are still served."""
        self.conns.leave()
        self.loop.call_later(LEAVE_SECONDS if self.conns.connections else 0, self.stop_reading)

    def stop_reading(self) -> None:
        self.serving = False

    def stop(self) -> None:
        """Detach from the loop."""
        self.loop.remove_reader(self.monitor.socket.FD)
        self.loop.remove_reader(self.socket.FD)
        if self.curve is not None:
            self.curve.stop(self.loop)

    def close(self) -> None:
        """Close the socket. Blocking: until queued responses are sent, at most the linger time."""
        self.socket.disable_monitor()
        self.monitor.close()
        self.socket.close()
        zmq.Context.instance().destroy(0)
