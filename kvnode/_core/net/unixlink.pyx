"""Implements net/link's `Endpoint` with Unix stream sockets. See there for layout and invariants.

A single put crosses four endpoints, which would cost about 60 us in Python.

Each stream has one receive buffer. A frame that is too large for it is read directly into its own
bytes object. Bytes that the socket does not accept are queued until it becomes writable.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.errno cimport EAGAIN, EINTR, errno
from libc.stdint cimport uint8_t, uint32_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcpy, memmove

from kvnode._core.bytes.buf cimport kv_load_u32, kv_store_u32
from kvnode._core.net.sockets cimport (
    EPOLLIN, EPOLLOUT, EVENTS, MSG_DONTWAIT, MSG_NOSIGNAL, epoll_event, epoll_wait, recv, send,
)

import contextlib
import os
import socket

from kvnode.net.link import GONE, Message, Peer

cdef enum:
    VERSION = 1
    PAYLOAD_BYTES_MAX = 1 << 30
    SMALL_BYTES = 16384       # frames up to this size are assembled on the stack and sent at once

cdef object new_tuple = tuple.__new__       # a named tuple's own constructor is interpreted
_SOCKET_BYTES = 4 << 20
_SNDBUFFORCE, _RCVBUFFORCE = 32, 33


cdef inline void put_header(uint8_t *frame, int kind, size_t size) noexcept:
    kv_store_u32(frame, <uint32_t> size)
    kv_store_u32(frame + 4, <uint8_t> kind | VERSION << 8)


cdef inline int kind_of(const uint8_t *frame) noexcept:
    """Returns the frame's kind, or 0 if its version or flags are unknown."""
    return frame[4] if kv_load_u32(frame + 4) >> 8 == VERSION else 0


cdef inline bint is_broken(ssize_t n) noexcept:
    """Returns whether this result of `send` or `recv` means that the connection is lost."""
    return n == 0 or (n < 0 and errno != EAGAIN and errno != EINTR)


cdef class Stream:
    """One connected socket. It closes itself on an error, and its endpoint then reports GONE."""

    def __cinit__(self, UnixEndpoint endpoint not None, sock):
        self.buffer = <uint8_t *> malloc(RECV_BYTES)
        if self.buffer == NULL:
            raise MemoryError
        sock.setblocking(False)
        for force, plain in ((_SNDBUFFORCE, socket.SO_SNDBUF), (_RCVBUFFORCE, socket.SO_RCVBUF)):
            # The FORCE options exceed the system's limit, but they need privileges.
            try:
                sock.setsockopt(socket.SOL_SOCKET, force, _SOCKET_BYTES)
            except OSError:
                with contextlib.suppress(OSError):
                    sock.setsockopt(socket.SOL_SOCKET, plain, _SOCKET_BYTES)
        self.sock = sock
        self.fd = sock.fileno()
        self.peer = Peer(self)
        self.out = []
        self.endpoint = endpoint
        endpoint.streams[self.fd] = self
        endpoint.poll.register(self.fd, EPOLLIN)

    def __dealloc__(self):
        free(self.buffer)

    cdef read(self, list messages):
        """Drains the socket and appends the complete frames to `messages`."""
        cdef uint8_t *target
        cdef size_t space
        while self.fd >= 0:
            if self.big is None:
                target, space = self.buffer + self.filled, RECV_BYTES - self.filled
            else:
                target = <uint8_t *> PyBytes_AS_STRING(self.big) + self.big_at
                space = len(self.big) - self.big_at
            n = recv(self.fd, target, space, MSG_DONTWAIT)
            if is_broken(n):
                self.close()
            if n <= 0:
                return
            if self.big is None:
                self.filled += n
                self.split(messages)
                if <size_t> n < space and self.big is None:
                    return
            elif <size_t> n < space:
                self.big_at += n
            else:
                messages.append(Message(self.peer, self.big_kind, self.big))
                self.big = None

    cdef split(self, list messages):
        """Moves the complete frames from `buffer` to `messages`."""
        cdef size_t size, at = 0, end = self.filled
        cdef uint8_t *p
        while end - at >= HEAD_BYTES:
            p = self.buffer + at
            size = kv_load_u32(p)
            if not kind_of(p) or size > PAYLOAD_BYTES_MAX:
                return self.close()
            if end - at - HEAD_BYTES < size:
                if HEAD_BYTES + size > RECV_BYTES:
                    self.big = PyBytes_FromStringAndSize(NULL, <Py_ssize_t> size)
                    self.big_kind = p[4]
                    self.big_at = end - at - HEAD_BYTES
                    memcpy(PyBytes_AS_STRING(self.big), p + HEAD_BYTES, self.big_at)
                    at = end
                break
            messages.append(new_tuple(Message, (self.peer, p[4], p[HEAD_BYTES:HEAD_BYTES + size])))
            at += HEAD_BYTES + size
        self.filled = end - at
        if at and self.filled:
            memmove(self.buffer, self.buffer + at, self.filled)

    cdef send_frame(self, uint8_t *frame, int kind, size_t size):
        """Sends `frame`, which has HEAD_BYTES of free space and then a payload of `size` bytes."""
        cdef ssize_t n = 0, total = HEAD_BYTES + size
        put_header(frame, kind, size)
        if not self.out:
            n = send(self.fd, frame, total, MSG_DONTWAIT | MSG_NOSIGNAL)
            if is_broken(n):
                return self.close()
        if n < total:
            self.enqueue(frame[max(n, 0):total])
            self.watch_writable()

    cdef enqueue(self, data):
        if len(data):
            self.out.append(data)
            self.peer.backlog += len(data)

    cdef flush(self):
        """Sends as much of the queue as the socket accepts."""
        cdef const unsigned char[::1] view
        cdef Py_ssize_t done = 0
        while done < len(self.out):
            view = self.out[done]
            n = send(self.fd, &view[self.out_at], view.shape[0] - self.out_at,
                     MSG_DONTWAIT | MSG_NOSIGNAL)
            if is_broken(n):
                return self.close()
            if n < 0:
                break
            self.peer.backlog -= n
            self.out_at += n
            if self.out_at == <size_t> view.shape[0]:
                self.out_at = 0
                done += 1
        del self.out[:done]
        self.watch_writable()

    cdef watch_writable(self):
        """Requests EPOLLOUT while the queue is not empty."""
        if self.writing != (len(self.out) > 0):
            self.writing = not self.writing
            self.endpoint.poll.modify(self.fd, EPOLLIN | (EPOLLOUT if self.writing else 0))

    cdef close(self):
        del self.endpoint.streams[self.fd]
        with contextlib.suppress(OSError):
            self.endpoint.poll.unregister(self.fd)
        self.fd = -1
        self.sock.close()
        self.out.clear()
        self.peer.backlog = self.filled = 0
        self.endpoint.gone.append(Message(self.peer, GONE, b""))


