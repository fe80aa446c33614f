"""Response writers: one interface for answering native clients, gRPC streams and Python.

Code that executes a request need not know its protocol. It answers through a RequestHandle, which
names a response writer and identifies the request to it. Responses are sent by the next `flush`.

Invariants:
  1. A RequestHandle can outlive its client, so `alive` is checked before the client is touched.
  2. A writer's number never changes.
  3. A writer has at most one open response (`open_response`) at a time.
"""

from kvnode._core.bytes.buf cimport (
    kv_buf_free,
    kv_buf_trim,
    kv_get_varint,
    kv_put_bytes,
    kv_rd,
    kv_rd_init,
    kv_rd_left,
)
from kvnode._core.codec.envelope cimport STATE_EXECUTED, STATE_REFUSED
from kvnode._core.codec.field_numbers cimport TAG_RESPONSE_HEADER_REVISION
from kvnode._core.shared.codes cimport (
    CODE_APPLIED,
    CODE_OK,
    CODE_TOO_MUCH_WORK,
    KIND_RANGE_STREAM,
    KIND_TXN,
)

from kvnode._core.shared.refusals import report_if_limit
from kvnode.base.codes import STATUS
from kvnode.base.errors import AppliedError
from kvnode.server.gateway.grpc.calls import status_of

cdef enum:
    KEEP_BYTES = 1 << 20  # a buffer up to this size is kept for reuse

cdef int applied_status = STATUS[CODE_APPLIED][0]


cdef class ResponseWriter:
    """The abstract base class of response writers."""

    cdef void on_added(self, uint32_t number, MemoryAccounts accounts) noexcept:
        self.number = number
        self.accounts = accounts

    cdef bint alive(self, const RequestHandle *ref) noexcept:
        """Whether the client is still waiting for the response."""
        return False

    cdef int respond(
        self, const RequestHandle *ref, Code code, int state, const uint8_t *p, size_t n
    ) except -1:
        """Queues the response. Each request gets exactly one, unless its client is gone."""
        raise NotImplementedError

    cdef int cover(self, const RequestHandle *ref, Reservation *reservation) except -1:
        """Takes over the reservation for the large response that is queued next, until it is sent.

        `*reservation` is unused afterwards.
        """
        self.accounts.pools.release(reservation)
        return 0

    cdef int respond_whole(self, const RequestHandle *ref, kv_buf *body) except -1:
        """Queues a read's result. To save a copy, the writer may swap `body` for another buffer."""
        return self.respond(ref, CODE_OK, STATE_EXECUTED, body.p, body.n)

    cdef kv_buf *open_response(self, const RequestHandle *ref) except NULL:
        """Returns a buffer to append the response to.

        Then call close_response, or undo_response to answer later.
        """
        raise NotImplementedError

    cdef int close_response(self, const RequestHandle *ref, Code code) except -1:
        """Queues the open response. Its body is discarded unless `code` is CODE_OK."""
        raise NotImplementedError

    cdef int undo_response(self, const RequestHandle *ref) except -1:
        raise NotImplementedError

    cdef int refuse(self, const RequestHandle *ref, Code code, bytes detail=b"") except -1:
        return self.respond(ref, code, STATE_REFUSED, detail, len(detail))

    cdef bint flush(self) except? True:
        """Sends the queued responses. Returns True if it must be called again soon."""
        return False


cdef class ResponseWriters:
    """The writers of one gateway, by number, and the accounts of their clients."""

    def __cinit__(self, MemoryAccounts accounts not None):
        self.accounts = accounts
        self.slow = SlowRequests(self.accounts)
        self.writers = []

    def add(self, ResponseWriter writer not None) -> None:
        """Registers a writer. This must happen before it creates any RequestHandle."""
        writer.on_added(len(self.writers), self.accounts)
        self.writers.append(writer)

    def flush(self) -> bool:
        """Flushes all writers. Returns True if it must be called again soon."""
        cdef bint retry = False
        for writer in self.writers:
            if (<ResponseWriter> writer).flush():
                retry = True
        return retry


