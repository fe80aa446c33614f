"""Decoders and encoders for etcd's lease messages. See lease_messages.pyx.

Lifetimes are the same as in kv_messages.pxd.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_rd, kv_slice
from kvnode._core.shared.codes cimport Code, ItemStatus

# A LeaseGrantRequest, LeaseRevokeRequest, LeaseKeepAliveRequest or LeaseTimeToLiveRequest
cdef struct LeaseReq:
    int64_t id
    int64_t ttl  # seconds; only in a grant
    bint keys  # LeaseTimeToLive: also list the lease's keys

cdef struct LeasePurge:
    int64_t id
    kv_slice user
    kv_slice address
    bint with_keys

cdef struct LeaseCheckpoint:
    int64_t id
    int64_t remaining  # seconds

cdef Code decode_lease_grant(const uint8_t *p, size_t n, LeaseReq *out) noexcept nogil
cdef Code decode_lease(const uint8_t *p, size_t n, LeaseReq *out) noexcept nogil
cdef Code decode_lease_purge(const uint8_t *p, size_t n, LeasePurge *out) noexcept nogil
cdef ItemStatus next_checkpoint(kv_rd *reader, LeaseCheckpoint *out) noexcept nogil
cdef uint64_t read_granted_before(kv_slice body) noexcept nogil
cdef Code check_lease_request(int kind, const uint8_t *p, size_t n) noexcept nogil

cdef Code lease_grant_complete(
    const uint8_t *p, size_t n, int64_t new_id, int64_t ttl_min, kv_buf *added
) noexcept nogil

cdef void put_lease_response(kv_buf *buf, int64_t id, int64_t ttl) noexcept nogil
cdef void put_time_to_live(kv_buf *buf, int64_t id, int64_t ttl, int64_t granted) noexcept nogil
cdef void put_lease_key(kv_buf *buf, kv_slice key) noexcept nogil
cdef void put_lease_status(kv_buf *buf, int64_t id) noexcept nogil
