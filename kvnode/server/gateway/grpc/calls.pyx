# distutils: language = c++
"""The two abstract classes that connect gRPC streams with the code that serves them.

A method, such as Watch, implements MethodHandler, whose callbacks report what its client does. It
answers through the methods of a CallTransport. So one implementation serves HTTP/2, JSON and native
streams. Everything runs on the gateway's event loop.

Invariants:
  1. After on_gone or finish, no handler callback names that call again.
  2. SharedBytes never change once they have been passed to `send_shared`.
"""

from libc.stdlib cimport free, malloc

from kvnode._core.shared.codes cimport CODE_COUNT, CODE_MALFORMED, CODE_OK

from kvnode._core.shared.refusals import report_if_limit
from kvnode.base.codes import STATUS

cdef list statuses = [(int(STATUS[code][0]), STATUS[code][1].encode()) for code in sorted(STATUS)]
assert sorted(STATUS) == list(range(<int> CODE_COUNT))


cpdef tuple status_of(Code code):
    """Returns (gRPC status, encoded text) for a Code."""
    return statuses[code] if 0 <= code < CODE_COUNT else (GRPC_INTERNAL, b"kvnode: unknown refusal")


cdef SharedBytes *shared_new(size_t n) except NULL:
    """Allocates n bytes for the caller to fill. The caller holds the first reference."""
    cdef SharedBytes *shared = <SharedBytes *> malloc(sizeof(SharedBytes) + n)
    if shared == NULL:
        raise MemoryError
    shared.refs = 1
    shared.sends = 0
    shared.n = <uint32_t> n
    return shared


cdef void shared_drop(SharedBytes *shared) noexcept:
    shared.refs -= 1
    if shared.refs == 0:
        free(shared)


cdef class CallTransport:
    """The streams of a gateway, as their methods see them.

    Each of these methods does nothing if the stream is gone.
    """

    cdef bint alive(self, CallHandle call) noexcept:
        """Whether the stream still accepts messages."""
        return False

    cdef uint32_t account(self, CallHandle call) noexcept:
        """Returns the number of the client's account (memory/accounts)."""
        return 0

    cdef uint32_t user(self, CallHandle call) noexcept:
        """Returns the calling user (admission/admission)."""
        return 0

    cdef uint64_t take_start(self, CallHandle call) noexcept:
        """Returns when the call was opened, in monotonic microseconds.

        From now on, the method reports the call's end.
        """
        return 0

    cdef int report_message(self, CallHandle call, kv_slice body, Code code) except -1:
        """Tells the request log how one message of a stream was answered."""
        return 0

    def count_replay(self, CallHandle call, uint64_t size, uint64_t work) -> None:
        """Charges the history that a new watch reads to its client's rate limit, like a list."""

    def is_native(self, CallHandle call) -> bool:
        """Returns whether an open call came through the native protocol, not gRPC or JSON."""
        return False

    cdef void charge(self, CallHandle call, int64_t n) noexcept:
        """Charges the client for n bytes that the method holds for this call.

        A negative n refunds.
        """
        pass

    cdef int64_t request_space(self, CallHandle call) noexcept:
        """Returns the bytes of small messages that the stream accepts before it is full.

        If that is 0 or less, on_space will follow.
        """
        return 0

    cdef int64_t request_chunk(self, CallHandle call, int64_t n, int64_t bytes_max) except -1:
        """Reserves memory for the next chunk of a large message, which lacks n bytes.

        The chunk may take `bytes_max` bytes. Returns the size to aim for, and `end_output` must
        then follow the chunk. After a result of 0, on_space will follow.
        """
        return max(self.request_space(call), 0)

    cdef bint request_shared(self, CallHandle call, int64_t n, bint is_queued) except -1:
        """The same for n bytes that `send_shared` will send. Returns whether it may.

        is_queued: another stream has queued these bytes, so they take no more memory.
        """
        return self.request_space(call) > 0

    cdef void end_output(self, CallHandle call) noexcept:
        """Frees the part of the stream's reservation that its output has not used."""

    cdef void cover(self, CallHandle call, Reservation *reservation) noexcept:
        """Takes over the granted reservation for a unary response, which is queued next."""

    cdef kv_buf *begin_message(self, CallHandle call) except NULL:
        """Returns a buffer to append one message to. Then call end_message or undo_message."""
        raise NotImplementedError

    cdef int end_message(self, CallHandle call) except -1:
        raise NotImplementedError

    cdef int undo_message(self, CallHandle call) except -1:
        raise NotImplementedError

    cdef int send_shared(
        self, CallHandle call, const uint8_t *head, size_t n, SharedBytes *tail
    ) except -1:
        """Sends a message made of `head` and then the shared bytes (`tail`).

        `head` is copied, and `tail` is referenced until it is sent.
        """
        raise NotImplementedError

    cdef int begin_long(self, CallHandle call, uint64_t n) except -1:
        """Starts a message of n bytes, which add_long supplies in chunks as space allows."""
        raise NotImplementedError

    cdef int add_long(self, CallHandle call, const uint8_t *p, size_t n) except -1:
        raise NotImplementedError

    cdef int finish(self, CallHandle call, int grpc_status, bytes text) except -1:
        """Queues the trailers after the messages and ends the call. on_gone does not follow."""
        raise NotImplementedError

    cdef int finish_code(self, CallHandle call, Code code, bint streaming=False) except -1:
        """Finishes with the status of a Code. `streaming` says that the method is not unary."""
        if code == CODE_OK:
            return self.finish(call, GRPC_OK, b"")
        if self.alive(call):
            report_if_limit(code)
        status, text = status_of(code)
        if code == CODE_MALFORMED:  # grpc-go's texts
            status = GRPC_INTERNAL
            if streaming:
                text = b"grpc: failed to unmarshal the received message"
            else:
                text = b"grpc: error unmarshalling request"
            text += b": proto: cannot parse invalid wire-format data"
        return self.finish(call, status, text)

    cdef bint flush(self) except? True:
        """Writes the queued output. Returns True if some is left."""
        raise NotImplementedError


cdef class MethodHandler:
    """Serves the calls of one or more gRPC methods.

    In each of these callbacks, `method` is the number that the method was routed with.
    """

    cdef int on_open(self, CallHandle call, int method) except -1:
        """Is called when the request headers have arrived."""
        return 0

    cdef int on_message(self, CallHandle call, int method, const uint8_t *p, size_t n) except -1:
        """Is called when a complete message has arrived, and has been decompressed.

        Unless the client streams, this happens once, after the client has half-closed.
        """
        raise NotImplementedError

    cdef int on_half_close(self, CallHandle call, int method) except -1:
        """Is called when a streaming client has sent its last message."""
        return 0

    cdef int on_gone(self, CallHandle call, int method) except -1:
        """Is called when the call was reset or refused, timed out, or lost its connection.

        The method must forget the call.
        """
        return 0

    cdef int on_space(self, CallHandle call, int method) except -1:
        """Is called when the stream has drained, after request_space has returned <= 0."""
        return 0
