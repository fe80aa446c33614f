"""The sockets between members: ROUTER for what comes, two DEALERs a peer for what goes.

Role: moves frames (net/peers) to members by their id, and checks who speaks. Caller: server/, with
`fileno`, `pending` and `receive` as the loop wants them.

A peer's two connections: `urgent` for what is small and must not wait (heartbeats, votes, read
rounds, answers), `bulk` for entries, proposals and snapshots. A large entry on one never stands
before a heartbeat on the other.

Invariants:
  1. `send` never blocks. A frame that a peer's queue has no room for is dropped and `send` says
     so; nothing is queued for a peer that is not connected. Losing frames is Raft's daily bread.
  2. A frame that is not to be taken (net/senders) reaches nobody: its sender is told why, and the
     log says it once.
  3. Queues are bounded: QUEUE frames a connection, and of frames from SHARED_BYTES on BULK_BYTES a
     peer, or the one that is larger than that. libzmq counts messages only; its bytes are known
     here by which buffers it still holds.

`gone` is for the caller to empty: members whose connection ended and whose port then refused the
next one, as that of a process that has ended does. A machine that vanishes refuses nothing.

Deliberately absent: retries, order between the two connections, encryption (net/ways).
"""

from __future__ import annotations

import contextlib
import logging
import struct
from collections import deque
from collections.abc import Mapping, Sequence

import zmq

from kvnode._core.net.peerlinks import PeerLinks
from kvnode._core.net.zmqio import SocketIO
from kvnode._core.shared import meters
from kvnode.base.clock import monotonic_us
from kvnode.base.errors import ConfigError, DecodeError
from kvnode.base.limits import ENTRY_BYTES_MAX, MIB
from kvnode.net.peers import (
    Header,
    Incoming,
    PeerFrame,
    decode_header,
)
from kvnode.net.senders import Refusal, Senders
from kvnode.net.ways import Ways
from kvnode.net.zmqlib import functions

log = logging.getLogger("peers")

QUEUE_URGENT = 1024
QUEUE_BULK = 64
BULK_BYTES = 32 * MIB         # of such payloads, held by libzmq for one peer
MESSAGE_BYTES_MAX = ENTRY_BYTES_MAX + MIB
RECEIVE_MAX = 512
HEARTBEAT_MS = 1000
DEAD_MS = 4000
CONNECT_TIMEOUT_MS = 2000
REFUSED_US = 1_000_000
GOOD_MAX = 1000
ROUND_TRIP_US_MAX = 600_000_000
_EVENT = struct.Struct("=H")


