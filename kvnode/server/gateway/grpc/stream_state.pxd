# distutils: language = c++
"""One gRPC stream, and the operations on its buffers. streams.pyx has the table and its invariants.

The functions are inline, because most of them run for every call.
"""

from libc.stdint cimport int32_t, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memmove, strlen
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_grow,
    kv_buf_trim,
    kv_load_be32,
    kv_load_u32,
    kv_put_bytes,
    kv_put_u32,
    kv_slice,
    kv_store_be32,
)
from kvnode._core.bytes.slices cimport bytes_of
from kvnode.server.gateway.grpc.calls cimport PREFIX_BYTES, CallHandle, SharedBytes
from kvnode.server.gateway.memory.accounts cimport Account
from kvnode.server.gateway.memory.pools cimport Reservation

# The life cycle of a call. A call can end while it is NEW, and then its method never hears of it.
#
#     UNUSED --new_stream--> NEW --open_call--> RUNNING
#     NEW, RUNNING --end_call--> FINISHED or TRUNCATED
#     NEW, RUNNING --abandon--> RESET
#     any but UNUSED --reset_stream--> RESET
#     any --release--> UNUSED
cdef enum CallPhase:
    CALL_UNUSED = 0  # the stream is free for the next call
    CALL_NEW = 1  # its headers are being read and checked
    CALL_RUNNING = 2  # its input goes to its method
    CALL_FINISHED = 3  # the trailers are queued after its output
    CALL_TRUNCATED = 4  # it finished inside a long message, so RST_STREAM replaces the trailers
    CALL_RESET = 5  # it was cancelled or lost its connection, so nothing more is sent

# What nghttp2 knows of a stream's response.
cdef enum ResponsePhase:
    NOT_SUBMITTED = 0
    SUBMITTED = 1  # it has the headers, and asks for the output
    DEFERRED = 2  # it has sent all output so far, and must be told when there is more

# Why an open call makes its connection's new calls wait (call_queue).
cdef enum Slot:
    NO_SLOT = 0
    BRIEF = 1  # it will end soon
    LASTING = 2  # it may never end, so it keeps its slot only for a moment
    SLOTS = 3

# What a stream's reservation for output is for.
cdef enum OutputPhase:
    COVERING = 0  # output that is queued already, if any
    ASKED = 1  # the next large output; it may not be granted yet
    WRITING = 2  # the output that its method is adding now

# A run of a stream's output.
cdef struct Segment:
    SharedBytes *shared  # NULL: the bytes are the next ones in Stream.out
    size_t n  # bytes left to send

cdef struct Route:
    void *methods  # a MethodHandler; RouteTable.referenced keeps it alive
    void *path  # a str; likewise
    int method
    bint client_streams
    bint server_streams
    bint ends_soon  # its calls wait for no other call
    bint wants_metadata
    bint always_open  # exempt from close_calls
    int need  # the permission that it requires: NEED_* of codes.pxd
    int kind  # for the load meter
    bint raw  # for web requests, whose bodies are not gRPC messages
    size_t series  # in the metrics of RPCs
    uint64_t large_bytes  # the size that its messages may have despite max_message_bytes

# The part of a stream that is zeroed between calls.
cdef cppclass CallState:
    Route *route  # NULL if the path is unknown
    void *conn  # its connection's Http2Session; NULL for a local call
    size_t series  # in the metrics of RPCs: its route's, or NO_RPC if the gateway made it itself
    int32_t id  # the HTTP/2 stream id
    Account *account
    int64_t charged  # bytes charged to the account besides input and output
    uint32_t user
    void *name  # bytes: the user that the client's certificate names; or NULL
    bint has_token  # the token overrides the certificate
    bint needs_leader  # the client wants an error if this member has no leader
    bint gzip  # the client has announced gzip as its encoding
    CallPhase phase
    bint half_closed  # the client has sent everything; that may happen in any phase
    ResponsePhase response
    Slot slot
    bint blocked  # the method is waiting for on_space
    bint delivering  # a handler callback is reading `input`
    bint parked  # its messages are waiting for a read index
    bint held  # its messages are waiting for a rate limit
    bint has_started  # one of its messages has passed the rate limit
    bint in_message  # between begin_message and end_message
    bint timed_by_method  # it is left out of take_slow
    const char *http_status
    int status  # the gRPC status, once it is finished
    size_t queued  # unsent bytes in all segments
    int64_t own_bytes  # the part of those that is in `out`
    int64_t collected_bytes  # of the message that a LocalCall is collecting
    int64_t output_charged  # the part of those two that `output` doesn't cover
    Reservation output
    OutputPhase output_phase
    bint wants_chunk  # it is `blocked` by the memory for large output
    bint is_paused  # its LocalCall takes no messages
    size_t segments_at  # the first unsent segment
    size_t out_at  # the first unsent byte in `out`
    size_t message_at  # where begin_message started in `out`
    uint64_t long_left  # bytes that add_long still has to supply
    uint64_t started_us
    bint has_content_length
    int64_t content_left  # the content-length, minus the bytes of the body so far
    # Flow control (request_windows). Positions count the bytes of the request's DATA frames.
    int64_t received
    int64_t granted  # the sum of the window updates
    int64_t reserved  # the size of the message that it may complete, or has asked a pool for
    Reservation upload  # for a large message
    bint is_input_covered  # by `upload`, so the account is not charged for it
    bint has_own_window  # it was given a reduced window besides `granted`
    bint wants_window  # it is in one of the queues of RequestWindows

