# distutils: language = c++
"""In-process clients of a gateway's dispatcher, for the simulator. They replace the native port."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_clear, kv_buf_free
from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.codec.envelope cimport STATE_REFUSED
from kvnode._core.shared.codes cimport CODE_UNKNOWN_KIND, Code
from kvnode.server.gateway.context.request_handle cimport NO_VALUES, RequestHandle, SessionPosition
from kvnode.server.gateway.dispatch.dispatcher cimport Dispatcher
from kvnode.server.gateway.responses.responses cimport ResponseWriter
from kvnode.server.gateway.writes.proposer cimport Write


cdef class LocalClients(ResponseWriter):
    """Passes each response to its request's callback at once."""

    cdef kv_buf body
    cdef dict pending
    cdef uint32_t last_id
    cdef readonly bint has_waited  # in a callback: the write scheduler has delayed this write

    def __cinit__(self):
        self.pending = {}

    def __dealloc__(self):
        kv_buf_free(&self.body)

    def send(
        self,
        Dispatcher dispatcher not None,
        int kind,
        bytes body not None,
        uint32_t user,
        uint64_t session,
        uint64_t sequence,
        done,
        is_wanted=lambda: True,
        on_read=lambda: None,
    ):
        """Hands over a request, and later calls `done(code, refused, body)`.

        A read has the sequence 0. A write is the only open one of its session. A change of users
        is proposed in the client's session too, so that it can be retried.
        `is_wanted()` returns whether the client is still connected.
        `on_read()` is called when a read begins, and again when a long read ends.
        """
        cdef SessionPosition position = SessionPosition(session, sequence, sequence)
        self.last_id += 1
        self.pending[self.last_id] = done, is_wanted, on_read
        cdef RequestHandle ref = self.local_handle(self.last_id, user)
        cdef Write write
        cdef Code code = dispatcher.take(&ref, kind, &position, body, len(body))
        if code == CODE_UNKNOWN_KIND:
            write = Write(
                ref=&ref,
                kind=kind,
                position=&position,
                body=slice_of(body),
                scans=0,
                deadline=dispatcher.proposer.deadlines.current(),
                response_memory=NO_VALUES,
                response_bytes=0,
            )
            dispatcher.proposer.add_write(&write)
        elif code:
            self.refuse(&ref, code)

    cdef bint alive(self, const RequestHandle *ref) noexcept:
        _, is_wanted, _ = self.pending[ref.id]
        return is_wanted()

    cdef kv_buf *open_response(self, const RequestHandle *ref) except NULL:
        _, _, on_read = self.pending[ref.id]
        on_read()
        kv_buf_clear(&self.body)
        return &self.body

    cdef int undo_response(self, const RequestHandle *ref) except -1:
        return 0

    cdef int close_response(self, const RequestHandle *ref, Code code) except -1:
        return self.respond(ref, code, 0, self.body.p, 0 if code else self.body.n)

    cdef int respond(
        self, const RequestHandle *ref, Code code, int state, const uint8_t *p, size_t n
    ) except -1:
        done, _, _ = self.pending.pop(ref.id)
        self.has_waited = ref.wait_reason != 0
        done(code, state == STATE_REFUSED, p[:n])
        return 0
