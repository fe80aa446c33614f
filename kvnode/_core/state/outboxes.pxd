"""Collects the results of one call of `Machine.apply`, in a buffer for each gateway.

A short Txn can read hundreds of megabytes. If its response got the applier killed, that would
happen again at each start, when the Raft log is replayed. So these result buffers (`Outbox`) have a
limit. Each belongs to one process incarnation (kvnode/net), so a restarted gateway gets a new one.

The buffers are reused by the next call. Inline functions only.
"""

from libc.stdint cimport uint64_t
from libc.stdlib cimport free, realloc
from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_free, kv_buf_trim
from kvnode._core.mvcc.records cimport check_memory

cdef enum:
    OUTBOXES_MIN = 8
    OUTBOXES_KEEP = 64  # further result buffers are released after use
    RESULT_BYTES_KEEP = 4 << 20  # so are larger buffers
    # Even with memory to spare, a result buffer of this size takes no more large responses.
    RESULTS_BYTES_MAX = 256 << 20
    LARGE_RESPONSE_BYTES = 1 << 20

# Results for one gateway incarnation.
ctypedef struct Outbox:
    uint64_t incarnation
    kv_buf buf

# It starts as all zeros.
ctypedef struct Outboxes:
    Outbox *items
    size_t count
    size_t capacity
    size_t bytes_max  # of all result buffers together; 0: no limit


cdef inline int outboxes_grow(Outboxes *outboxes) except -1 nogil:
    cdef size_t capacity = outboxes.capacity * 2 if outboxes.capacity else OUTBOXES_MIN
    cdef Outbox *items = <Outbox *>realloc(outboxes.items, capacity * sizeof(Outbox))
    check_memory(items == NULL)
    memset(&items[outboxes.capacity], 0, (capacity - outboxes.capacity) * sizeof(Outbox))
    outboxes.items = items
    outboxes.capacity = capacity


cdef inline kv_buf *open_outbox(Outboxes *outboxes, uint64_t incarnation) except NULL nogil:
    """Returns the buffer for the results of a gateway incarnation. Adds one if there is none."""
    cdef size_t i
    for i in range(outboxes.count):
        if outboxes.items[i].incarnation == incarnation:
            return &outboxes.items[i].buf
    if outboxes.count == outboxes.capacity:
        outboxes_grow(outboxes)
    cdef Outbox *added = &outboxes.items[outboxes.count]
    added.incarnation = incarnation
    outboxes.count += 1
    return &added.buf


cdef inline size_t outbox_limit(const Outboxes *outboxes, const kv_buf *out) noexcept nogil:
    """Returns the size to which the next response may take the result buffer `out`.

    A buffer that has reached RESULTS_BYTES_MAX still takes responses of up to 1 MiB, so that one
    huge read does not cost the later requests their responses. `bytes_max` has no such exception,
    because it stands for the memory that is really there.
    """
    cdef size_t limit = max(<size_t>RESULTS_BYTES_MAX, out.n + LARGE_RESPONSE_BYTES)
    cdef size_t i, room = outboxes.bytes_max
    for i in range(outboxes.count):
        room -= min(room, outboxes.items[i].buf.n)
    return min(limit, out.n + room) if outboxes.bytes_max else limit


cdef inline void outboxes_reset(Outboxes *outboxes) noexcept nogil:
    cdef size_t i
    for i in range(outboxes.count):
        kv_buf_trim(&outboxes.items[i].buf, RESULT_BYTES_KEEP if i < OUTBOXES_KEEP else 0)
    outboxes.count = 0


cdef inline void outboxes_free(Outboxes *outboxes) noexcept nogil:
    cdef size_t i
    for i in range(outboxes.capacity):
        kv_buf_free(&outboxes.items[i].buf)
    free(outboxes.items)
