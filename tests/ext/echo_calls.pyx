"""Echo methods for testing and benchmarking CallTransport in isolation.

| method | what it does |
|---|---|
| ECHO | echoes one message |
| CHAT | echoes every message until the client half-closes |
| LONG | given a decimal N, sends one message of N bytes, in chunks as space allows |
| FLOOD | given a decimal N, sends N messages of 1 KiB as space allows |
| SHARED | encodes each message once and sends it to every open call of this method |
"""

from libc.stdint cimport int64_t, uint8_t
from libc.string cimport memcpy, memset

from kvnode._core.bytes.buf cimport kv_put_bytes
from kvnode.server.gateway.grpc.calls cimport (
    CallHandle,
    CallTransport,
    MethodHandler,
    SharedBytes,
    shared_drop,
    shared_new,
)

ECHO, CHAT, LONG, FLOOD, SHARED = range(5)

cdef enum:
    CHUNK_BYTES = 65536
    FLOOD_BYTES = 1024


cdef class EchoMethods(MethodHandler):
    """If `log` is a list, each upcall appends (upcall, method, call number) to it."""

    cdef CallTransport calls
    cdef dict left  # call number -> bytes or messages that are still to be sent
    cdef dict members  # open SHARED calls: number -> generation
    cdef uint8_t chunk[CHUNK_BYTES]
    cdef public object log

    def __cinit__(self, CallTransport calls not None, log=None):
        self.calls = calls
        self.left = {}
        self.members = {}
        self.log = log
        memset(self.chunk, 0x78, CHUNK_BYTES)

    cdef int note(self, str what, CallHandle call, int method) except -1:
        if self.log is not None:
            self.log.append((what, method, call.number))
        return 0

    cdef int on_open(self, CallHandle call, int method) except -1:
        self.note("open", call, method)
        if method == 4:
            self.members[call.number] = call.reuse_count
        return 0

    cdef int on_message(self, CallHandle call, int method, const uint8_t *p, size_t n) except -1:
        cdef SharedBytes *m
        self.note("message", call, method)
        if method == 0 or method == 1:
            kv_put_bytes(self.calls.begin_message(call), p, n)
            self.calls.end_message(call)
            if method == 0:
                self.calls.finish(call, 0, b"")
        elif method == 4:
            m = shared_new(n)
            memcpy(m.data, p, n)
            for number, reuse_count in self.members.items():
                self.calls.send_shared(CallHandle(number, reuse_count), p, 0, m)
            shared_drop(m)
        else:
            self.left[call.number] = int(p[:n])
            if method == 2:
                self.calls.begin_long(call, int(p[:n]))
            self.advance(call, method)
        return 0

    cdef int advance(self, CallHandle call, int method) except -1:
        cdef int64_t left = self.left[call.number], n
        while left and self.calls.request_space(call) > 0:
            if method == 2:
                n = min(left, <int64_t> CHUNK_BYTES)
                self.calls.add_long(call, self.chunk, n)
                left -= n
            else:
                kv_put_bytes(self.calls.begin_message(call), self.chunk, FLOOD_BYTES)
                self.calls.end_message(call)
                left -= 1
        self.left[call.number] = left
        if left == 0:
            del self.left[call.number]
            self.calls.finish(call, 0, b"")
        return 0

    cdef int on_half_close(self, CallHandle call, int method) except -1:
        self.note("half_close", call, method)
        self.members.pop(call.number, None)
        return self.calls.finish(call, 0, b"")

    cdef int on_gone(self, CallHandle call, int method) except -1:
        self.note("gone", call, method)
        self.left.pop(call.number, None)
        self.members.pop(call.number, None)
        return 0

    cdef int on_space(self, CallHandle call, int method) except -1:
        self.note("space", call, method)
        return self.advance(call, method)
