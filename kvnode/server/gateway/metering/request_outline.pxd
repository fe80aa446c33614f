"""Classifies an encoded request for the load meter: how it counts, and how a rate limit treats it.

This runs before validation, so that invalid requests are counted and slowed too. The request may
therefore be malformed. Its fields are only scanned, and nothing here fails or allocates.
"""

from libc.stdint cimport uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.bytes.protobuf_fields cimport (
    WIRE_DELIMITED,
    WIRE_VARINT,
    Fields,
    delimited_number,
    fields_of,
    next_field,
    next_repeated,
)
from kvnode._core.codec.field_numbers cimport (
    FIELD_COMPARE_RANGE_END,
    FIELD_DELETE_RANGE_PREV_KV,
    FIELD_DELETE_RANGE_RANGE_END,
    FIELD_PUT_BATCH_PUTS,
    FIELD_PUT_IGNORE_VALUE,
    FIELD_PUT_PREV_KV,
    FIELD_REQUEST_OP_REQUEST_DELETE_RANGE,
    FIELD_REQUEST_OP_REQUEST_PUT,
    FIELD_REQUEST_OP_REQUEST_RANGE,
    FIELD_TXN_COMPARE,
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
    OTHER_KEY_WRITE = -4  # it changes one key, and reads no range

cdef enum:
    SMALL_WRITE_BYTES_MAX = 4096
    SMALL_TXN_PARTS_MAX = 8  # compares and operations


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
        return is_write(kind) or changes_auth(kind) or kind in (OTHER_WRITE, OTHER_KEY_WRITE)
    cdef Fields fields = fields_of(body.p, body.n)
    while next_field(&fields):
        if delimited_number(&fields) in (FIELD_TXN_SUCCESS, FIELD_TXN_FAILURE):
            if not count_fields(fields.data, FIELD_REQUEST_OP_REQUEST_RANGE):
                return True
    return False


cdef inline bint is_field_set(kv_slice message, uint32_t number) noexcept nogil:
    """Some libraries also send the fields that are false or empty. Those are not set."""
    cdef Fields fields = fields_of(message.p, message.n)
    while next_field(&fields):
        if fields.tag == number << 3 | WIRE_VARINT and fields.value:
            return True
        if fields.tag == number << 3 | WIRE_DELIMITED and fields.data.n:
            return True
    return False


cdef inline bint is_plain_put(kv_slice put) noexcept nogil:
    return not (is_field_set(put, FIELD_PUT_PREV_KV) or is_field_set(put, FIELD_PUT_IGNORE_VALUE))


cdef inline bint is_plain_delete(kv_slice request) noexcept nogil:
    return not (
        is_field_set(request, FIELD_DELETE_RANGE_RANGE_END)
        or is_field_set(request, FIELD_DELETE_RANGE_PREV_KV)
    )


cdef inline bint is_plain_operation(kv_slice operation) noexcept nogil:
    cdef Fields fields = fields_of(operation.p, operation.n)
    cdef uint32_t number
    while next_field(&fields):
        number = delimited_number(&fields)
        if not (
            (number == FIELD_REQUEST_OP_REQUEST_PUT and is_plain_put(fields.data))
            or (number == FIELD_REQUEST_OP_REQUEST_DELETE_RANGE and is_plain_delete(fields.data))
        ):
            return False
    return True


cdef inline bint is_plain_txn(kv_slice txn) noexcept nogil:
    cdef Fields fields = fields_of(txn.p, txn.n)
    cdef int parts = 0
    while next_field(&fields):
        parts += 1
        if delimited_number(&fields) == FIELD_TXN_COMPARE:
            if is_field_set(fields.data, FIELD_COMPARE_RANGE_END):
                return False
        elif delimited_number(&fields) and not is_plain_operation(fields.data):
            return False
    return parts <= SMALL_TXN_PARTS_MAX


cdef inline bint is_small_write(int kind, kv_slice body) noexcept nogil:
    """Whether a write is cheap, whatever the store holds.

    It is short, names only single keys, and neither returns nor copies a value.

    Such a write may release a lock that other clients need. So a rate limit lets it overtake, while
    its client is still throttled for a large read. A put with prev_kv is not plain, because its
    client could use it to read beyond its rate limit.
    """
    if body.n > SMALL_WRITE_BYTES_MAX:
        return False
    if kind == KIND_PUT:
        return is_plain_put(body)
    if kind == KIND_DELETE_RANGE:
        return is_plain_delete(body)
    if kind == KIND_TXN:
        return counts_as_write(kind, body) and is_plain_txn(body)
    return kind == OTHER_KEY_WRITE


cdef inline bint is_exempt(int kind, kv_slice request) noexcept nogil:
    """Whether rate limits ignore a request. With an empty one: whether they ignore responses.

    A limit must slow a client, and not break it. A late keep-alive would end its lease, and a late
    health check could get the node restarted. Revoking and closing free what the client holds. An
    operator must be able to lift a limit on their own address. In a watch stream, only the
    creation of a watch waits, because other clients cause its new events.
    """
    if kind == KIND_WATCH:
        return not count_fields(request, FIELD_WATCH_CREATE_REQUEST)
    return kind == PROBE or kind in (
        KIND_LEASE_KEEP_ALIVE,
        KIND_LEASE_REVOKE,
        KIND_LEASE_PURGE,
        KIND_OWNED_LEASES,
        KIND_SESSION_CLOSE,
        KIND_AUTHENTICATE,  # auth/authenticator delays those that fail
        KIND_LOAD_REPORT,
        KIND_LOAD_LIMIT,
    )
