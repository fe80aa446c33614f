"""The native port of a gateway: the ROUTER socket of --listen-zmq-urls and its connections.

This module decides when the socket is read, how much libzmq may buffer, and when a client is
disconnected. `_core/gateway/nativerequests` parses the messages, `_core/gateway/conns` sends the
responses, and `zmqadmin` handles the handshake. Caller: server/gateway/gateway.

Invariants:
  1. No client is read before the gateway's session is open, except to be refused in quarantine.
  2. No client is read while open and queued proposals exceed OPEN_BYTES_MAX.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import zmq
from zmq.utils.monitor import recv_monitor_message

from kvnode._core.gateway.conns import Conns
from kvnode._core.gateway.nativerequests import NativeRequests
from kvnode._core.gateway.nativestreams import NativeStreams
from kvnode._core.gateway.proposer import Proposer
from kvnode._core.gateway.responses import ResponseWriters
from kvnode._core.http2.h2 import Http2
from kvnode.base.clock import monotonic_us
from kvnode.base.failpoint import armed, hit
from kvnode.base.limits import ENTRY_BYTES_MAX, PROPOSAL_BYTES_SOFT
from kvnode.base.protocol import Limit
from kvnode.net.router import binding
from kvnode.net.zmqlib import functions
from kvnode.server.gateway.openproposals import OPEN_BYTES_MAX, OWN_OPEN_MAX
from kvnode.server.gateway.turns import Turns
from kvnode.server.gateway.zmqkeys import ZmqKeys

log = logging.getLogger("gateway")

HOARD_BYTES = ENTRY_BYTES_MAX + Limit.CREDIT_BYTES
SWEEP_SECONDS = 1.0
HOARD_SECONDS = 0.05
LEAVE_SECONDS = 0.1


class ZmqServer:
    def __init__(
        self, listeners: dict[str, int], turns: Turns, pump: Callable[[], None],
        writers: ResponseWriters, proposer: Proposer, http2: Http2, max_request_bytes: int,
        keys: ZmqKeys | None,
    ) -> None:
        """`listeners` maps URLs to descriptors. `pump` runs a turn without reading this socket.
        Native streams are local calls of `http2`. Without `keys`, any client may connect."""
        self.turns = turns
        self.loop = turns.loop
        self.pump = pump
        self.proposer = proposer
        self.serving = False
        self.emptied = -1
        """`conns.sends` when the socket was last found empty, or -1 if it may have input."""
        self.keys = keys
        self.socket = self._bind(listeners)
        self.conns = Conns(functions(), self.socket.underlying)
        writers.add(self.conns)
        streams = NativeStreams(http2, self.conns)
        writers.add(streams)
        self.messages = NativeRequests(
            self.conns, streams, proposer, max_request_bytes=max_request_bytes
        )
        turns.on_serving.append(self.serve)
        turns.on_drain.append(self.leave)
        turns.busy.append(lambda: self.serving)

    def _bind(self, listeners: dict[str, int]) -> zmq.Socket[bytes]:
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context.instance()
        sock = context.socket(zmq.ROUTER)
        sock.setsockopt(zmq.LINGER, 200)
        sock.setsockopt(zmq.SNDHWM, 64)
        sock.setsockopt(zmq.RCVHWM, 1024)
        sock.setsockopt(zmq.MAXMSGSIZE, ENTRY_BYTES_MAX)
        sock.setsockopt(zmq.TCP_KEEPALIVE, 1)
        sock.setsockopt(zmq.BACKLOG, 1024)
        sock.setsockopt(zmq.IPV6, 1)
        self.monitor = sock.get_monitor_socket(
            zmq.EVENT_ACCEPTED | zmq.EVENT_CLOSED | zmq.EVENT_DISCONNECTED
        )
        if self.keys is not None:
            self.keys.protect(sock, self.loop)
        with binding(sock):
            for url, fd in listeners.items():
                # libzmq takes over the supervisor's listening socket.
                sock.setsockopt(zmq.USE_FD, fd)
                sock.bind(url)
        return sock

    def run(self) -> None:
        """Start monitoring the connections."""
        self.turns.every(SWEEP_SECONDS, self.sweep)
        self.turns.every(HOARD_SECONDS, self.end_hoarders)
        self.loop.add_reader(self.monitor.FD, self.on_monitor)
        self.on_monitor()       # an edge-triggered descriptor fires only after it was found empty

    def serve(self) -> None:
        """Start reading requests."""
        self.serving = True
        self.loop.add_reader(self.socket.FD, self.on_socket)
        self.on_socket()

    def on_socket(self, pumped: bool = False) -> None:
        """Read until the socket is empty or too much is pending. `pumped`: a turn has just ended.

        The descriptor is edge-triggered, and a send consumes the edge of input that has arrived in
        the meantime. The socket must therefore be read again after every send.
        """
        if not self.serving:
            return
        proposer = self.proposer
        self.emptied = -1
        while True:
            if (
                proposer.open_bytes + proposer.queued_bytes > OPEN_BYTES_MAX
                or proposer.own_open_count > OWN_OPEN_MAX
            ):
                self.pump()
                return
            sends = self.conns.sends
            count = self.messages.drain(monotonic_us(), 2048)
            if armed:
                hit("drain")
            if count == 0:
                if pumped:
                    self.emptied = sends
                    return
                self.pump()
                pumped = True
            else:
                pumped = False
                if proposer.queued_bytes > PROPOSAL_BYTES_SOFT:
                    self.pump()

    def sweep(self) -> None:
        """Close connections that never completed the handshake or have gone silent."""
        self.conns.expire(monotonic_us())
        if self.emptied != self.conns.sends:
            self.on_socket(pumped=True)

    def on_monitor(self) -> None:
        """Track the connections' descriptors, which `end_hoarders` inspects."""
        while int(self.monitor.EVENTS) & zmq.POLLIN:
            event = recv_monitor_message(self.monitor, zmq.NOBLOCK)
            if event["event"] == zmq.EVENT_ACCEPTED:
                self.conns.watch(event["value"])
            else:
                self.conns.unwatch(event["value"])

    def end_hoarders(self) -> None:
        """Limit the memory that libzmq spends on messages that never end."""
        if count := self.conns.end_hoarders(HOARD_BYTES):
            fields = {"count": count, "why": "they sent an endless message or overran their credit"}
            log.warning("clients were disconnected", extra={"fields": fields})

    def leave(self) -> None:
        """Announce the shutdown. Requests that are already in transit are still served."""
        self.conns.leave()
        self.loop.call_later(LEAVE_SECONDS if self.conns.connections else 0, self.stop_reading)

    def stop_reading(self) -> None:
        self.serving = False

    def stop(self) -> None:
        """Detach from the loop."""
        self.loop.remove_reader(self.monitor.FD)
        self.loop.remove_reader(self.socket.FD)
        if self.keys is not None:
            self.keys.stop(self.loop)

    def close(self) -> None:
        """Close the socket. Blocking: until queued responses are sent, at most the linger time."""
        self.socket.disable_monitor()
        self.socket.close()
        zmq.Context.instance().destroy(0)
