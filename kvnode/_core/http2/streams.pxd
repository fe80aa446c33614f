# distutils: language = c++
"""The table of gRPC streams. See streams.pyx."""

from libc.stdint cimport int32_t, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, strlen
from libcpp.deque cimport deque
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.admission.memory_accounts cimport Account, MemoryAccounts
from kvnode._core.admission.admission cimport Admission
from kvnode._core.http2.calls cimport Call, Calls, Methods, Shared

cdef enum:
    RESERVE_BYTES = 32768

# A run of a stream's output.
cdef struct Segment:
    Shared *shared  # NULL: the bytes are the next ones in Stream.out
    size_t n  # bytes left to send

cdef struct Route:
    void *methods  # a Methods; Streams.referenced keeps it alive
    void *path  # a str; likewise
    int method
    bint client_streams
    bint server_streams
    bint wants_metadata
    bint always_open  # exempt from close_calls
    int need  # the permission that it requires: NEED_* of codes.pxd
    bint raw  # for web requests, whose bodies are not gRPC messages
    size_t series  # in the metrics of RPCs
    uint64_t large_bytes  # the size that its messages may have despite max_message_bytes

# The part of a stream that is zeroed between calls.
cdef cppclass CallState:
    Route *route  # NULL if the path is unknown
    void *conn  # the Connection; NULL for a local call
    int32_t id  # the HTTP/2 stream id
    Account *account
    int64_t charged  # bytes charged to the account besides input and output
    uint32_t user
    void *name  # bytes: the user that the client's certificate names; or NULL
    bint has_token  # the token overrides the certificate
    bint needs_leader  # the client wants an error if this member has no leader
    bint gzip
    bint used
    bint opened  # it reached open_call
    bint half_closed  # the client has sent everything
    bint finished  # the trailers are queued
    bint reset  # it was cancelled or lost its connection
    bint truncated  # it finished inside a long message, so RST_STREAM replaces trailers
    bint submitted  # nghttp2 has the response headers
    bint deferred  # nghttp2 is waiting for more output
    bint blocked  # the method is waiting for on_space
    bint delivering  # an upcall is reading `input`
    bint parked  # its messages are waiting for a read index (invariant 5)
    bint in_message  # between begin_message and end_message
    bint timed_by_method  # it is left out of take_slow
    const char *http_status
    int status
    size_t queued  # unsent bytes in all segments
    size_t segments_at  # the first unsent segment
    size_t out_at  # the first unsent byte in `out`
    size_t message_at  # where begin_message started in `out`
    uint64_t long_left  # bytes that add_long still has to supply
    uint64_t started_us
    # Flow control (connection.pyx). Positions count the bytes of the request's DATA frames.
    int64_t received
    int64_t granted  # the sum of the window updates
    int64_t body_end  # a web request's Content-Length
    int64_t reserved  # the size of the large message that it may complete, or 0
    bint wants_window  # in Connection.wanting

cdef cppclass Stream(CallState):
    Call call
    bint touched  # in Streams.touched
    bint unblocked  # in Streams.unblocked
    kv_buf input  # an incomplete request message
    kv_buf metadata  # for each pair: u32 name length, u32 value length, name, value
    kv_buf out
    vector[Segment] segments
    kv_buf text  # the status text, percent-encoded unless the call is local
    Stream *next  # in its connection's list
    Stream **link  # the pointer to it in that list


cdef inline bint is_open(const Stream *stream) noexcept:
    return stream.used and not stream.finished and not stream.reset


cdef inline bint equals(kv_slice text, const char *literal) noexcept:
    return text.n == strlen(literal) and memcmp(text.p, literal, text.n) == 0


cdef int64_t missing_input(const Stream *stream) noexcept
cdef int write_prefix(uint8_t *dst, uint64_t n) except -1
cdef void add_metadata(Stream *stream, kv_slice name, kv_slice value) noexcept
cdef list metadata_of(Stream *stream)


cdef class Streams(Calls):
    cdef vector[Stream *] streams  # by number
    cdef vector[uint64_t] deadlines_us  # by number; dense, so that scanning it is cheap
    cdef vector[Stream *] unused
    cdef vector[Stream *] touched  # streams with new output
    cdef vector[Stream *] unblocked  # streams that are due an on_space
    cdef deque[Route] routes
    cdef dict route_indexes  # by path
    cdef Route *web_route
    cdef list referenced
    cdef readonly MemoryAccounts accounts
    cdef readonly Admission admission
    cdef bint starved  # a stream was limited because the gateway is crowded
    cdef readonly uint64_t max_message_bytes
    cdef readonly bint leader
    cdef int closed_status  # new calls are refused with this status, unless 0
    cdef bytes closed_text
    cdef bint busy  # inside nghttp2 or a flush
    cdef bint flush_requested
    cdef public object on_work
    cdef dict parked  # messages by (number, generation); None: half-close
    cdef public object on_parked
    cdef uint64_t fixed_us
    cdef kv_buf discarded  # receives the messages of streams that are gone
    cdef uint64_t slow_us
    cdef list slow_calls
    cdef uint64_t slow_count

    cdef inline Stream *find(self, Call call) noexcept:
        if call.number >= self.streams.size():
            return NULL
        cdef Stream *stream = self.streams[call.number]
        return stream if stream.call.generation == call.generation and is_open(stream) else NULL

    cdef uint64_t now(self) noexcept
    cdef Route *add_route(self, Route *route, str path, Methods methods) except NULL
    cdef Route *find_route(self, bytes path) except? NULL
    cdef Stream *new_stream(self, Account *account) except NULL
    cdef void release(self, Stream *stream) noexcept
    cdef int touch(self, Stream *stream) except -1
    cdef int request_flush(self) except -1
    # Input.
    cdef void on_metadata(self, Stream *stream, kv_slice name, kv_slice value) noexcept
    cdef int open_call(self, Stream *stream) except -1
    cdef int feed(self, Stream *stream, const uint8_t *p, size_t n) except -1
    cdef int buffer_input(self, Stream *stream, const uint8_t *p, size_t n) except -1
    cdef bint check_size(self, Stream *stream, uint64_t size) except -1
    cdef int half_close(self, Stream *stream) except -1
    cdef int deliver_input(self, Stream *stream) except -1
    cdef void drop_input(self, Stream *stream) noexcept
    cdef int deliver(self, Stream *stream, const uint8_t *p, size_t n) except -1
    cdef int hand_over(self, Stream *stream, const uint8_t *p, size_t n) except -1
    cdef int park(self, Stream *stream, bytes message) except -1
    # Output.
    cdef int queue_own(self, Stream *stream, size_t n) except -1
    cdef void take_output(self, Stream *stream, uint8_t *to, size_t n) noexcept
    cdef void unblock(self, Stream *stream, size_t queued_max) noexcept
    cdef bint notify_space(self) except -1
    # The end of a call.
    cdef int abandon(self, Stream *stream) except -1
    cdef int refuse(self, Stream *stream, int status, bytes text) except -1
    cdef int refuse_for_memory(self, Stream *stream) except -1
    cdef int refuse_unknown(self, Stream *stream, bytes path) except -1
    cdef int end_call(self, Stream *stream, int status, bytes text) except -1
    cdef int count_end(self, Stream *stream, int status) except -1
    cdef int expire(self, uint64_t now_us) except -1
