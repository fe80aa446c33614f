# distutils: language = c++
"""Reads that take more than one step. See long_reads.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libcpp.deque cimport deque
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.codec.kv_messages cimport RangeReq, RespHeader
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.mvcc.ranges cimport RangePhase, RangePosition, RangeState
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode._core.storage.store cimport Status
from kvnode._core.txn.read_only_txn cimport ReadOnlyTxn
from kvnode.server.gateway.context.request_handle cimport RequestHandle
from kvnode.server.gateway.grpc.calls cimport CallTransport
from kvnode.server.gateway.memory.pools cimport Reservation
from kvnode.server.gateway.responses.responses cimport ResponseWriter, ResponseWriters

cdef enum LongReadMode:
    LONG_WHOLE = 0
    LONG_CHUNKED = 1
    LONG_STREAM = 2

# A read as `read_queue` hands it over. LongReads copies what it points to.
cdef struct ReadStart:
    RequestHandle *ref
    kv_slice body
    RespHeader *head
    uint64_t queued_ns

cdef cppclass LongRead:
    RequestHandle ref
    LongReadMode mode
    bint is_running  # it had space for its output when it last asked
    bint is_txn  # it uses `txn` instead of `req`, `state` and `saved`
    ReadOnlyTxn txn
    RangeReq req
    RangeState state
    RangePosition saved  # the start of the current message
    RespHeader head
    vector[uint8_t] body  # `req` points into this
    kv_buf out
    bint last  # the current message is the last
    bint more  # `more` and `count` are known once the last message has been sized
    int64_t count
    int64_t keys_max  # of the current message
    uint64_t unsent_bytes  # of the current message
    uint64_t steps  # so far
    uint64_t sent_bytes  # of all chunks so far
    uint64_t queued_ns  # when the first read of its set in `read_queue` arrived
    uint64_t started_ns
    bint is_admitted  # a fully buffered response has its memory, and waits for nothing
    int64_t chunk_bytes  # the size to aim for in its next step
    int64_t held_bytes  # charged to the client's account
    Reservation response  # for a large one that is fully buffered
    Reservation sort  # for its sort entries, once they are large
    Reservation oversized_sort  # it waits to sort beyond the pool


cdef class LongReads:
    cdef:
        ResponseWriters writers
        deque[LongRead *] reads
        int64_t stream_bytes
        int64_t chunk_bytes_max
        uint64_t message_bytes_max
        uint64_t whole_bytes_max

    cdef int take(
        self, ReadStart start, RangeState *state, RangePhase phase, kv_slice done
    ) except -1
    cdef int start_stream(self, ReadStart start, RangeReader reader) except -1
    cdef int start_txn(self, ReadStart start, RangeReader reader) except -1
    cdef int cancel(
        self, uint32_t writer, uint32_t conn, uint32_t reuse_count, uint32_t id
    ) except -1

    cdef int insert(self, size_t index, LongRead *read) except -1
    cdef LongRead *pop(self, size_t index) noexcept
    cdef LongRead *new_read(self, ReadStart start) except NULL
    cdef uint64_t first_work(self, bint may_sort) noexcept
    cdef bint reserve_sort(self, LongRead *read) except -1
    cdef bint reserve_space(self, ResponseWriter writer, LongRead *read) except -1
    cdef bint has_space(self, ResponseWriter writer, LongRead *read) except -1
    cdef void charge(self, LongRead *read) noexcept
    cdef bint step_one(self, RangeReader reader, LongRead *read) except -1
    cdef bint step_txn(self, ResponseWriter writer, RangeReader reader, LongRead *read) except -1
    cdef Status txn_step(self, RangeReader reader, LongRead *read, kv_buf *out) noexcept
    cdef bint end_step(self, LongRead *read, Status rc) except -1
    cdef bint refuse_large(self, LongRead *read, uint64_t size) except -1
    cdef bint start_message(self, CallTransport calls, LongRead *read) except -1
    cdef int end(self, LongRead *read, Code code) except -1
    cdef int note_end(self, LongRead *read, Code code, uint64_t now_ns) except -1
    cdef int drop(self, LongRead *read) except -1

cdef Status read_step(
    RangeReader reader, RangeState *state, kv_buf *out, uint64_t work, size_t bytes_max=*
) noexcept nogil
cdef Code read_code(Status rc) except CODE_RAISED