class _PeerSockets:
    """The way to one peer."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], member: int,
                 urls: tuple[str, ...], ways: Ways, library: dict[str, int]) -> None:
        self.urls = urls
        self.urgent = self._socket(context, QUEUE_URGENT)
        self.bulk = self._socket(context, QUEUE_BULK)
        self.urgent_io = SocketIO(library, self.urgent.underlying)
        self.bulk_io = SocketIO(library, self.bulk.underlying)
        self.urgent_io.peer = self.bulk_io.peer = self.counters = meters.peer_slots(member)
        self.received = self.counters + meters.PEER["received"]
        self._held: deque[tuple[zmq.MessageTracker, int]] = deque()
        self._held_bytes = 0
        self.monitor = self.urgent.get_monitor_socket(
            zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED
        )
        self.monitor_io = SocketIO(library, self.monitor.underlying)
        for url in urls:    # behind the monitor, which is to hear of it
            endpoint = ways.to(url)
            self.urgent.connect(endpoint)
            self.bulk.connect(endpoint)
        self._set_reached(False)
        self.lost_us = 0      # when the connection ended; 0: it stands, or was given up

    def has_room(self, size: int) -> bool:
        """Whether a large frame may follow those that libzmq still holds."""
        held = self._held
        while held and held[0][0].done:
            self._held_bytes -= held.popleft()[1]
        return not held or self._held_bytes + size <= BULK_BYTES

    def holds(self, tracker: zmq.MessageTracker, size: int) -> None:
        """A large frame was queued."""
        self._held.append((tracker, size))
        self._held_bytes += size

    @staticmethod
    def _socket(context: zmq.Context[zmq.Socket[bytes]], queue: int) -> zmq.Socket[bytes]:
        sock = context.socket(zmq.DEALER)
        _set_common(sock)
        sock.setsockopt(zmq.SNDHWM, queue)
        sock.setsockopt(zmq.IMMEDIATE, 1)
        sock.setsockopt(zmq.RECONNECT_IVL, 10)   # doubles up to the most
        sock.setsockopt(zmq.RECONNECT_IVL_MAX, 500)
        sock.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT_MS)
        return sock

    def gone(self) -> bool:
        """Whether the peer's port refused a connection right after the last one had ended."""
        events: list[list[bytes]] = []
        self.monitor_io.receive(events, RECEIVE_MAX)
        refused = False
        for head, *_ in events:
            (event,) = _EVENT.unpack_from(head)
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self.lost_us = 0
                self._set_reached(True)
            elif self.reached:
                self.count("disconnects")
                self._set_reached(False)
                self.lost_us = monotonic_us()
            elif self.lost_us:
                # An attempt ended. One that nobody answered would take CONNECT_TIMEOUT_MS.
                refused = monotonic_us() - self.lost_us < REFUSED_US
                self.lost_us = 0
        return refused

    def _set_reached(self, reached: bool) -> None:
        self.reached = reached      # the connection stands
        meters.put(self.counters + meters.PEER["active"], reached)

    def count(self, name: str, n: int = 1) -> None:
        """Adds to a counter of this peer."""
        meters.add(self.counters + meters.PEER[name], n)

    def close(self) -> None:
        if not self.urgent.closed:
            self.urgent.disable_monitor()
        self.urgent.close(0)
        self.bulk.close(0)


def _set_common(sock: zmq.Socket[bytes]) -> None:
    sock.setsockopt(zmq.LINGER, 0)
    sock.setsockopt(zmq.RCVHWM, QUEUE_URGENT)
    sock.setsockopt(zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX)
    sock.setsockopt(zmq.HEARTBEAT_IVL, HEARTBEAT_MS)
    sock.setsockopt(zmq.HEARTBEAT_TIMEOUT, DEAD_MS)
    sock.setsockopt(zmq.HEARTBEAT_TTL, DEAD_MS)
    sock.setsockopt(zmq.HANDSHAKE_IVL, 5000)
    sock.setsockopt(zmq.IPV6, 1)


def _send_shared(
    sock: zmq.Socket[bytes], header: bytes, payload: bytes
) -> zmq.MessageTracker | None:
    """Sends a payload that libzmq reads from Python's memory; None: there was no room."""
    try:
        return sock.send_multipart((header, payload), zmq.NOBLOCK, copy=False, track=True)
    except zmq.Again:
        return None


