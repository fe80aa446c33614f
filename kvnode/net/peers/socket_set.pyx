"""Reads from many ZeroMQ sockets through one descriptor. net/peers/peer_sockets owns them.

A member has sockets for all its peers, and most are idle at any moment. One epoll call finds those
that have signalled. But ZeroMQ signals only a change, and any operation on a socket may consume
that signal. So a socket counts as `used` from then on, and is read until it is found empty.
"""

from kvnode.net.event_loop cimport Poller
from kvnode.net.sockets cimport EPOLLIN, EVENTS, epoll_event, epoll_wait
from kvnode.net.zeromq.zmq_io cimport SocketIO

cdef enum:
    RECEIVE_MAX = 512


cdef class SocketSet(Poller):
    """Sockets that are polled together. The owner may register other descriptors with `poll`."""

    def __init__(self):
        self.sockets = []

    def add(self, SocketIO io not None) -> None:
        """Starts to read a socket."""
        self.sockets.append(io)
        self.poll.register(io.fd, EPOLLIN)

    def remove(self, SocketIO io not None) -> None:
        """Stops reading a socket. Call this before closing it."""
        self.sockets.remove(io)
        self.poll.unregister(io.fd)

    cdef bint has_pending(self) except -1:
        for io in self.sockets:
            if (<SocketIO> io).pending():
                return True
        return False

    cpdef list read(self):
        """Returns (socket, parts) of at most RECEIVE_MAX messages per socket. Blocking: never."""
        cdef epoll_event events[EVENTS]
        cdef list messages = []
        cdef SocketIO io
        cdef int i, _count
        for i in range(epoll_wait(self.poll_fd, events, EVENTS, 0)):
            for io in self.sockets:
                if io.fd == events[i].data.fd:
                    io.on_activity()
                    break
            else:
                # This is not a socket's descriptor, but one that the owner has registered.
                self.woken = True
        for io in self.sockets:
            for _count in range(RECEIVE_MAX):
                # Querying an idle socket would cost several system calls.
                parts = io.receive() if io.used else None
                if parts is None:
                    break
                messages.append((io, parts))
        return messages

    cpdef bint take_wakeup(self) noexcept:
        """Returns whether `read` has found another descriptor readable since the last call."""
        cdef bint woken = self.woken
        self.woken = False
        return woken