cdef bytes applied_text(int kind, const uint8_t *p, size_t n):
    """Returns the text for APPLIED, given the response's header and `succeeded`.

    APPLIED is the error for a write that was executed, but whose response is lost, for example
    because it was too large to hold. Only the start of the response is left, so that the client
    still learns the revision, and which branch of a Txn ran:

        0a 02    field 1, the header; p[1] is its length, which is below 128
        18 07    the header's fields, all varints; here only the revision, 7
        10 01    field 2 of a TxnResponse, `succeeded`; absent if it is false
    """
    cdef kv_rd reader
    kv_rd_init(&reader, p, n)
    fields = {}
    # The header's length is a varint too, so all the bytes can be read as pairs of varints.
    while kv_rd_left(&reader) and not reader.bad:
        tag = kv_get_varint(&reader)
        fields[tag] = kv_get_varint(&reader)
    succeeded = None
    if kind == KIND_TXN and n > 1:
        succeeded = n > 2 + <size_t> p[1]  # the field follows the header only if it is true
    return str(AppliedError(fields.get(TAG_RESPONSE_HEADER_REVISION, 0), succeeded)).encode()


cdef class GrpcResponseWriter(ResponseWriter):
    """Writes responses to gRPC streams. A RequestHandle's id is the method's KIND_*."""

    def __cinit__(self, CallTransport calls not None):
        self.calls = calls

    cdef int request_turn(self, wake) except -1:
        """Calls `wake()`, unless that has been done since the last flush."""
        if not self.awake:
            self.awake = True
            wake()
        return 0

    cdef bint alive(self, const RequestHandle *ref) noexcept:
        return self.calls.alive(call_of(ref))

    cdef int cover(self, const RequestHandle *ref, Reservation *reservation) except -1:
        self.calls.cover(call_of(ref), reservation)
        return ResponseWriter.cover(self, ref, reservation)  # the call may have ended

    cdef int respond(
        self, const RequestHandle *ref, Code code, int state, const uint8_t *p, size_t n
    ) except -1:
        if code == CODE_APPLIED:
            return self.calls.finish(call_of(ref), applied_status, applied_text(ref.id, p, n))
        if code == CODE_TOO_MUCH_WORK and n:  # etcd lacks this error, so its text may have a detail
            report_if_limit(code)
            status, text = status_of(code)
            return self.calls.finish(call_of(ref), status, text + b": " + p[:n])
        if code == CODE_OK and self.alive(ref):
            kv_put_bytes(self.calls.begin_message(call_of(ref)), p, n)
            self.calls.end_message(call_of(ref))
        return self.calls.finish_code(call_of(ref), code, streaming=ref.id == KIND_RANGE_STREAM)

    cdef kv_buf *open_response(self, const RequestHandle *ref) except NULL:
        return self.calls.begin_message(call_of(ref))

    cdef int close_response(self, const RequestHandle *ref, Code code) except -1:
        if code == CODE_OK:
            self.calls.end_message(call_of(ref))
        else:
            self.calls.undo_message(call_of(ref))
        return self.calls.finish_code(call_of(ref), code)

    cdef int undo_response(self, const RequestHandle *ref) except -1:
        return self.calls.undo_message(call_of(ref))

    cdef bint flush(self) except? True:
        # No retry is needed: the streams request another flush themselves.
        self.awake = False
        self.calls.flush()
        return False


cdef class OwnResponses(ResponseWriter):
    """Collects the responses to Python's requests. A RequestHandle's id is the caller's token."""

    cdef kv_buf body
    cdef list responses
    cdef dict callers  # by token

    def __cinit__(self):
        self.responses = []
        self.callers = {}

    def __dealloc__(self):
        kv_buf_free(&self.body)

    def set_caller(self, uint32_t token, caller) -> None:
        """Records that a request is made for a client, who waits while `caller.open` is true."""
        self.callers[token] = caller

    cdef bint alive(self, const RequestHandle *ref) noexcept:
        # A proposal is resent only while a caller waits. The node's own requests always count as
        # awaited.
        return ref.id not in self.callers or self.callers[ref.id].open

    cdef kv_buf *open_response(self, const RequestHandle *ref) except NULL:
        kv_buf_trim(&self.body, KEEP_BYTES)
        return &self.body

    cdef int close_response(self, const RequestHandle *ref, Code code) except -1:
        return self.respond(ref, code, STATE_EXECUTED, self.body.p, 0 if code else self.body.n)

    cdef int undo_response(self, const RequestHandle *ref) except -1:
        kv_buf_trim(&self.body, KEEP_BYTES)
        return 0

    cdef int respond(
        self, const RequestHandle *ref, Code code, int state, const uint8_t *p, size_t n
    ) except -1:
        self.callers.pop(ref.id, None)
        self.responses.append((ref.id, code, p[:n]))
        return 0

    @property
    def wants_turn(self) -> bool:
        """Whether `take_responses` would return any."""
        return bool(self.responses)

    def take_responses(self) -> list:
        """Returns [(token, code, body)] for the responses since the last call."""
        responses, self.responses = self.responses, []
        return responses
