"""The keys and values of a load. See key_set.pyx."""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.bytes.protobuf_fields cimport Fields, fields_of, next_field, read_bytes, read_int
from kvnode._core.codec.field_numbers cimport (
    FIELD_KEY_VALUE_CREATE_REVISION,
    FIELD_KEY_VALUE_KEY,
    FIELD_KEY_VALUE_LEASE,
    FIELD_KEY_VALUE_MOD_REVISION,
    FIELD_KEY_VALUE_VALUE,
    FIELD_KEY_VALUE_VERSION,
    FIELD_RANGE_RESPONSE_HEADER,
    FIELD_RESPONSE_HEADER_REVISION,
)
from kvnode.loadgen.sending.history cimport History
from kvnode.loadgen.sending.model cimport LastChange, Model, Observation

cdef struct KeyValueFields:
    kv_slice key
    kv_slice value
    int64_t created
    int64_t revision
    int64_t version
    int64_t lease


cdef inline KeyValueFields decode_record(kv_slice key_value) noexcept:
    cdef KeyValueFields record = KeyValueFields(
        key=kv_slice(NULL, 0), value=kv_slice(NULL, 0), created=0, revision=0, version=0, lease=0
    )
    cdef Fields fields = fields_of(key_value.p, key_value.n)
    while next_field(&fields):
        read_bytes(&fields, FIELD_KEY_VALUE_KEY, &record.key)
        read_int(&fields, FIELD_KEY_VALUE_CREATE_REVISION, &record.created)
        read_int(&fields, FIELD_KEY_VALUE_MOD_REVISION, &record.revision)
        read_int(&fields, FIELD_KEY_VALUE_VERSION, &record.version)
        read_bytes(&fields, FIELD_KEY_VALUE_VALUE, &record.value)
        read_int(&fields, FIELD_KEY_VALUE_LEASE, &record.lease)
    return record


cdef inline kv_slice bytes_at(kv_slice message, int number) noexcept:
    """Returns a field of a message. Its pointer is NULL if the field is absent."""
    cdef kv_slice value = kv_slice(NULL, 0)
    cdef Fields fields = fields_of(message.p, message.n)
    while value.p == NULL and next_field(&fields):
        read_bytes(&fields, number, &value)
    return value


cdef inline int64_t int_at(kv_slice message, int number) noexcept:
    cdef int64_t value = 0
    cdef Fields fields = fields_of(message.p, message.n)
    while not value and next_field(&fields):
        read_int(&fields, number, &value)
    return value


cdef inline int64_t header_revision(kv_slice response) noexcept:
    cdef kv_slice header = bytes_at(response, FIELD_RANGE_RESPONSE_HEADER)  # as in every response
    return int_at(header, FIELD_RESPONSE_HEADER_REVISION)


cdef inline kv_slice slice_of(bytes data):
    return kv_slice(data, len(data))


cdef inline uint64_t scatter(uint64_t x) noexcept:
    """Maps numbers one-to-one to numbers that look random."""
    x = (x + 1) * 0x9E3779B97F4A7C15ULL
    x = (x ^ x >> 32) * 0x9E3779B97F4A7C15ULL
    return x ^ x >> 29


cdef class KeySet:
    cdef readonly bytes prefix
    cdef readonly bytes end  # the first key after all that have `prefix`
    cdef readonly size_t key_bytes
    cdef readonly list leases
    cdef readonly dict renewed  # by lease: when its last verified renewal was planned
    cdef readonly int64_t created  # keys that the load has created
    cdef int64_t count  # keys with a lower number are tracked
    cdef int64_t next_new  # the first key number that was never used
    cdef int64_t newest  # the highest key number that was written
    cdef int64_t revision  # of the latest acknowledged change
    cdef int64_t changes  # acknowledged puts and deletes
    cdef int64_t uncertain  # puts and deletes that failed, and may have been executed
    cdef uint64_t checksum  # of `changes`
    cdef bint verify
    cdef History history  # these two are None without `verify`
    cdef Model model
    cdef LastChange[::1] last_changes  # by key number
    cdef bytearray text  # the key that `key` returned last
    cdef bytes noise  # random bytes, from which all values are cut
    cdef size_t value_min
    cdef size_t value_max

    cdef kv_slice key(self, int64_t index)
    cdef uint64_t id_of(self, kv_slice key) noexcept
    cdef int64_t index_of(self, kv_slice key) except -2
    cdef int64_t planned_ns_of(self, kv_slice value) noexcept
    cdef int64_t revision_of(self, int64_t index) noexcept
    cdef int encode_put(
        self, kv_buf *out, int64_t index, int64_t planned_ns, uint64_t random
    ) except -1
    cdef uint64_t checksum_of(self, uint64_t id, int64_t revision, int64_t planned_ns) noexcept
    cdef void on_change(self, int64_t index, int64_t revision, int64_t planned_ns) noexcept
    cdef void on_unknown_change(self, int64_t index, bint is_delete) noexcept
    cdef int64_t take_new_indexes(self, int64_t count) noexcept
    cdef int sort_model(self) except -1
    cdef Observation observation_of(self, KeyValueFields record) except *
    cdef bint is_intact(self, KeyValueFields record) except -1
    cdef str check_record(
        self, KeyValueFields record, int64_t index, int64_t revision, bint keys_only
    )
