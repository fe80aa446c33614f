"""Decoders and encoders for etcd's lease messages. See lease_messages.pyx.

Lifetimes and errors are the same as in kv_messages.pxd.
"""

from libc.stdint cimport int64_t, uint8_t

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
# LeaseRevokeRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest
cdef Code decode_lease(const uint8_t *p, size_t n, LeaseReq *out) noexcept nogil
# A LeasePurgeRequest that names neither a user nor an address is malformed.
cdef Code decode_lease_purge(const uint8_t *p, size_t n, LeasePurge *out) noexcept nogil
# Reads a LeaseCheckpointRequest. Returns ITEM_READ and sets *out, or ITEM_END or ITEM_MALFORMED.
cdef ItemStatus next_checkpoint(kv_rd *reader, LeaseCheckpoint *out) noexcept nogil
# Checks that a lease request from the Raft log decodes. Other kinds yield CODE_UNKNOWN_KIND.
cdef Code check_lease_request(int kind, const uint8_t *p, size_t n) noexcept nogil

# Writes the fields that a gateway appends to a LeaseGrantRequest before proposing it: an id if the
# client gave none, and the minimum TTL if it requested less. In protobuf the last value wins.
# Returns CODE_OK or CODE_MALFORMED.
cdef Code lease_grant_complete(
    const uint8_t *p, size_t n, int64_t new_id, int64_t ttl_min, kv_buf *added
) noexcept nogil

# The fields after the header of a LeaseGrantResponse or LeaseKeepAliveResponse.
cdef void put_lease_response(kv_buf *buf, int64_t id, int64_t ttl) noexcept nogil
# The same for a LeaseTimeToLiveResponse. Add its keys with put_lease_key.
cdef void put_time_to_live(kv_buf *buf, int64_t id, int64_t ttl, int64_t granted) noexcept nogil
cdef void put_lease_key(kv_buf *buf, kv_slice key) noexcept nogil
# Appends one LeaseStatus to a LeaseLeasesResponse.
cdef void put_lease_status(kv_buf *buf, int64_t id) noexcept nogil
