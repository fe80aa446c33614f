"""Encodes requests and decodes fields for Python callers, without creating protobuf objects.

The output is byte for byte protobuf's deterministic serialization of the same message. See
kv_messages.pyx for the wire format.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_free,
    kv_put_bytes,
    kv_put_u8,
    kv_put_varint,
    kv_slice,
)
from kvnode._core.bytes.protobuf_fields cimport (
    WIRE_DELIMITED,
    WIRE_VARINT,
    Fields,
    bytes_field_size,
    fields_of,
    next_field,
    put_bytes_field,
    put_int_field,
    put_int_pair,
    put_message_field,
)
from kvnode._core.bytes.slices cimport bytes_of, empty_buf, slice_of, take_bytes
from kvnode._core.codec.field_numbers cimport (
    LONG_TAG_COMPARE_RANGE_END,
    TAG_COMPARE_KEY,
    TAG_COMPARE_RESULT,
    TAG_COMPARE_TARGET,
    TAG_COMPARE_VALUE,
    TAG_DELETE_RANGE_KEY,
    TAG_DELETE_RANGE_PREV_KV,
    TAG_DELETE_RANGE_RANGE_END,
    TAG_GUARD_ALLOW_NEW,
    TAG_GUARD_COUNT,
    TAG_GUARD_KEY,
    TAG_GUARD_RANGE_END,
    TAG_LEASE_CHECKPOINT_CHECKPOINTS,
    TAG_LEASE_TIME_TO_LIVE_ID,
    TAG_LEASE_TIME_TO_LIVE_KEYS,
    TAG_PUT_BATCH_PUTS,
    TAG_PUT_IGNORE_LEASE,
    TAG_PUT_IGNORE_VALUE,
    TAG_PUT_KEY,
    TAG_PUT_LEASE,
    TAG_PUT_PREV_KV,
    TAG_PUT_VALUE,
    TAG_RANGE_COUNT_ONLY,
    TAG_RANGE_KEY,
    TAG_RANGE_KEYS_ONLY,
    TAG_RANGE_LIMIT,
    TAG_RANGE_MAX_CREATE_REVISION,
    TAG_RANGE_MAX_MOD_REVISION,
    TAG_RANGE_MIN_CREATE_REVISION,
    TAG_RANGE_MIN_MOD_REVISION,
    TAG_RANGE_RANGE_END,
    TAG_RANGE_REVISION,
    TAG_RANGE_SERIALIZABLE,
    TAG_RANGE_SORT_ORDER,
    TAG_RANGE_SORT_TARGET,
    TAG_TXN_COMPARE,
    TAG_TXN_FAILURE,
    TAG_TXN_SUCCESS,
)
from kvnode._core.codec.kv_messages cimport TARGET_VALUE, UNION_VERSION

from kvnode.base.errors import DecodeError


def decode_fields(bytes message not None, error=DecodeError) -> list:
    """Returns [(field number, int or bytes)] in order. Fields of other wire types are skipped.

    Errors: `error` if the message is malformed. Pass CorruptionError for stored messages.
    """
    cdef Fields fields = fields_of(message, len(message))
    out = []
    while next_field(&fields):
        if fields.tag & 7 == WIRE_VARINT:
            out.append((fields.tag >> 3, fields.value))
        elif fields.tag & 7 == WIRE_DELIMITED:
            out.append((fields.tag >> 3, bytes_of(fields.data)))
    if fields.reader.bad:
        raise error("a protobuf message is truncated or malformed")
    return out


def encode_put(
    bytes key not None,
    bytes value not None,
    int64_t lease=0,
    bint prev_kv=False,
    bint ignore_value=False,
    bint ignore_lease=False,
):
    """Encodes a PutRequest."""
    cdef kv_buf buf = empty_buf()
    put_bytes_field(&buf, TAG_PUT_KEY, slice_of(key))
    put_bytes_field(&buf, TAG_PUT_VALUE, slice_of(value))
    put_int_field(&buf, TAG_PUT_LEASE, <uint64_t>lease)
    put_int_field(&buf, TAG_PUT_PREV_KV, prev_kv)
    put_int_field(&buf, TAG_PUT_IGNORE_VALUE, ignore_value)
    put_int_field(&buf, TAG_PUT_IGNORE_LEASE, ignore_lease)
    return take_bytes(&buf)


def encode_guard(bytes key not None, bytes range_end not None, int64_t count, bint allow_new):
    """Encodes a Guard. A publication has one for each key that it replaces."""
    cdef kv_buf buf = empty_buf()
    put_bytes_field(&buf, TAG_GUARD_KEY, slice_of(key))
    put_bytes_field(&buf, TAG_GUARD_RANGE_END, slice_of(range_end))
    put_int_field(&buf, TAG_GUARD_COUNT, <uint64_t>count)
    put_int_field(&buf, TAG_GUARD_ALLOW_NEW, allow_new)
    return take_bytes(&buf)


def encode_lease(int64_t id, bint keys=False):
    """Encodes a LeaseRevokeRequest, LeaseKeepAliveRequest or LeaseTimeToLiveRequest."""
    cdef kv_buf buf = empty_buf()
    put_int_field(&buf, TAG_LEASE_TIME_TO_LIVE_ID, <uint64_t>id)
    put_int_field(&buf, TAG_LEASE_TIME_TO_LIVE_KEYS, keys)
    return take_bytes(&buf)


def encode_checkpoints(points):
    """Encodes a LeaseCheckpointRequest from (id, remaining seconds) pairs."""
    cdef kv_buf buf = empty_buf()
    for id, remaining in points:
        put_int_pair(&buf, TAG_LEASE_CHECKPOINT_CHECKPOINTS, <int64_t>id, <int64_t>remaining)
    return take_bytes(&buf)


def encode_range(
    bytes key not None,
    bytes range_end not None=b"",
    int64_t limit=0,
    int64_t revision=0,
    int sort_order=0,
    int sort_target=0,
    bint serializable=False,
    bint keys_only=False,
    bint count_only=False,
    int64_t min_mod_revision=0,
    int64_t max_mod_revision=0,
    int64_t min_create_revision=0,
    int64_t max_create_revision=0,
):
    """Encodes a RangeRequest."""
    cdef kv_buf buf = empty_buf()
    put_bytes_field(&buf, TAG_RANGE_KEY, slice_of(key))
    put_bytes_field(&buf, TAG_RANGE_RANGE_END, slice_of(range_end))
    put_int_field(&buf, TAG_RANGE_LIMIT, <uint64_t>limit)
    put_int_field(&buf, TAG_RANGE_REVISION, <uint64_t>revision)
    put_int_field(&buf, TAG_RANGE_SORT_ORDER, <uint64_t><int64_t>sort_order)
    put_int_field(&buf, TAG_RANGE_SORT_TARGET, <uint64_t><int64_t>sort_target)
    put_int_field(&buf, TAG_RANGE_SERIALIZABLE, serializable)
    put_int_field(&buf, TAG_RANGE_KEYS_ONLY, keys_only)
    put_int_field(&buf, TAG_RANGE_COUNT_ONLY, count_only)
    put_int_field(&buf, TAG_RANGE_MIN_MOD_REVISION, <uint64_t>min_mod_revision)
    put_int_field(&buf, TAG_RANGE_MAX_MOD_REVISION, <uint64_t>max_mod_revision)
    put_int_field(&buf, TAG_RANGE_MIN_CREATE_REVISION, <uint64_t>min_create_revision)
    put_int_field(&buf, TAG_RANGE_MAX_CREATE_REVISION, <uint64_t>max_create_revision)
    return take_bytes(&buf)


def encode_delete_range(bytes key not None, bytes range_end not None=b"", bint prev_kv=False):
    """Encodes a DeleteRangeRequest."""
    cdef kv_buf buf = empty_buf()
    put_bytes_field(&buf, TAG_DELETE_RANGE_KEY, slice_of(key))
    put_bytes_field(&buf, TAG_DELETE_RANGE_RANGE_END, slice_of(range_end))
    put_int_field(&buf, TAG_DELETE_RANGE_PREV_KV, prev_kv)
    return take_bytes(&buf)


def encode_compare(
    bytes key not None, int result, int target, operand=None, bytes range_end not None=b""
):
    """Encodes a Compare. `operand` is an int, or bytes if the target is VALUE. None leaves it
    unset, which compares with 0 or an empty value."""
    cdef kv_buf buf = empty_buf()
    put_int_field(&buf, TAG_COMPARE_RESULT, <uint64_t><int64_t>result)
    put_int_field(&buf, TAG_COMPARE_TARGET, <uint64_t><int64_t>target)
    put_bytes_field(&buf, TAG_COMPARE_KEY, slice_of(key))
    # A member of a oneof is written even when it is zero.
    if operand is not None and target == TARGET_VALUE:
        put_message_field(&buf, TAG_COMPARE_VALUE, <bytes?>operand, len(operand))
    elif operand is not None:
        # The members of the oneof are numbered in the same order as the targets.
        kv_put_u8(&buf, (UNION_VERSION + target) << 3)
        kv_put_varint(&buf, <int64_t>operand)
    if range_end:
        kv_put_varint(&buf, LONG_TAG_COMPARE_RANGE_END)
        kv_put_varint(&buf, len(range_end))
        kv_put_bytes(&buf, <const uint8_t *>range_end, len(range_end))
    return take_bytes(&buf)


def encode_op(int kind, bytes request not None):
    """Encodes a RequestOp. `kind` is 1 (range), 2 (put), 3 (delete range) or 4 (transaction)."""
    cdef kv_buf buf = empty_buf()
    put_message_field(&buf, <uint8_t>(kind << 3 | WIRE_DELIMITED), request, len(request))
    return take_bytes(&buf)


def encode_txn(compare=(), success=(), failure=()):
    """Encodes a TxnRequest from encoded Compare and RequestOp messages."""
    cdef kv_buf buf = empty_buf()
    cdef uint8_t tag
    try:
        for tag, items in (
            (TAG_TXN_COMPARE, compare),
            (TAG_TXN_SUCCESS, success),
            (TAG_TXN_FAILURE, failure),
        ):
            for item in items:
                put_message_field(&buf, tag, <bytes?>item, len(item))
        return take_bytes(&buf)
    finally:
        kv_buf_free(&buf)


def encode_batch(messages):
    """Encodes a PutBatch or TxnBatch from its encoded items."""
    # The items are field 1, as the compares of a TxnRequest are.
    return encode_txn(messages)


def encode_put_batch(keys, values):
    """Encodes a PutBatch from two equally long sequences of bytes.

    No object is created per put: 1,000 puts of 32 + 256 bytes take about 15 us.
    """
    cdef kv_buf buf = empty_buf()
    cdef kv_slice key, value
    cdef Py_ssize_t i
    cdef list key_list = keys if type(keys) is list else list(keys)
    cdef list value_list = values if type(values) is list else list(values)
    if len(key_list) != len(value_list):
        raise ValueError(f"{len(key_list)} keys but {len(value_list)} values")
    for i in range(len(key_list)):
        if type(key_list[i]) is not bytes or type(value_list[i]) is not bytes:
            kv_buf_free(&buf)
            raise TypeError("keys and values must be bytes")
        key = slice_of(<bytes>key_list[i])
        value = slice_of(<bytes>value_list[i])
        kv_put_u8(&buf, TAG_PUT_BATCH_PUTS)
        kv_put_varint(&buf, bytes_field_size(key.n) + bytes_field_size(value.n))
        put_bytes_field(&buf, TAG_PUT_KEY, key)
        put_bytes_field(&buf, TAG_PUT_VALUE, value)
    return take_bytes(&buf)
