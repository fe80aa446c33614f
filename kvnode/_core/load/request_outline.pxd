"""What the load meter needs to know about a request. The request may be malformed."""

from libc.stdint cimport uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.bytes.protobuf_fields cimport (
    Fields,
    delimited_number,
    fields_of,
    next_field,
    next_repeated,
)
from kvnode._core.codec.field_numbers cimport (
    FIELD_PUT_BATCH_PUTS,
    FIELD_REQUEST_OP_REQUEST_RANGE,
    FIELD_TXN_FAILURE,
    FIELD_TXN_SUCCESS,
    FIELD_WATCH_CREATE_REQUEST,
)
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.kind_properties cimport changes_auth, is_batch, is_write

# These stand for the RPCs that have no KIND_*.
cdef enum:
    OTHER_READ = -1
    OTHER_WRITE = -2
    PROBE = -3


cdef inline uint64_t count_fields(kv_slice message, uint32_t number) noexcept nogil:
    cdef Fields fields = fields_of(message.p, message.n)
    cdef uint64_t count = 0
    while next_repeated(&fields, number):
        count += 1
    return count


cdef inline uint64_t count_items(int kind, kv_slice body) noexcept nogil:
    """Returns the number of requests in a batch, or else 1. Both batches use the same field."""
    return (count_fields(body, FIELD_PUT_BATCH_PUTS) or 1) if is_batch(kind) else 1


cdef inline bint counts_as_write(int kind, kv_slice body) noexcept nogil:
    """A Txn counts as a write unless all its operations are Ranges."""
    if kind != KIND_TXN:
        return is_write(kind) or changes_auth(kind) or kind == OTHER_WRITE
    cdef Fields fields = fields_of(body.p, body.n)
    while next_field(&fields):
        if delimited_number(&fields) in (FIELD_TXN_SUCCESS, FIELD_TXN_FAILURE):
            if not count_fields(fields.data, FIELD_REQUEST_OP_REQUEST_RANGE):
                return True
    return False


cdef inline bint is_exempt(int kind, kv_slice request) noexcept nogil:
    """Whether rate limits ignore a request. With an empty one: whether they ignore responses."""
    if kind == KIND_WATCH:
        return not count_fields(request, FIELD_WATCH_CREATE_REQUEST)
    return kind == PROBE or kind in (
        KIND_LEASE_KEEP_ALIVE,
        KIND_LEASE_REVOKE,
        KIND_LEASE_PURGE,
        KIND_OWNED_LEASES,
        KIND_SESSION_CLOSE,
        KIND_AUTHENTICATE,  # server/gateway/auth/authenticator delays those that fail
        KIND_LOAD_REPORT,
        KIND_LOAD_LIMIT,
    )