cdef class UnixEndpoint(Poller):
    """Create one with `listen` or `connect`."""

    def __cinit__(self):
        self.streams = {}
        self.listener_fd = -1
        self.gone = []

    @classmethod
    def listen(cls, str path):
        """Accepts peers at `path`. Replaces a leftover socket file."""
        cdef UnixEndpoint self = cls()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        self.listener = sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        sock.bind(path)
        os.chmod(path, 0o600)
        sock.listen(64)
        sock.setblocking(False)
        self.listener_fd = sock.fileno()
        self.path = path
        self.poll.register(self.listener_fd, EPOLLIN)
        return self

    @classmethod
    def connect(cls, str path):
        """Returns (endpoint, peer), or None if no process is listening at `path`."""
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            sock.connect(path)
        except (FileNotFoundError, ConnectionRefusedError):
            sock.close()
            return None
        cdef UnixEndpoint self = cls()
        self.outgoing = Stream(self, sock)
        return self, self.outgoing.peer

    cdef bint has_pending(self) except -1:
        return len(self.gone) > 0

    def receive(self) -> list:
        """Returns the frames that have arrived from all peers."""
        cdef epoll_event events[EVENTS]
        # A lost peer is reported before any later frame, which may come from its replacement.
        cdef list messages = self.gone
        cdef Stream stream
        cdef int i
        if self.outgoing is not None:       # there is only one socket, so skip epoll_wait
            if self.outgoing.out:
                self.outgoing.flush()
            self.outgoing.read(messages)
        else:
            for i in range(epoll_wait(self.poll_fd, events, EVENTS, 0)):
                if events[i].data.fd == self.listener_fd:
                    with contextlib.suppress(BlockingIOError):
                        while True:
                            Stream(self, self.listener.accept()[0])
                elif (stream := self.streams.get(events[i].data.fd)) is not None:
                    if events[i].events & EPOLLOUT:
                        stream.flush()
                    if events[i].events & ~EPOLLOUT:
                        stream.read(messages)
        self.gone = []
        return messages

    def send(self, peer, int kind, *parts) -> None:
        """Queues one frame. If the connection is broken, the next `receive` reports it."""
        cdef Stream stream = <Stream?> peer.key
        cdef uint8_t frame[HEAD_BYTES + SMALL_BYTES]
        cdef size_t size = 0, at = HEAD_BYTES
        cdef bytes data
        if stream.fd < 0:
            return
        for part in parts:
            size += len(part)
        if size <= SMALL_BYTES:
            for part in parts:
                data = part if type(part) is bytes else bytes(part)
                memcpy(frame + at, PyBytes_AS_STRING(data), len(data))
                at += len(data)
            stream.send_frame(frame, kind, size)
        else:
            put_header(frame, kind, size)
            stream.enqueue(frame[:HEAD_BYTES])
            for part in parts:
                stream.enqueue(part)
            stream.flush()

    def close(self) -> None:
        """Closes the listener and all connections."""
        for stream in list(self.streams.values()):
            (<Stream> stream).close()
        self.gone.clear()
        if self.listener is not None:
            self.listener.close()
            self.listener_fd = -1
            with contextlib.suppress(OSError):
                os.unlink(self.path)
        self.poll.close()
