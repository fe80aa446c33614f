"""The per-frame work of `net/peer_sockets.PeerSockets`: choosing the socket and caching headers.

The subclass owns the sockets and documents the invariants. It provides `header_of`, `send_large`,
`join`, `check`, `on_monitor` and `on_wake` for the rare cases. It may register one descriptor of
its own with `poll`, for `on_wake`.
"""

from kvnode._core.net.event_loop cimport Poller
from kvnode._core.net.sockets cimport EPOLLIN, EVENTS, epoll_event, epoll_wait
from kvnode._core.net.zmq_io cimport SocketIO
from kvnode._core.shared.meters cimport Counter

from kvnode._core.net.peer_header import Incoming, split_reply
from kvnode._core.shared import connection_errors, metrics
from kvnode.base.errors import PeerError

cdef Counter PEER_RECEIVED_BYTES = metrics.PEER_RECEIVED_BYTES

cdef enum:
    LARGE_BYTES = 65536           # payloads of at least this size go to `send_large`
    RECEIVE_MAX = 512

cdef object new_tuple = tuple.__new__       # a named tuple's own constructor is interpreted


cdef class PeerLinks(Poller):
    """A member's listening socket and its sockets to the other members."""

    cdef readonly SocketIO router
    cdef dict peers                     # (urgent, bulk, monitor) sockets by member
    cdef dict sockets                   # by descriptor
    cdef list sources                   # the sockets on which frames can arrive
    cdef readonly dict headers          # encoded outgoing headers by (member, kind)
    cdef readonly dict accepted         # decoded incoming headers by their bytes
    cdef public unsigned long long dropped

    def __init__(self, SocketIO router not None):
        self.router = router
        self.poll.register(router.fd, EPOLLIN)
        self.peers = {}
        self.sockets = {router.fd: router}
        self.sources = [router]
        self.headers = {}
        self.accepted = {}

    def add_peer(self, peer, SocketIO urgent, SocketIO bulk, SocketIO monitor) -> None:
        """Starts to use a member's sockets."""
        cdef SocketIO io
        self.peers[peer] = (urgent, bulk, monitor)
        self.sources += (urgent, bulk)
        for io in self.peers[peer]:
            self.sockets[io.fd] = io
            self.poll.register(io.fd, EPOLLIN)

    def remove_peer(self, peer) -> None:
        """Stops using a member's sockets. Call this before closing them."""
        cdef SocketIO io
        self.sources = [source for source in self.sources if source not in self.peers[peer]]
        for io in self.peers.pop(peer):
            del self.sockets[io.fd]
            self.poll.unregister(io.fd)

    cdef bint has_pending(self) except -1:
        for io in self.sources:
            if (<SocketIO> io).pending():
                return True
        return False

    def send(self, member, int kind, bytes payload, bint urgent=False) -> bool:
        """Queues a frame. Returns False if the peer is unknown, disconnected or its queue full."""
        cdef bint queued
        cdef tuple peer = self.peers.get(member)
        if peer is None:
            return False
        cdef SocketIO io = peer[0 if urgent else 1]
        header = self.headers.get((member, kind))
        if header is None:
            header = self.headers[member, kind] = self.header_of(member, kind)
        if len(payload) < LARGE_BYTES:
            queued = io.send(header, payload)
        else:
            queued = self.send_large(member, io, header, payload)
        if not queued:
            self.dropped += 1
        return queued

    def receive(self) -> list:
        """Returns the accepted frames, at most RECEIVE_MAX per socket. Blocking: never."""
        cdef epoll_event events[EVENTS]
        cdef list frames = []
        cdef SocketIO io
        cdef int i, _count
        for i in range(epoll_wait(self.poll_fd, events, EVENTS, 0)):
            if (io := self.sockets.get(events[i].data.fd)) is not None:
                io.used = True
            else:
                self.on_wake()
        for io in self.sources:
            for _count in range(RECEIVE_MAX):
                # Querying an idle socket would cost several system calls.
                if not io.used or (parts := io.receive()) is None:
                    break
                if io is self.router:
                    self.accept(parts.pop(0), parts, frames)
                else:
                    self.accept(b"", split_reply(parts[0]), frames)
        for member, (_, _, io) in self.peers.items():
            if io.used:
                self.on_monitor(member)
        return frames

    cdef accept(self, route, list parts, list frames):
        """Appends a message to `frames` unless its header is refused."""
        if len(parts) > 2:
            parts = self.join(parts)
        header = self.accepted.get(parts[0]) if len(parts) == 2 else None
        if header is None and (header := self.check(route, parts)) is None:
            return
        kind, _, sender, _, _ = <tuple> header
        frames.append(new_tuple(Incoming, (sender, kind, parts[1], route)))
        if (peer := self.peers.get(sender)) is not None:
            PEER_RECEIVED_BYTES.add(len(parts[0]) + len(parts[1]), (<SocketIO> peer[0]).series)


def deliver(list frames, dict last_seen, double now, dict handlers):
    """Passes each frame to the handler for its kind, and records when its sender was seen."""
    for frame in frames:
        sender = (<tuple> frame)[0]
        if sender in last_seen:         # anyone can invent senders
            last_seen[sender] = now
        if (handler := handlers.get((<tuple> frame)[1])) is not None:
            try:
                handler(frame)
            except PeerError as error:
                connection_errors.report(PeerError(f"a frame of member {sender:x}: {error}"))
