"""The sockets between members: one ROUTER for receiving, and two DEALERs per peer for sending.

`PeerSockets` sends frames (peer_frames.py) by member id and checks the sender of each received
frame. Its caller chooses between a peer's control connection (`urgent`) and its bulk connection.

Invariants:
  1. `send` never blocks. It drops the frame and returns False if the peer's queue is full or the
     peer is not connected. Raft tolerates lost frames.
  2. A refused frame (sender_check.py) is not delivered. The reason goes to its sender and is
     logged once.
  3. Send queues are bounded. A connection holds QUEUE_FRAMES frames. A peer's large frames exceed
     BULK_BYTES by at most one frame. libzmq counts only messages, so this module tracks which ones
     it still holds. Both bounds are above Raft's in-flight limit, so a slow link drops no entry.
     Receive queues can't have a limit (net/zeromq/router.py), so senders limit their unanswered
     frames. PINGs are the exception: each takes 8 KB for as long as this process hangs. Heartbeats
     stop once the sender finds it unresponsive (link_health.py).
  4. A peer URL comes from the Raft log, so it must never stop this member. An unusable URL
     is logged and skipped. libzmq gets no host names, because its thread would block in DNS.
  5. A member that lags can respond to members that were added or moved meanwhile, because each PING
     has its sender's URLs. Otherwise it could never catch up while one of those is the leader.
     Such an unknown peer is forgotten when its PINGs stop, so made-up ones can't keep real ones out
     for good.
  6. A connection that moves PART_BYTES in DEAD_MS stays open. libzmq counts only a complete part
     of a message as activity. It would cut off a part of 8 MB on a link of 1 MB/s, again and
     again. So a large payload is sent in small parts.
  7. A link that loses large frames is blocked (link_health.py). Otherwise heartbeats would keep a
     leader that can't replicate.

`gone` collects members whose connection closed and whose port then refused the next one, which
means that the process has exited. The caller empties it. A machine that vanishes is not detected.
In the same way, `reconnected` collects the members to which frames can be sent again.

There are no retries and no ordering between the two connections. For TLS, see peer_endpoints.py.
"""

from __future__ import annotations

import contextlib
import logging
import select
import socket
import struct
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any

import zmq

from kvnode._core.shared import meters, metrics
from kvnode.base.connections.ports import parse_url
from kvnode.base.errors import ConfigError
from kvnode.base.limits import ENTRY_BYTES_MAX, KIB, MEMBERS_MAX, MIB
from kvnode.base.system.clock import monotonic_us, wall_us
from kvnode.base.system.repeats import Repeats
from kvnode.net.listening_sockets import listen_all, remedy
from kvnode.net.members import Member, decode_members, encode_members
from kvnode.net.peers.link_health import LinkHealth
from kvnode.net.peers.peer_endpoints import (
    CONNECT_SECONDS,
    REDIAL_SECONDS_MAX,
    PeerEndpoints,
    host_to_look_up,
    with_host,
)
from kvnode.net.peers.peer_frames import PeerFrame, Ping, Pong
from kvnode.net.peers.peer_header import PeerHeader, ReceivedFrame, split_reply
from kvnode.net.peers.sender_check import FrameRefusal, SenderCheck
from kvnode.net.peers.socket_set import SocketSet
from kvnode.net.resolver import Resolver, addresses_of
from kvnode.net.zeromq.router import binding, remove_receive_limit
from kvnode.net.zeromq.zmq_io import SocketIO
from kvnode.net.zeromq.zmq_library import functions

log = logging.getLogger("peers")