cdef cppclass Stream(CallState):
    CallHandle call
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
    return stream.phase == CALL_NEW or stream.phase == CALL_RUNNING


cdef inline bint has_finished(const Stream *stream) noexcept:
    return stream.phase == CALL_FINISHED or stream.phase == CALL_TRUNCATED


cdef inline bint is_unary(const Route *route) noexcept:
    return not route.client_streams and not route.server_streams


cdef inline bint equals(kv_slice text, const char *literal) noexcept:
    return text.n == strlen(literal) and memcmp(text.p, literal, text.n) == 0


cdef inline bint starts_with(kv_slice text, const char *prefix) noexcept:
    return equals(kv_slice(text.p, min(text.n, strlen(prefix))), prefix)


cdef inline uint64_t framed_size(const uint8_t *p, size_t n) noexcept:
    """Returns a message's size with its prefix, or the prefix's size while that is incomplete."""
    if n < PREFIX_BYTES:
        return PREFIX_BYTES
    return PREFIX_BYTES + <uint64_t> kv_load_be32(p + 1)


cdef inline int64_t missing_input(const Stream *stream) noexcept:
    """Returns the bytes that the current message still lacks, or 0 if that is unknown."""
    if stream.input.n < PREFIX_BYTES:
        return 0
    return framed_size(stream.input.p, stream.input.n) - stream.input.n


cdef inline int write_prefix(uint8_t *dst, uint64_t n) except -1:
    if n >> 32:
        raise OverflowError("a gRPC message must be smaller than 4 GiB")
    dst[0] = 0
    kv_store_be32(dst + 1, <uint32_t> n)
    return 0


cdef inline uint8_t *reserve_output(Stream *stream, size_t n) except NULL:
    """Appends n > 0 bytes to `out` for the caller to fill, reusing the space of sent bytes."""
    if stream.out_at and stream.out_at >= stream.out.n // 2:
        stream.out.n -= stream.out_at
        memmove(stream.out.p, stream.out.p + stream.out_at, stream.out.n)
        stream.out_at = 0
    cdef uint8_t *dst = kv_buf_grow(&stream.out, n)
    if dst == NULL:
        raise MemoryError
    return dst


cdef inline void add_metadata(Stream *stream, kv_slice name, kv_slice value) noexcept:
    kv_put_u32(&stream.metadata, <uint32_t> name.n)
    kv_put_u32(&stream.metadata, <uint32_t> value.n)
    kv_put_bytes(&stream.metadata, name.p, name.n)
    kv_put_bytes(&stream.metadata, value.p, value.n)


cdef inline list metadata_of(Stream *stream):
    """Returns the stored metadata as (name, value) pairs of bytes."""
    cdef const uint8_t *p = stream.metadata.p
    cdef kv_slice name, value
    if stream.metadata.err:
        raise MemoryError
    pairs = []
    while p < stream.metadata.p + stream.metadata.n:
        name = kv_slice(p + 8, kv_load_u32(p))
        value = kv_slice(name.p + name.n, kv_load_u32(p + 4))
        pairs.append((bytes_of(name), bytes_of(value)))
        p = value.p + value.n
    return pairs
