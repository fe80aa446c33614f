"""Decodes and encodes etcd's lease messages, following the rules in kv_messages.pyx.

A grant may lack an id, or ask for too short a TTL. The gateway fills in both before the grant is
logged. The state machine can't, because the id must be the same on every member and the minimum TTL
depends on one member's election timeout. In protobuf the last value of a field wins, so the gateway
appends the fields, and the client's bytes stay unchanged:

    08 05                   TTL 5, no id
    08 05 10 ac 02          with id 300 appended
    08 01 10 07 08 02       TTL 1, id 7, with the minimum TTL 2 appended

Lease checkpoints and purges are decoded here too.

The response encoders write the fields after the header, which kv_messages.put_header writes.
"""

from kvnode._core.bytes.buf cimport kv_rd_left
from kvnode._core.bytes.protobuf_fields cimport (
    Fields,
    decode_status,
    fields_of,
    next_field,
    next_repeated,
    put_int_field,
    put_int_pair,
    put_message_field,
    read_bool,
    read_bytes,
    read_int,
)
from kvnode._core.codec.field_numbers cimport (
    FIELD_LEASE_CHECKPOINT_CHECKPOINTS,
    FIELD_LEASE_CHECKPOINT_ID,
    FIELD_LEASE_CHECKPOINT_REMAINING_TTL,
    FIELD_LEASE_GRANT_ID,
    FIELD_LEASE_GRANT_TTL,
    FIELD_LEASE_PURGE_ADDRESS,
    FIELD_LEASE_PURGE_ID,
    FIELD_LEASE_PURGE_USER,
    FIELD_LEASE_PURGE_WITH_KEYS,
    FIELD_LEASE_REVOKE_GRANTED_BEFORE,
    FIELD_LEASE_TIME_TO_LIVE_ID,
    FIELD_LEASE_TIME_TO_LIVE_KEYS,
    TAG_LEASE_GRANT_ID,
    TAG_LEASE_GRANT_RESPONSE_ID,
    TAG_LEASE_GRANT_RESPONSE_TTL,
    TAG_LEASE_GRANT_TTL,
    TAG_LEASE_LEASES_RESPONSE_LEASES,
    TAG_LEASE_TIME_TO_LIVE_RESPONSE_GRANTED_TTL,
    TAG_LEASE_TIME_TO_LIVE_RESPONSE_KEYS,
)
from kvnode._core.shared.codes cimport (
    CODE_MALFORMED,
    CODE_OK,
    CODE_UNKNOWN_KIND,
    ITEM_END,
    ITEM_MALFORMED,
    ITEM_READ,
    KIND_LEASE_CHECKPOINT,
    KIND_LEASE_GRANT,
    KIND_LEASE_PURGE,
    KIND_LEASE_REVOKE,
)


cdef Code decode_checkpoint(kv_slice body, LeaseCheckpoint *out) noexcept nogil:
    cdef Fields fields = fields_of(body.p, body.n)
    out[0] = LeaseCheckpoint(id=0, remaining=0)
    while next_field(&fields):
        read_int(&fields, FIELD_LEASE_CHECKPOINT_ID, &out.id)
        read_int(&fields, FIELD_LEASE_CHECKPOINT_REMAINING_TTL, &out.remaining)
    return decode_status(&fields)


cdef Code decode_lease_grant(const uint8_t *p, size_t n, LeaseReq *out) noexcept nogil:
    cdef Fields fields = fields_of(p, n)
    out[0] = LeaseReq(id=0, ttl=0, keys=False)
    while next_field(&fields):
        read_int(&fields, FIELD_LEASE_GRANT_TTL, &out.ttl)
        read_int(&fields, FIELD_LEASE_GRANT_ID, &out.id)
    return decode_status(&fields)


cdef Code decode_lease(const uint8_t *p, size_t n, LeaseReq *out) noexcept nogil:
    """Decodes a LeaseRevokeRequest, a LeaseKeepAliveRequest or a LeaseTimeToLiveRequest."""
    cdef Fields fields = fields_of(p, n)
    out[0] = LeaseReq(id=0, ttl=0, keys=False)
    while next_field(&fields):
        read_int(&fields, FIELD_LEASE_TIME_TO_LIVE_ID, &out.id)
        read_bool(&fields, FIELD_LEASE_TIME_TO_LIVE_KEYS, &out.keys)
    return decode_status(&fields)


