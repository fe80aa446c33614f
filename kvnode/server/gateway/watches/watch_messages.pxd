"""The decoder for WatchRequest and the encoders for WatchResponse. See watch_messages.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.codec.field_numbers cimport (
    FIELD_WATCH_CANCEL_REQUEST,
    FIELD_WATCH_CREATE_REQUEST,
    FIELD_WATCH_PROGRESS_REQUEST,
)
from kvnode._core.codec.kv_messages cimport RespHeader
from kvnode._core.shared.codes cimport Code

cdef enum:
    # WatchRequest's oneof: field number of the set member
    WATCH_NONE = 0
    WATCH_CREATE = FIELD_WATCH_CREATE_REQUEST
    WATCH_CANCEL = FIELD_WATCH_CANCEL_REQUEST
    WATCH_PROGRESS = FIELD_WATCH_PROGRESS_REQUEST

    FILTER_NOPUT = 1  # bits of WatchReq.filters; unknown filters are ignored
    FILTER_NODELETE = 2

# Slices point into the body that was decoded.
cdef struct WatchReq:
    int kind  # WATCH_*
    kv_slice key  # this and the following fields are for WATCH_CREATE
    kv_slice range_end
    int64_t start_revision
    int64_t watch_id  # also for WATCH_CANCEL
    uint32_t filters
    bint progress_notify
    bint prev_kv
    bint fragment
    bint stamps
    bint metadata

cdef Code decode_watch(const uint8_t *p, size_t n, WatchReq *out) noexcept nogil

# The fields of a WatchResponse that precede its events. reason.p is NULL if there is no reason.
cdef struct WatchHead:
    int64_t watch_id
    bint created
    bint canceled
    int64_t compact_revision
    kv_slice reason
    bint fragment

cdef void put_watch_head(
    kv_buf *buf, const RespHeader *header, const WatchHead *head
) noexcept nogil

cdef void put_watch_event(kv_buf *buf, bint deleted, kv_slice kv, kv_slice prev) noexcept nogil
