"""Reads all fields of a record's KeyValue but its value. records.pyx has the layout.

The lease follows the value, so it is read from the end of the record, and the work does not grow
with the value.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_get_varint, kv_rd, kv_slice
from kvnode._core.codec.field_numbers cimport (
    TAG_KEY_VALUE_CREATE_REVISION,
    TAG_KEY_VALUE_LEASE,
    TAG_KEY_VALUE_MOD_REVISION,
    TAG_KEY_VALUE_VALUE,
    TAG_KEY_VALUE_VERSION,
)
from kvnode._core.codec.kv_messages cimport KeyValue
from kvnode._core.mvcc.records cimport Record, key_of_kv, read_head, read_tail, required
from kvnode._core.storage.store cimport STATUS_CORRUPT, STATUS_OK, Status, StoreTxn

cdef enum:
    LEASE_FIELD_BYTES_MAX = 11  # a tag and a varint


cdef inline int64_t optional_field(kv_rd *reader, uint8_t tag) noexcept nogil:
    if reader.p == reader.end or reader.p[0] != tag:
        return 0
    reader.p += 1
    return kv_get_varint(reader)


cdef inline Status read_fields(
    StoreTxn txn, uint64_t main, uint32_t sub, bint with_lease, KeyValue *kv
) noexcept nogil:
    """Fills `kv`, with an empty value. Without the lease, it reads only the first chunk."""
    cdef Record record
    cdef uint8_t tail[LEASE_FIELD_BYTES_MAX]
    cdef Status rc = read_head(txn, main, sub, &record)
    rc = rc or key_of_kv(record.kv, &kv.key)
    if rc != STATUS_OK:
        return required(rc)
    # The fields are stored in this order, and those that are 0 or empty are omitted.
    cdef kv_rd reader = kv_rd(p=kv.key.p + kv.key.n, end=record.kv.p + record.kv.n, bad=False)
    kv.create_revision = optional_field(&reader, TAG_KEY_VALUE_CREATE_REVISION)
    kv.mod_revision = optional_field(&reader, TAG_KEY_VALUE_MOD_REVISION)
    kv.version = optional_field(&reader, TAG_KEY_VALUE_VERSION)
    kv.value = kv_slice(NULL, 0)
    kv.lease = 0
    # This reads only the value's length. Whatever the message has after the value is the lease.
    cdef uint64_t value_bytes = optional_field(&reader, TAG_KEY_VALUE_VALUE)
    cdef uint64_t lease_bytes = record.kv_bytes - (reader.p - record.kv.p) - value_bytes
    if reader.bad or lease_bytes > LEASE_FIELD_BYTES_MAX:
        return STATUS_CORRUPT
    if not with_lease or lease_bytes == 0:
        return STATUS_OK
    rc = read_tail(txn, &record, tail, lease_bytes)
    if rc != STATUS_OK:
        return rc
    reader = kv_rd(p=&tail[0], end=&tail[0] + lease_bytes, bad=False)
    kv.lease = optional_field(&reader, TAG_KEY_VALUE_LEASE)
    return STATUS_CORRUPT if reader.bad or reader.p != reader.end else STATUS_OK
