"""In-process calls that collect responses in Python lists, to test and measure a MethodHandler.

LocalCalls replaces a gateway's h2.Http2. A stream is full once it holds `limit` unread bytes.
Reading them triggers on_space, as a draining transport would.

Invariants: upcalls happen inside the methods below, never inside a downcall.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_free, kv_buf_init, kv_buf_clear
from kvnode.server.gateway.grpc.calls cimport CallHandle, CallTransport, MethodHandler, SharedBytes


cdef class Stream:
    """One open call."""

    cdef CallHandle call
    cdef MethodHandler methods
    cdef int number
    cdef bint full
    cdef list messages
    cdef readonly object status
    cdef readonly unsigned long long pending


cdef class LocalCalls(CallTransport):
    """`limit` is the capacity of each stream in bytes. `caller` is the user making the calls, or 0
    for none."""

    cdef dict streams
    cdef uint32_t next_number
    cdef kv_buf buf
    cdef bint discard
    cdef public long long limit
    cdef public uint32_t caller
    cdef readonly unsigned long long sent
    cdef readonly unsigned long long sent_bytes

    def __cinit__(self, long long limit=1 << 20, bint discard=False):
        self.streams = {}
        self.limit = limit
        self.discard = discard
        kv_buf_init(&self.buf)

    def __dealloc__(self):
        kv_buf_free(&self.buf)

    cdef uint32_t user(self, CallHandle call) noexcept:
        return self.caller

    # --- the client's side

    def open(self, MethodHandler methods not None, int number=0):
        """Opens a call to method `number` and returns its handle."""
        cdef Stream s = Stream()
        s.call.number = self.next_number
        s.call.reuse_count = 7
        s.methods = methods
        s.number = number
        s.messages = []
        self.streams[self.next_number] = s
        self.next_number += 1
        methods.on_open(s.call, number)
        return s.call.number

    def message(self, unsigned int handle, bytes body not None):
        cdef Stream s = self.streams[handle]
        if s.status is None:
            s.methods.on_message(s.call, s.number, body, len(body))

    def half_close(self, unsigned int handle):
        cdef Stream s = self.streams[handle]
        if s.status is None:
            s.methods.on_half_close(s.call, s.number)

    def reset(self, unsigned int handle):
        """Simulates the client resetting the stream."""
        cdef Stream s = self.streams.pop(handle)
        if s.status is None:
            s.methods.on_gone(s.call, s.number)

    def take(self, unsigned int handle, int count=-1):
        """Removes and returns up to `count` messages, which frees space in the stream."""
        cdef Stream s = self.streams[handle]
        cdef list taken = s.messages if count < 0 else s.messages[:count]
        s.messages = [] if count < 0 else s.messages[count:]
        for m in taken:
            s.pending -= len(m)
        if s.full and <int64_t> s.pending < self.limit and s.status is None:
            s.full = False
            s.methods.on_space(s.call, s.number)
        return taken

    def status(self, unsigned int handle):
        """Returns (code, text) if the call has finished, otherwise None."""
        return self.streams[handle].status

    def pending(self, unsigned int handle):
        """Returns the number of unread bytes."""
        return self.streams[handle].pending

    # --- downcalls

    cdef Stream find(self, CallHandle call):
        cdef Stream s = self.streams.get(call.number)
        if s is None or s.call.reuse_count != call.reuse_count or s.status is not None:
            return None
        return s

    cdef bint alive(self, CallHandle call) noexcept:
        return self.find(call) is not None

    cdef int64_t request_space(self, CallHandle call) noexcept:
        cdef int64_t left
        s = self.find(call)
        if s is None:
            return 0
        left = self.limit - <int64_t> (<Stream> s).pending
        if left <= 0:
            (<Stream> s).full = True
        return left

    cdef int put(self, CallHandle call, bytes message) except -1:
        s = self.find(call)
        if s is not None:
            self.sent += 1
            self.sent_bytes += len(message)
            (<Stream> s).messages.append(message)
            (<Stream> s).pending += len(message)
        return 0

    cdef kv_buf *begin_message(self, CallHandle call) except NULL:
        kv_buf_clear(&self.buf)
        return &self.buf

    cdef int end_message(self, CallHandle call) except -1:
        return self.put(call, (<const char *> self.buf.p)[:self.buf.n] if self.buf.n else b"")

    cdef int undo_message(self, CallHandle call) except -1:
        return 0

    cdef int send_shared(
        self, CallHandle call, const uint8_t *head, size_t n, SharedBytes *tail
    ) except -1:
        cdef bytes message
        if self.discard:
            self.sent += 1
            self.sent_bytes += n + tail.n
            return 0
        message = (<const char *> head)[:n] + (<const char *> tail.data)[:tail.n]
        return self.put(call, message)

    cdef int begin_long(self, CallHandle call, uint64_t n) except -1:
        kv_buf_clear(&self.buf)
        raise NotImplementedError

    cdef int finish(self, CallHandle call, int grpc_status, bytes text) except -1:
        s = self.find(call)
        if s is not None:
            (<Stream> s).status = (grpc_status, text.decode())
        return 0

    cdef bint flush(self) except? True:
        return False
