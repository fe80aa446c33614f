"""Sends and receives on a pyzmq socket by calling libzmq directly.

Members and a node's processes exchange many small frames, and pyzmq's overhead per frame exceeds
the work of Raft and the WAL. net/peers/peer_sockets sends large payloads through pyzmq, which can
track them. Only the socket's own thread may use this class.

Invariants:
  1. `send` never blocks, and queues a whole message or nothing. libzmq accepts the first part only
     if it has space for the message, and discards it if the connection closes before the second.
  2. `receive` returns whole messages.
  3. While `used` is false, the descriptor signals the next message. Any operation on the socket may
     consume that signal, so it sets `used`, and `pending()` then queries libzmq.
"""

from libc.errno cimport EAGAIN, EINTR
from libc.stdint cimport uintptr_t
from libc.string cimport memcpy

from kvnode._core.shared.meters cimport Counter
from kvnode.net.zeromq.zmq_functions cimport (
    ZMQ_DONTWAIT_,
    ZMQ_EVENTS_,
    ZMQ_POLLIN_,
    ZMQ_SNDMORE_,
    zmq_load,
    zmq_msg,
)

import os

from kvnode._core.shared import meters, metrics

cdef enum:
    COPIED_PARTS = 3  # a routing ID, a header and a small payload

cdef Counter PEER_SENT_BYTES = metrics.PEER_SENT_BYTES
cdef Counter PEER_SEND_FAILURES = metrics.PEER_SEND_FAILURES


cdef class SocketIO:
    """Wraps a pyzmq `socket`. `functions` is the result of `net/zeromq/zmq_library.functions()`."""

    def __init__(self, functions, socket, int series=meters.NO_PEER):
        zmq_load(&self.z, functions)
        self.socket = socket
        self.handle = <void *> <uintptr_t> socket.underlying
        self.fd = socket.FD
        self.used = True
        self.series = series

    cpdef void on_activity(self) noexcept:
        """Notes that the descriptor has signalled, or that pyzmq has used `socket`."""
        self.used = True

    cdef bint send_message(self, zmq_msg *message, int flags) except -1:
        """Takes over `message`. Returns False if the queue is full or no peer is connected."""
        self.used = True
        while self.z.send(message, self.handle, flags | ZMQ_DONTWAIT_) < 0:
            code = self.z.err()
            if code != EINTR:
                self.z.close(message)
                if code == EAGAIN:
                    return False
                raise OSError(code, os.strerror(code))
        return True

    cdef bint receive_part(self, zmq_msg *message) except -1:
        """Replaces `message` by the next part. Returns False if the socket is empty."""
        self.used = True
        while self.z.recv(message, self.handle, ZMQ_DONTWAIT_) < 0:
            code = self.z.err()
            if code == EAGAIN:
                self.used = False
                return False
            if code != EINTR:
                raise OSError(code, os.strerror(code))
        return True

    cdef bint send_part(self, bytes part, int flags) except -1:
        """Like `send_message`, for a copy of `part`."""
        cdef zmq_msg message
        if self.z.init_size(&message, len(part)) < 0:
            raise MemoryError
        memcpy(self.z.data(&message), <const char *> part, len(part))
        return self.send_message(&message, flags)

    cpdef bint send(self, bytes header, bytes payload) except -1:
        """Sends a message of two parts. Returns False if it was dropped."""
        if self.send_part(header, ZMQ_SNDMORE_) and self.send_part(payload, 0):
            PEER_SENT_BYTES.add(len(header) + len(payload), self.series)
            return True
        PEER_SEND_FAILURES.add(1, self.series)
        return False

    cpdef bint pending(self):
        """Returns whether a message may be waiting that the descriptor does not signal."""
        cdef int events = 0
        cdef size_t n = sizeof(int)
        # A failed query may still have consumed the signal, so it leaves `used` set.
        if self.used and self.z.option(self.handle, ZMQ_EVENTS_, &events, &n) == 0:
            self.used = (events & ZMQ_POLLIN_) != 0
        return self.used

    cpdef list receive(self):
        """Returns the parts of the next message, or None if the socket is empty.

        Parts after the first COPIED_PARTS are `zmq.Frame`s, because the caller joins them anyway.
        """
        cdef zmq_msg message
        cdef list parts = []
        self.z.init(&message)
        try:
            while self.receive_part(&message):
                parts.append((<char *> self.z.data(&message))[:self.z.size(&message)])
                if not self.z.more(&message):
                    return parts
                if len(parts) == COPIED_PARTS:
                    return parts + self.socket.recv_multipart(ZMQ_DONTWAIT_, copy=False)
            return None
        finally:
            self.z.close(&message)

    def close(self) -> None:
        """Closes the socket. Afterwards, sending and receiving raise OSError."""
        self.handle = NULL
        self.socket.close()
