"""Sends and receives the messages between a node's processes, over ZeroMQ.

Each frame has one byte for its kind, and a payload. A single put is sent or received six times, and
pyzmq's overhead would exceed the rest of its work. So this module calls libzmq.
`net/process_sockets` owns the sockets and watches the processes. net/link has the invariants.

Sending never blocks, so a sender must notice by itself that its peer is slow. libzmq doesn't tell
how many bytes it has queued. So each frame counts in the peer's `queued_bytes` until libzmq frees
it.
"""

from cpython.bytes cimport PyBytes_AS_STRING
from libc.errno cimport EHOSTUNREACH
from libc.stdint cimport int64_t, uint8_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcpy

from kvnode.net.event_loop cimport Poller
from kvnode.net.sockets cimport EPOLLIN
from kvnode.net.zeromq.zmq_functions cimport ZMQ_SNDMORE_, ZMQ_SRCFD_, zmq_msg
from kvnode.net.zeromq.zmq_io cimport SocketIO

from collections import namedtuple

cdef extern from *:
    """
    #define kv_shared_add(p, n) __atomic_add_fetch(p, n, __ATOMIC_ACQ_REL)
    """
    int64_t kv_shared_add(int64_t *p, int64_t n) noexcept nogil

GONE = 0  # the kind of the LinkMessage that reports a lost peer
LinkMessage = namedtuple("LinkMessage", ["peer", "kind", "payload"])

cdef object new_tuple = tuple.__new__  # a named tuple's own constructor is interpreted

# It precedes the bytes of each frame that libzmq holds.
cdef struct QueuedFrame:
    int64_t *held  # the `held` of its Peer
    int64_t size


cdef void release(int64_t *held, int64_t size) noexcept nogil:
    if kv_shared_add(held, -size) == 0:
        free(held)


cdef void free_frame(void *data, void *hint) noexcept nogil:
    """libzmq calls this in any thread, once it has written or discarded the frame."""
    cdef QueuedFrame *queued = <QueuedFrame *> hint
    release(queued.held, queued.size)
    free(queued)


cdef class Peer:
    """The process at the other end of a link. `key` is its routing id."""

    cdef readonly object key
    cdef bint has_spoken  # a frame has arrived from it
    # The queued bytes, plus 1 while this object exists. libzmq may hold frames for longer than
    # that, so whoever subtracts the last byte frees the counter.
    cdef int64_t *held

    def __cinit__(self):
        self.held = <int64_t *> malloc(sizeof(int64_t))
        if self.held == NULL:
            raise MemoryError
        self.held[0] = 1

    def __init__(self, key):
        self.key = key

    def __dealloc__(self):
        if self.held != NULL:
            release(self.held, 1)

    cdef void on_first_frame(self) noexcept:
        self.has_spoken = True

    @property
    def queued_bytes(self):
        """The bytes that are queued for it in this process. Only simulated links set it."""
        return kv_shared_add(self.held, 0) - 1

    @queued_bytes.setter
    def queued_bytes(self, size_t size):
        kv_shared_add(self.held, size - self.queued_bytes)


cdef class ProcessLinks(Poller):
    """Sends and receives frames on a ROUTER if `routed`, and else on a DEALER.

    A subclass handles the rare events: `on_first_frame`, `on_unknown_sender`, `lose` and
    `check_peers`.
    """

    cdef readonly SocketIO io
    cdef bint routed
    cdef readonly dict peers  # by routing id, which is b"" on a DEALER
    cdef readonly list inbox  # of LinkMessage, for the next `receive`

    def __init__(self, SocketIO io not None, bint routed):
        self.io = io
        self.routed = routed
        self.peers = {}
        self.inbox = []
        self.poll.register(io.fd, EPOLLIN)

    cdef bint has_pending(self) except -1:
        return len(self.inbox) > 0 or self.io.pending()

    def receive(self) -> list:
        """Returns the frames that have arrived, and GONE for each lost peer. Blocking: never."""
        cdef zmq_msg message
        self.io.z.init(&message)
        try:
            while self.io.receive_part(&message):
                self.accept(&message)
        finally:
            self.io.z.close(&message)
        if not self.inbox:
            # Looking for dead peers takes a system call, so it waits for a call without frames. One
            # will come: the subclass registers each peer's pidfd with `poll`, and a pidfd stays
            # readable once its process has died.
            self.check_peers()
        messages, self.inbox = self.inbox, []
        return messages

    cdef accept(self, zmq_msg *message):
        """Handles the message whose first part is `message`. libzmq delivers all parts at once."""
        cdef SocketIO io = self.io
        cdef bytes route = b""
        cdef Peer peer
        if self.routed:
            # A ROUTER puts the sender's routing id in a part of its own, before the frame.
            route = (<char *> io.z.data(message))[:io.z.size(message)]
            io.receive_part(message)
        cdef char *frame = <char *> io.z.data(message)
        cdef size_t size = io.z.size(message)
        if io.z.more(message) or size == 0:  # it is no frame, so all its parts are dropped
            while io.z.more(message) and io.receive_part(message):
                pass
        elif (peer := self.peers.get(route)) is None:
            self.on_unknown_sender(route, frame[:size])
        else:
            self.inbox.append(new_tuple(LinkMessage, (peer, <uint8_t> frame[0], frame[1:size])))
            if not peer.has_spoken:
                # The first call only sets `has_spoken`. The second gives the subclass the
                # connection's Unix socket, so that it can enlarge the kernel's send buffer. libzmq
                # tells that descriptor with a received message.
                peer.on_first_frame()
                self.on_first_frame(io.z.get(message, ZMQ_SRCFD_))

    def send(self, Peer peer not None, uint8_t kind, *parts) -> None:
        """Queues one frame. It is dropped if the peer is lost, which `receive` reports."""
        if self.peers.get(peer.key) is not peer:
            return
        if not (self.send_route(peer.key) and self.send_frame(peer, kind, parts)):
            self.lose(peer)

    cdef bint send_route(self, bytes route) except -1:
        """Starts a message. Returns False if the ROUTER no longer has this connection."""
        try:
            return not self.routed or self.io.send_part(route, ZMQ_SNDMORE_)
        except OSError as error:
            if error.errno != EHOSTUNREACH:
                raise
            return False

    cdef bint send_frame(self, Peer peer, uint8_t kind, tuple parts) except -1:
        """Joins the parts in memory that counts as queued until libzmq frees it."""
        cdef list pieces = [part if type(part) is bytes else bytes(part) for part in parts]
        # The first byte is the kind.
        cdef Py_ssize_t size = 1, at = 1
        cdef bytes piece
        cdef zmq_msg message
        for piece in pieces:
            size += len(piece)
        cdef QueuedFrame *queued = <QueuedFrame *> malloc(sizeof(QueuedFrame) + size)
        if queued == NULL:
            raise MemoryError
        cdef uint8_t *frame = <uint8_t *> (queued + 1)
        frame[0] = kind
        for piece in pieces:
            memcpy(frame + at, PyBytes_AS_STRING(piece), len(piece))
            at += len(piece)
        if self.io.z.init_data(&message, frame, size, free_frame, queued) < 0:
            free(queued)
            raise MemoryError
        # `free_frame` subtracts the size again, also if the send fails.
        queued[0] = QueuedFrame(peer.held, size)
        kv_shared_add(peer.held, size)
        return self.io.send_message(&message, 0)