QUEUE_FRAMES = 1024
QUEUE_REPLIES = 64
PART_BYTES = 64 * KIB
BULK_BYTES = 32 * MIB
MESSAGE_BYTES_MAX = ENTRY_BYTES_MAX + MIB
HEARTBEAT_MS = 1000
DEAD_MS = 4000
REFUSED_US = 1_000_000
ACCEPTED_MAX = 1000
NEWCOMER_ROUNDS = 10  # of this member's pings, without one from the unknown peer
URLS_MAX = 8  # per member; further URLs are not used, because each costs descriptors
ADDRESS_ROUNDS = 5  # calls of `ping` before the next address of a name is tried
ROUND_TRIP_US_MAX = 600_000_000
_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
_EVENT = struct.Struct("=H")
_MESSAGE = int(PeerFrame.MESSAGE)
_RECEIVED_BYTES = metrics.PEER_RECEIVED_BYTES
# An MTU probe tests whether large frames pass. It is an ordinary PING, so every release answers it.
# The made-up name fills even a jumbo packet, and the time 0 identifies its PONG.
_PROBE = Ping(sent_us=0, table=encode_members([Member(1, "x" * 9000, ())]))


class _PeerConnections:
    """The connections to one peer."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        member: int,
        urls: tuple[str, ...],
        endpoints: PeerEndpoints,
        library: Callable[[str], int | None],
    ) -> None:
        self.urls = urls
        self.named = {url: host for url in urls[:URLS_MAX] if (host := host_to_look_up(url))}
        self.rounds = 0  # calls of `ping` while the peer was not connected
        self.headers: dict[int, bytes] = {}  # of outgoing frames, by kind
        self._endpoints = endpoints
        self._dialed: dict[str, str] = {}  # the current endpoint of each named URL
        self._open: set[bytes] = set()  # the endpoints with an established connection
        self.series = meters.peer_series(member)
        self.urgent = SocketIO(library, self._socket(context), self.series)
        self.bulk = SocketIO(library, self._socket(context), self.series)
        self._held: deque[tuple[zmq.MessageTracker, int]] = deque()
        self._held_bytes = 0
        self._sockets = self.urgent.socket, self.bulk.socket
        self.urgent_monitor = _monitor(library, self.urgent)
        self.bulk_monitor = _monitor(library, self.bulk)
        self.health = LinkHealth(member, urls[:URLS_MAX])
        without_lookup = [url for url in urls[:URLS_MAX] if url not in self.named]
        # The monitors must exist first, or they would miss these connections.
        connect_all(self._sockets, without_lookup, endpoints)
        self._set_reached(reached=False)
        self.lost_us = 0  # when the connection closed; 0 once the next attempt has finished

    def on_unreached_round(self) -> None:
        """Counts a round of pings without a connection, so that `dial` tries other addresses."""
        self.rounds += 1

    def dial(self, url: str, addresses: Sequence[str]) -> None:
        """Connects to one of the addresses of a named URL, instead of the previous one."""
        address = addresses[self.rounds // ADDRESS_ROUNDS % len(addresses)]
        endpoint = self._endpoints.for_connect(with_host(url, address))
        old = self._dialed.get(url)
        if endpoint != old:
            self._dialed[url] = endpoint
            self.urgent.on_activity()
            self.bulk.on_activity()
            for sock in self._sockets:
                if old is not None:
                    with contextlib.suppress(zmq.ZMQError):  # another URL had it too
                        sock.disconnect(old)
                sock.connect(endpoint)

    def send_large(self, io: SocketIO, header: bytes, payload: bytes) -> bool:
        """Sends a frame in parts (invariant 6). Returns False if the queue is full."""
        held = self._held
        size = len(payload)
        while held and held[0][0].done:
            self._held_bytes -= held.popleft()[1]
        if self._held_bytes < BULK_BYTES:
            io.on_activity()
            view = memoryview(payload)
            first_bytes = size % PART_BYTES or PART_BYTES  # all later parts are full
            ends = range(first_bytes, size, PART_BYTES)
            with contextlib.suppress(zmq.Again):
                io.socket.send(header, _MORE)
                for end in ends:
                    io.socket.send(view[max(0, end - PART_BYTES) : end], _MORE)
                sent = io.socket.send(payload[-PART_BYTES:], zmq.NOBLOCK, copy=False, track=True)
                assert sent is not None  # it is tracked
                held.append((sent, size))
                self._held_bytes += size
                metrics.PEER_SENT_BYTES.add(len(header) + size, self.series)
                return True
        metrics.PEER_SEND_FAILURES.add(1, self.series)
        return False

    @staticmethod
    def _socket(context: zmq.Context[zmq.Socket[bytes]]) -> zmq.Socket[bytes]:
        sock = context.socket(zmq.DEALER)
        set_common_options(sock)
        sock.setsockopt(zmq.SNDHWM, QUEUE_FRAMES)
        sock.setsockopt(zmq.IMMEDIATE, 1)
        sock.setsockopt(zmq.RECONNECT_IVL, 10)  # doubles up to the maximum
        sock.setsockopt(zmq.RECONNECT_IVL_MAX, int(REDIAL_SECONDS_MAX * 1000))
        sock.setsockopt(zmq.CONNECT_TIMEOUT, int(CONNECT_SECONDS * 1000))
        return sock

    def handle_bulk_events(self) -> bool:
        """Returns whether a bulk connection has opened or closed."""
        changed = False
        while parts := self.bulk_monitor.receive():
            changed = True
            (event,) = _EVENT.unpack_from(parts[0])
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self.health.on_bulk_opened(parts[1])
            else:
                self.health.on_bulk_closed(parts[1])
        return changed

    def handle_urgent_events(self) -> bool:
        """Returns whether the port refused a connection right after the previous one closed."""
        refused = False
        while parts := self.urgent_monitor.receive():
            (event,) = _EVENT.unpack_from(parts[0])
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self.lost_us = 0
                self._open.add(parts[1])
                self._set_reached(reached=True)
                continue
            self._open.discard(parts[1])
            if 0 < len(self._open) < len(self.urls):
                continue  # another URL still works
            self._open.clear()  # `dial` closes a connection without an event
            if self.health.reached:
                metrics.PEER_DISCONNECTS.add(1, self.series)
                self._set_reached(reached=False)
                self.lost_us = monotonic_us()
                continue
            self.health.on_failed_dial()
            if self.lost_us:
                # An attempt failed. Without any response it would have taken CONNECT_SECONDS.
                refused = monotonic_us() - self.lost_us < REFUSED_US
                self.lost_us = 0
        return refused

    def _set_reached(self, reached: bool) -> None:
        self.health.set_reached(reached)
        metrics.PEER_ACTIVE.set(reached, self.series)
        if not reached:
            metrics.PEER_CLOCK_SKEW.set(0, self.series)

    def close(self) -> None:
        for sock in self._sockets:
            if not sock.closed:
                sock.disable_monitor()
        for io in (self.urgent_monitor, self.bulk_monitor, self.urgent, self.bulk):
            io.socket.close(linger=0)


def _monitor(library: Callable[[str], int | None], io: SocketIO) -> SocketIO:
    events = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED
    monitor = SocketIO(library, io.socket.get_monitor_socket(events))
    monitor.receive()  # Its descriptor signals only after a read has found nothing.
    return monitor


def _notice_new_connection(io: SocketIO) -> None:
    """Queries a socket. Without that, it may not know of a new connection, and refuse to send."""
    io.on_activity()
    io.pending()


def connect_all(
    sockets: Sequence[zmq.Socket[bytes]], urls: Sequence[str], endpoints: PeerEndpoints
) -> int:
    """Connects each socket to each usable URL, and returns the number of those (invariant 4)."""
    usable = 0
    for url in urls:
        try:
            endpoint = endpoints.for_connect(url)
            for sock in sockets:
                sock.connect(endpoint)
            usable += 1
        except (ConfigError, OSError, zmq.ZMQError) as error:
            log.warning(
                "the peer URL %.200r can't be used (%.300s): correct it with `kvnode "
                "member update`, or remove the member",
                url,
                error,
            )
    return usable


@lru_cache(maxsize=1)
def _ping_table(member: int, urls: tuple[str, ...]) -> bytes:
    return encode_members([Member(member, "", urls)])


def _join(parts: list[Any]) -> list[Any]:
    """Returns the header and payload of a frame in many parts. Malformed ones stay as they are."""
    sizes = [len(part) for part in parts[1:]]
    if set(sizes[1:]) != {PART_BYTES} or sum(sizes) > MESSAGE_BYTES_MAX:
        return parts
    return [parts[0], b"".join(parts[1:])]


def set_common_options(sock: zmq.Socket[bytes]) -> None:
    sock.setsockopt(zmq.LINGER, 0)
    remove_receive_limit(sock)
    sock.setsockopt(zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX)
    sock.setsockopt(zmq.HEARTBEAT_IVL, HEARTBEAT_MS)
    sock.setsockopt(zmq.HEARTBEAT_TIMEOUT, DEAD_MS)
    sock.setsockopt(zmq.HEARTBEAT_TTL, DEAD_MS)
    sock.setsockopt(zmq.HANDSHAKE_IVL, 5000)
    sock.setsockopt(zmq.IPV6, 1)


def _bind(router: zmq.Socket[bytes], endpoint: str) -> None:
    """Opens a TCP port for libzmq, which would abort in a sandbox that forbids AF_NETLINK."""
    if not endpoint.startswith("tcp://"):
        router.bind(endpoint)
        return
    for listener in listen_all(parse_url(endpoint, ("tcp",))):
        router.setsockopt(zmq.USE_FD, listener.detach())
        router.bind(endpoint)
    router.setsockopt(zmq.USE_FD, -1)


class PeerSockets(SocketSet):
    """One member's peer port. With `cluster` 0, it accepts frames from any cluster."""

    def __init__(
        self,
        cluster: int,
        member: int,
        incarnation: int,
        urls: Sequence[str],
        endpoints: PeerEndpoints | None = None,
    ) -> None:
        """Listens on `urls`. URLs with TLS need `endpoints`. Errors: ConfigError."""
        self.cluster = cluster
        self.member = member
        self.incarnation = incarnation
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context.instance()
        self._peers: dict[int, _PeerConnections] = {}
        self._urls: Mapping[int, Sequence[str]] = {}  # from the member table
        self._newcomers: dict[int, Sequence[str]] = {}  # from their own PINGs
        self._missed_pings: dict[int, int] = {}  # of the unknown peers
        self._repeats = Repeats()
        self._senders = SenderCheck(cluster, member)
        self._router = self._context.socket(zmq.ROUTER)
        set_common_options(self._router)
        self._router.setsockopt(zmq.SNDHWM, QUEUE_REPLIES)
        self._endpoints = endpoints or PeerEndpoints()
        with binding(self._router):
            for endpoint, url in {self._endpoints.for_bind(url): url for url in urls}.items():
                try:
                    _bind(self._router, endpoint)
                except (OSError, zmq.ZMQError) as error:
                    self._router.close(linger=0)
                    self._endpoints.close()
                    raise ConfigError(
                        f"can't listen on {url}: {error.strerror}; "
                        f"{remedy(error.errno, url, 'listen-peer-urls')}"
                    ) from None
        self._library = functions()
        super().__init__()
        self.router = SocketIO(self._library, self._router)
        self.add(self.router)
        self.accepted: dict[bytes, PeerHeader] = {}  # incoming headers, by their bytes
        self.dropped = 0
        self.gone: set[int] = set()
        self.reconnected: set[int] = set()
        self._resolver = Resolver(addresses_of, self._wake)
        self._answered, self._answering = socket.socketpair()  # a byte for each finished lookup
        self.poll.register(self._answered, select.EPOLLIN)

    # --- members --------------------------------------------------------------------------------

    def set_members(self, urls: Mapping[int, Sequence[str]]) -> None:
        """Connects to these peer URLs, by member id, and disconnects from former members."""
        for member in list(self._newcomers):
            row_changed = urls.get(member) != self._urls.get(member)
            if row_changed or member in self._senders.removed:
                del self._newcomers[member]
        self._urls = urls
        wanted = {
            member: tuple(peer_urls)
            for member, peer_urls in {**urls, **self._newcomers}.items()
            if member != self.member and peer_urls
        }
        outdated = [
            member for member, peer in self._peers.items() if wanted.get(member) != peer.urls
        ]
        for member in outdated:
            peer = self._peers.pop(member)
            self.remove(peer.urgent)
            self.remove(peer.bulk)
            self.poll.unregister(peer.urgent_monitor.socket.FD)
            self.poll.unregister(peer.bulk_monitor.socket.FD)
            peer.close()
        meters.set_peers(wanted)
        for member, peer_urls in wanted.items():
            if member not in self._peers:
                peer = _PeerConnections(
                    self._context, member, peer_urls, self._endpoints, self._library
                )
                self._peers[member] = peer
                self.add(peer.urgent)
                self.add(peer.bulk)
                self.poll.register(peer.urgent_monitor.socket.FD, select.EPOLLIN)
                self.poll.register(peer.bulk_monitor.socket.FD, select.EPOLLIN)
                self._start_lookups(peer)
        self._endpoints.keep(url for urls in wanted.values() for url in urls)

    def _start_lookups(self, peer: _PeerConnections) -> None:
        for host in peer.named.values():
            self._resolver.start(host)

    def _wake(self) -> None:
        """Makes the owner's thread call `_on_lookup`. Any thread may call this."""
        with contextlib.suppress(OSError):  # this object has been closed
            self._answering.send(b"!", socket.MSG_DONTWAIT)

    def _on_lookup(self) -> None:
        """Dials the members that are not connected, if a lookup has finished."""
        try:
            self._answered.recv(4096, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        for peer in self._peers.values():
            if peer.health.reached:
                continue
            for url, host in peer.named.items():
                answer = self._resolver.last(host)
                if answer and answer.found:
                    peer.dial(url, answer.found)
                elif answer:
                    self._warn(f"no connection to {url}: DNS has no address for {host}")

    def set_known(self, removed: frozenset[int], starts: Mapping[int, int], format: int) -> None:
        """Sets the ids of removed members, the last known member incarnations, and the format
        in force."""
        self.accepted.clear()
        for peer in self._peers.values():
            peer.headers.clear()
        self._senders.on_member_table(removed, starts, format)
        if not removed.isdisjoint(self._newcomers):
            self.set_members(self._urls)

    def reached(self) -> list[int]:
        """Returns the members that are connected."""
        return [member for member, peer in self._peers.items() if peer.health.reached]

    # --- sending --------------------------------------------------------------------------------

    def send(self, member: int, kind: int, payload: bytes, urgent: bool = False) -> bool:
        """Queues a frame. Returns False if the peer is not connected, or its queue is full.

        A Raft message is also dropped if the link is blocked, or the peer is unresponsive.
        """
        peer = self._peers.get(member)
        if peer is None or (kind == _MESSAGE and (peer.health.blocked or peer.health.hung)):
            return False
        if (header := peer.headers.get(kind)) is None:
            fields = PeerHeader(kind, self.cluster, self.member, member, self.incarnation)
            header = peer.headers[kind] = fields.encode(self._senders.format)
        io = peer.urgent if urgent else peer.bulk
        if len(payload) < PART_BYTES:
            queued = io.send(header, payload)
        else:
            queued = peer.send_large(io, header, payload)
        if not queued:
            self.dropped += 1
        return queued

    def reply(self, to: ReceivedFrame, kind: int, payload: bytes) -> None:
        """Responds on the connection that a frame arrived on, if that is still open."""
        self._send_back(to.route, to.sender, kind, payload)

    def _send_back(self, route: bytes, member: int, kind: int, payload: bytes) -> None:
        header = PeerHeader(kind, self.cluster, self.member, member, self.incarnation).encode()
        self.router.on_activity()
        try:
            self._router.send_multipart([route, header + payload], zmq.NOBLOCK)
        except zmq.ZMQError:
            self.dropped += 1

    # --- round trips ----------------------------------------------------------------------------

    def ping(self) -> None:
        """Sends PING to each connected member, to measure round trips and clock skew. Looks up
        the names of the others again, because they may have moved. Call it once a second."""
        self._forget_silent_newcomers()
        own_urls = tuple(self._urls.get(self.member, ()))
        for member, peer in self._peers.items():
            peer.health.on_round(own_urls)
            self._probe_if_blocked(member, peer)
            if not peer.health.reached:
                peer.on_unreached_round()
                self._start_lookups(peer)
        ping = Ping(monotonic_us(), _ping_table(self.member, own_urls)).encode()
        for member in self.reached():
            self.send(member, PeerFrame.PING, ping, urgent=True)

    def _probe_if_blocked(self, member: int, peer: _PeerConnections) -> None:
        if peer.health.take_probe():
            _notice_new_connection(peer.bulk)
            self.send(member, PeerFrame.PING, _PROBE.encode())

    def _forget_silent_newcomers(self) -> None:
        missed = {member: self._missed_pings.get(member, 0) + 1 for member in self._newcomers}
        self._missed_pings = missed
        if silent := [member for member in missed if missed[member] > NEWCOMER_ROUNDS]:
            for member in silent:
                del self._newcomers[member]
            self.set_members(self._urls)

    def on_ping(self, frame: ReceivedFrame) -> None:
        """Echoes a PING, and connects to its sender if that is new or has moved (invariant 5)."""
        ping = Ping.decode(frame.payload)
        self._missed_pings.pop(frame.sender, None)
        if frame.sender not in (*self._newcomers, *self.reached()):
            for row in decode_members(ping.table):
                if row.id == frame.sender and (urls := self._urls_to_try(row)):
                    self._newcomers[row.id] = urls
                    self.set_members(self._urls)
                    break
        pong = Pong(ping.sent_us, wall_us()).encode()
        is_sent = self.send(frame.sender, PeerFrame.PONG, pong, urgent=True)
        if not is_sent and ping.sent_us == _PROBE.sent_us:
            # After a reset, this member's own connection may not be back yet, so it responds on the
            # sender's. Otherwise the sender would block the link until its next MTU probe, a second
            # later, and that is long enough to cause an election.
            self.reply(frame, PeerFrame.PONG, pong)

    def _urls_to_try(self, sender: Member) -> tuple[str, ...]:
        """Returns the URLs for the sender of a PING, or () if the PING changes nothing."""
        if sender.id not in self._peers:
            return sender.peer_urls if len(self._peers) < MEMBERS_MAX else ()
        # The table's URLs stay, because the sender may be the one that lags.
        taken = {url for urls in self._urls.values() for url in urls}
        new = [url for url in sender.peer_urls if url not in taken]
        return (*self._urls[sender.id], *new) if new else ()

    def on_pong(self, frame: ReceivedFrame) -> None:
        """Records an MTU probe's success, or a round-trip time and the skew of the wall clocks."""
        pong = Pong.decode(frame.payload)
        if (peer := self._peers.get(frame.sender)) is None:
            return
        now_us = wall_us()
        took = monotonic_us() - pong.sent_us
        if pong.sent_us == _PROBE.sent_us:
            peer.health.on_probe_passed()
            self.reconnected.add(frame.sender)
        elif 0 <= took <= ROUND_TRIP_US_MAX:
            metrics.PEER_ROUND_TRIP_TIME.observe(took * 1000, series=peer.series)
            # The peer read its clock at some time during the trip, so a slow link is no skew.
            skew_us = max(0, pong.wall_us - now_us, now_us - took - pong.wall_us)
            metrics.PEER_CLOCK_SKEW.set(skew_us, peer.series)
            peer.health.on_response(skew_us)

    # --- receiving ------------------------------------------------------------------------------

    def receive(self) -> list[ReceivedFrame]:
        """Returns the frames that have arrived and were accepted. Blocking: never."""
        frames = []
        for io, parts in self.read():
            if io is self.router:
                route = parts.pop(0)
            else:
                route = b""
                parts = split_reply(parts[0])
            if len(parts) > 2:
                parts = _join(parts)
            header = self.accepted.get(parts[0]) if len(parts) == 2 else None
            if header is None:
                header = self._check(route, parts)
            if header is None:
                continue
            frame = ReceivedFrame(header.sender, header.kind, parts[1], route, header.sender_format)
            if (peer := self._peers.get(frame.sender)) is not None:
                _RECEIVED_BYTES.add(len(parts[0]) + len(parts[1]), peer.series)
                if peer.health.blocked and frame.kind == _MESSAGE:
                    continue
            frames.append(frame)
        if self.take_wakeup():
            self._on_lookup()
            for member, peer in self._peers.items():
                self._on_monitor(member, peer)
        return frames

    def _on_monitor(self, member: int, peer: _PeerConnections) -> None:
        """Notices if a connection to a member has opened or closed."""
        was_reached, worked = peer.health.reached, peer.health.works
        # The bulk one goes first, so that the loss of both connections leaves no block.
        if peer.handle_bulk_events():
            self._probe_if_blocked(member, peer)
        port_refused = peer.handle_urgent_events()
        if port_refused:
            self.gone.add(member)
        if peer.health.works and not worked:
            self.reconnected.add(member)
        if peer.health.reached and not was_reached:
            # This is etcd's text. The scripts of a widely used etcd image wait for it.
            log.info(
                "established TCP streaming connection with remote peer",
                extra={"fields": {"remote-peer-id": f"{member:x}"}},
            )
        elif was_reached and not peer.health.reached:
            log.warning(
                "lost TCP streaming connection with remote peer",
                extra={"fields": {"remote-peer-id": f"{member:x}"}},
            )

    def _check(self, route: bytes, parts: list[bytes]) -> PeerHeader | None:
        """Checks a header that is not cached. Returns None to drop the frame."""
        if len(parts) != 2:
            self._refuse(route, FrameRefusal(0, "a frame must have a header and a payload"))
            return None
        header = self._senders.check(parts[0])
        if isinstance(header, FrameRefusal):
            self._refuse(route, header)
            return None
        if header.kind == PeerFrame.REFUSED:
            why = parts[1][:200].decode(errors="replace")
            self._warn(f"member {header.sender:x} refuses this member: {why}")
            if (peer := self._peers.get(header.sender)) is not None:
                peer.health.on_response()
            return None
        # Anyone may send CLUSTER_REQUEST under any id, so those headers must not fill the cache.
        if header.kind != PeerFrame.CLUSTER_REQUEST and len(self.accepted) < ACCEPTED_MAX:
            self.accepted[parts[0]] = header
        return header

    def _refuse(self, route: bytes, refusal: FrameRefusal) -> None:
        sender, why, kind = refusal
        self._warn(f"a peer that claims to be member {sender:x} is refused: {why}")
        if (peer := self._peers.get(sender)) is not None:
            metrics.PEER_RECEIVE_FAILURES.add(1, peer.series)
        if route:
            self._send_back(route, sender, kind, why.encode())

    def _warn(self, text: str) -> None:
        if self._repeats.should_log(text):
            log.warning(text)

    def close(self) -> None:
        """Closes all sockets and discards queued frames."""
        for peer in self._peers.values():
            peer.close()
        self._router.close(linger=0)
        self._endpoints.close()
        self.poll.close()
        self._answered.close()
        self._answering.close()