class PeerNet(PeerLinks):
    """One member's peer port. `cluster` 0: not known yet, frames of any cluster are taken."""

    def __init__(
        self, cluster: int, member: int, incarnation: int, urls: Sequence[str],
        ways: Ways | None = None,
    ) -> None:
        """urls: where members come to. ways: for URLs with TLS."""
        self.cluster = cluster
        self.member = member
        self.incarnation = incarnation
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context.instance()
        self._peers: dict[int, _PeerSockets] = {}
        self._said: set[tuple[int, str]] = set()
        self._senders = Senders(cluster, member)
        self._format = 1
        self._router = self._context.socket(zmq.ROUTER)
        _set_common(self._router)
        self._router.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self._router.setsockopt(zmq.SNDHWM, QUEUE_BULK)
        self._endpoints = ways or Ways()
        for endpoint, url in {self._endpoints.behind(url): url for url in urls}.items():
            try:
                self._router.bind(endpoint)
            except zmq.ZMQError as error:
                self._router.close(0)
                self._endpoints.close()
                raise ConfigError(
                    f"can't listen on {url}: {error.strerror}; stop what uses it, or set "
                    "--listen-peer-urls"
                ) from None
        self._library = functions()
        super().__init__(SocketIO(self._library, self._router.underlying), self._router.FD)
        self.gone: set[int] = set()

    # --- who is there ---------------------------------------------------------------------------

    def set_members(self, urls: Mapping[int, Sequence[str]]) -> None:
        """Peer URLs by member id, this one's left out or not; connects and lets go."""
        wanted = {m: tuple(u) for m, u in urls.items() if m != self.member and u}
        for member in [m for m, s in self._peers.items() if wanted.get(m) != s.urls]:
            sockets = self._peers.pop(member)
            for sock in (sockets.urgent, sockets.bulk, sockets.monitor):
                self.unwatch(sock.FD)
            sockets.close()
        meters.set_peers(wanted)
        for member, peer_urls in wanted.items():
            if member not in self._peers:
                sockets = _PeerSockets(
                    self._context, member, peer_urls, self._endpoints, self._library)
                self._peers[member] = sockets
                for sock in (sockets.urgent, sockets.bulk, sockets.monitor):
                    self.watch(sock.FD)
        self._endpoints.keep(url for urls in wanted.values() for url in urls)
        peers = self._peers.items()
        self.ways = {member: (s.urgent_io, s.bulk_io) for member, s in peers}
        self.monitors = [(s.monitor.FD, s.monitor_io, member) for member, s in peers]
        self.sources = [(self._router.FD, self.router)]
        for _, s in peers:
            self.sources += [(s.urgent.FD, s.urgent_io), (s.bulk.FD, s.bulk_io)]

    def set_known(self, removed: frozenset[int], starts: Mapping[int, int], format: int) -> None:
        """Ids that were members, the last start that is known of each member's directory, and the
        format that all members read."""
        self.good.clear()
        self.headers.clear()
        self._format = format
        self._senders.removed = removed
        self._senders.starts = starts

    def reached(self) -> list[int]:
        """Members that would get a frame now."""
        return [member for member, sockets in self._peers.items() if sockets.reached]

    # --- sending --------------------------------------------------------------------------------

    def send_large(self, member: int, header: bytes, payload: bytes, urgent: bool) -> bool:
        """One that libzmq reads from Python's memory; False: there is no room."""
        sockets, size = self._peers[member], len(payload)
        io = sockets.urgent_io if urgent else sockets.bulk_io
        tracker = None
        if sockets.has_room(size):
            io.used = True
            tracker = _send_shared(sockets.urgent if urgent else sockets.bulk, header, payload)
        if tracker is None:
            sockets.count("send_failures")
            return False
        sockets.holds(tracker, size)
        sockets.count("sent", len(header) + size)
        return True

    def header_of(self, member: int, kind: int) -> bytes:
        """The first part of frames of this kind to a member."""
        return Header(
            kind, self.cluster, self.member, member, self.incarnation
        ).encode(self._format)

    def answer(self, to: Incoming, kind: int, payload: bytes) -> None:
        """Answers on the connection that a frame came by; lost if that is gone."""
        header = Header(kind, self.cluster, self.member, to.sender, self.incarnation).encode()
        self._route(to.route, header, payload)

    def _route(self, route: bytes, header: bytes, payload: bytes) -> None:
        self.router.used = True
        try:
            self._router.send_multipart([route, header, payload], zmq.NOBLOCK)
        except zmq.ZMQError:
            self.dropped += 1

    # --- round trips ----------------------------------------------------------------------------

    def ping(self) -> None:
        """Asks each member for an echo of the time: how long it took is for metrics."""
        now = monotonic_us().to_bytes(8, "little")
        for member in self.reached():
            self.send(member, PeerFrame.PING, now, urgent=True)

    def on_ping(self, frame: Incoming) -> None:
        """PING."""
        self.send(frame.sender, PeerFrame.PONG, frame.payload, urgent=True)

    def on_pong(self, frame: Incoming) -> None:
        """PONG, of any PING."""
        took = monotonic_us() - int.from_bytes(frame.payload, "little")
        if 0 <= took <= ROUND_TRIP_US_MAX:
            meters.observe_peer(frame.sender, "round_trip", took * 1000)

    # --- receiving ------------------------------------------------------------------------------

    def on_monitor(self, member: int) -> None:
        """A connection to a member began or ended."""
        peer = self._peers[member]
        was_reached = peer.reached
        if peer.gone():
            self.gone.add(member)
        if peer.reached and not was_reached:
            # etcd's words: the scripts of its widely used image wait for them.
            log.info("established TCP streaming connection with remote peer",
                     extra={"fields": {"remote-peer-id": f"{member:x}"}})
        elif was_reached and not peer.reached:
            log.warning("lost TCP streaming connection with remote peer",
                        extra={"fields": {"remote-peer-id": f"{member:x}"}})

    def check(self, route: bytes, parts: list[bytes]) -> Header | None:
        """The header of a frame that is to be taken, which was not seen yet."""
        if len(parts) != 2:
            self._refuse(route, Refusal(0, "a frame has two parts"))
            return None
        verdict = self._senders.judge(parts[0])
        if isinstance(verdict, Refusal):
            self._refuse(route, verdict)
            return None
        if verdict.kind == PeerFrame.REFUSED:
            self._say(verdict.sender, f"member {verdict.sender:x} refuses this one: "
                      + parts[1][:200].decode(errors="replace"))
            return None
        # Anybody may ask who is here, under any name: that takes no room from members.
        if verdict.kind != PeerFrame.ASK_CLUSTER and len(self.good) < GOOD_MAX:
            self.good[parts[0]] = verdict
        return verdict

    def _refuse(self, route: bytes, refusal: Refusal) -> None:
        sender, why, kind = refusal
        self._say(sender, f"a peer that says it is member {sender:x} is refused: {why}")
        if (sockets := self._peers.get(sender)) is not None:
            sockets.count("receive_failures")
        if route:
            header = Header(kind, self.cluster, self.member, sender, self.incarnation).encode()
            self._route(route, header, why.encode())

    def _say(self, member: int, text: str) -> None:
        """Once a member and reason, and not for ever more members than a cluster has."""
        if (member, text) not in self._said and len(self._said) < 100:
            self._said.add((member, text))
            log.warning(text)

    def close(self) -> None:
        """Lets go of everything; what is queued is lost."""
        for peer in self._peers.values():
            peer.close()
        self._router.close(0)
        self._endpoints.close()
        self.poll.close()


def ask_cluster(
    urls: Sequence[str], seconds: float, ways: Ways | None = None
) -> tuple[int, bytes] | None:
    """Cluster id and members' table from the first member that answers; None: nobody did.

    ways: for URLs with TLS.
    Blocking: up to `seconds`. The caller is no member yet. No thread of libzmq is left behind: the
    caller forks.
    """
    with (
        contextlib.closing(ways or Ways()) as endpoints,
        zmq.Context() as context, context.socket(zmq.DEALER) as sock,
    ):
        _set_common(sock)
        for url in urls:
            sock.connect(endpoints.to(url))
        question = Header(PeerFrame.ASK_CLUSTER, 0, 0, 0, 0).encode()
        for _ in urls:   # DEALER deals them out, one to each
            sock.send_multipart((question, b""))
        until = monotonic_us() + int(seconds * 1e6)
        while (left := until - monotonic_us()) > 0 and sock.poll(left // 1000 + 1):
            parts = sock.recv_multipart()
            try:
                header = decode_header(parts[0])
            except DecodeError:
                continue
            if header.kind == PeerFrame.CLUSTER and len(parts) == 2:
                return header.cluster, parts[1]
        return None