cdef Code decode_lease_purge(const uint8_t *p, size_t n, LeasePurge *out) noexcept nogil:
    """Decodes a LeasePurgeRequest. One that names neither a user nor an address is malformed."""
    cdef Fields fields = fields_of(p, n)
    out[0] = LeasePurge(id=0, user=kv_slice(NULL, 0), address=kv_slice(NULL, 0), with_keys=False)
    while next_field(&fields):
        read_int(&fields, FIELD_LEASE_PURGE_ID, &out.id)
        read_bytes(&fields, FIELD_LEASE_PURGE_USER, &out.user)
        read_bytes(&fields, FIELD_LEASE_PURGE_ADDRESS, &out.address)
        read_bool(&fields, FIELD_LEASE_PURGE_WITH_KEYS, &out.with_keys)
    return decode_status(&fields) if out.user.n or out.address.n else CODE_MALFORMED


cdef ItemStatus next_checkpoint(kv_rd *reader, LeaseCheckpoint *out) noexcept nogil:
    """Reads the next checkpoint of a LeaseCheckpointRequest.

    Returns ITEM_READ and sets *out, or else ITEM_END or ITEM_MALFORMED.
    """
    cdef Fields fields = fields_of(reader.p, kv_rd_left(reader))
    if not next_repeated(&fields, FIELD_LEASE_CHECKPOINT_CHECKPOINTS):
        return ITEM_MALFORMED if fields.reader.bad else ITEM_END
    reader[0] = fields.reader
    return ITEM_MALFORMED if decode_checkpoint(fields.data, out) else ITEM_READ


cdef uint64_t read_granted_before(kv_slice body) noexcept nogil:
    """Returns that field of a checked revoke or checkpoint request, or 0. Its number is shared."""
    cdef Fields fields = fields_of(body.p, body.n)
    cdef int64_t index = 0
    while next_field(&fields):
        read_int(&fields, FIELD_LEASE_REVOKE_GRANTED_BEFORE, &index)
    return index


cdef Code check_lease_request(int kind, const uint8_t *p, size_t n) noexcept nogil:
    """Checks that a lease request from the Raft log decodes.

    Other kinds yield CODE_UNKNOWN_KIND.
    """
    cdef LeaseCheckpoint point
    cdef LeasePurge purge
    cdef LeaseReq req
    cdef kv_rd reader = kv_rd(p, p + n, 0)
    cdef ItemStatus rc = ITEM_READ
    if kind == KIND_LEASE_GRANT:
        return decode_lease_grant(p, n, &req)
    if kind == KIND_LEASE_REVOKE:
        return decode_lease(p, n, &req)
    if kind == KIND_LEASE_PURGE:
        return decode_lease_purge(p, n, &purge)
    if kind != KIND_LEASE_CHECKPOINT:
        return CODE_UNKNOWN_KIND
    while rc == ITEM_READ:
        rc = next_checkpoint(&reader, &point)
    return CODE_OK if rc == ITEM_END else CODE_MALFORMED


cdef Code lease_grant_complete(
    const uint8_t *p, size_t n, int64_t new_id, int64_t ttl_min, kv_buf *added
) noexcept nogil:
    """Writes the fields that a gateway appends to a LeaseGrantRequest before proposing it.

    They are an id if the client gave none, and the minimum TTL if it requested less. In protobuf
    the last value wins. Returns CODE_OK or CODE_MALFORMED.
    """
    cdef LeaseReq req
    if decode_lease_grant(p, n, &req) != CODE_OK:
        return CODE_MALFORMED
    if req.id == 0:
        put_int_field(added, TAG_LEASE_GRANT_ID, new_id)
    if req.ttl < ttl_min:
        put_int_field(added, TAG_LEASE_GRANT_TTL, ttl_min)
    return CODE_OK


cdef void put_lease_response(kv_buf *buf, int64_t id, int64_t ttl) noexcept nogil:
    """Appends the fields after the header of a LeaseGrantResponse or LeaseKeepAliveResponse."""
    put_int_field(buf, TAG_LEASE_GRANT_RESPONSE_ID, id)
    put_int_field(buf, TAG_LEASE_GRANT_RESPONSE_TTL, ttl)


cdef void put_time_to_live(kv_buf *buf, int64_t id, int64_t ttl, int64_t granted) noexcept nogil:
    """Appends the fields after the header of a LeaseTimeToLiveResponse.

    Add its keys with put_lease_key.
    """
    put_lease_response(buf, id, ttl)
    put_int_field(buf, TAG_LEASE_TIME_TO_LIVE_RESPONSE_GRANTED_TTL, granted)


cdef void put_lease_key(kv_buf *buf, kv_slice key) noexcept nogil:
    put_message_field(buf, TAG_LEASE_TIME_TO_LIVE_RESPONSE_KEYS, key.p, key.n)


cdef void put_lease_status(kv_buf *buf, int64_t id) noexcept nogil:
    """Appends one LeaseStatus to a LeaseLeasesResponse."""
    put_int_pair(buf, TAG_LEASE_LEASES_RESPONSE_LEASES, id, 0)
