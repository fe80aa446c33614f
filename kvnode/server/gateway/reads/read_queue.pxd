# distutils: language = c++
"""Queues a gateway's reads for read indexes and answers them. See read_queue.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.codec.kv_messages cimport RangeReq, RespHeader
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.mvcc.revision_times cimport RevisionFinder
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode.server.gateway.admission.admission cimport Admission
from kvnode.server.gateway.context.request_handle cimport RequestHandle
from kvnode.server.gateway.memory.accounts cimport MemoryAccounts
from kvnode.server.gateway.reads.long_reads cimport LongReads, ReadStart
from kvnode.server.gateway.responses.responses cimport ResponseWriter, ResponseWriters

cdef enum:
    READ_SERIALIZABLE = 1  # needs no read index
    READ_STREAM = 2  # a RangeStream
    READ_TXN = 4  # a Txn without writes

cdef struct ReadItem:
    RequestHandle ref
    int flags  # READ_*
    size_t at  # of its body in ReadSet.bodies
    size_t n

cdef cppclass ReadSet:
    uint64_t since_ns  # when its first read arrived
    kv_buf bodies
    vector[ReadItem] items


cdef class ReadQueue:
    cdef:
        ResponseWriters writers
        MemoryAccounts accounts
        Admission admission
        ReadSet waiting  # a read index has been requested for them (invariant 1)
        ReadSet arriving  # they get the next read index
        ReadSet serializable  # they need none
        LongReads longs
        RespHeader head
        uint64_t queued_ns  # when the first read of the current set arrived
        uint64_t started_ns  # when that set began to be served
        RevisionFinder finder
        kv_buf resolved  # a RangeRequest whose time was turned into a revision

    cdef int add_read(
        self, const RequestHandle *ref, int flags, const uint8_t *p, size_t n
    ) except -1
    cdef int enqueue(
        self, const RequestHandle *ref, int flags, const uint8_t *p, size_t n
    ) except -1
    cdef size_t held_bytes(self) noexcept nogil
    cdef int postpone(
        self, const RequestHandle *ref, int flags, const uint8_t *p, size_t n
    ) except -1
    cdef ReadStart start_of(self, ReadItem *item, kv_slice body) noexcept
    cdef int note_end(self, const ReadItem *item, kv_slice body, Code code, size_t size) except -1
    cdef int refuse_set(self, ReadSet *reads, Code code) except -1
    cdef int serve(self, RangeReader reader, ReadSet *reads) except -1
    cdef int serve_range(
        self, RangeReader reader, ResponseWriter writer, ReadItem *item, const uint8_t *p
    ) except -1
    cdef Code resolve_time(
        self, RangeReader reader, RangeReq *req, kv_slice *body
    ) except CODE_RAISED
    cdef int serve_txn(self, RangeReader reader, ReadItem *item, const uint8_t *p) except -1
    cdef int serve_short(
        self,
        RangeReader reader,
        ResponseWriter writer,
        ReadItem *item,
        const RangeReq *req,
        kv_slice body,
    ) except -1
    cdef int end_range(
        self, RangeReader reader, ReadItem *item, kv_slice body, Code code, size_t size
    ) except -1
    cdef int restart_as_long(self, RangeReader reader, ReadItem *item, kv_slice body) except -1
