"""Makes the keys and values of a load, and remembers which writes were acknowledged.

The load generator numbers its keys from 0, and the code calls this *key number* `index`. A key's
*id* is a reversible hash of its number (`scatter`). So consecutive numbers are far apart in the
store, and a key tells its number:

    PREFIX ns-123/web-0123456789abcdef xxx     the id modulo 1000, the id, and padding

A value starts with the planned time of its write, as 8 bytes of nanoseconds. The rest is
random bytes that the id, the planned time and the length select. So any value can be checked
without a copy, and a watcher can tell how late it is.

Only the first `count` keys are tracked, so memory does not grow while a load adds keys. The model
for verification has NEW_KEYS_MODELED more.
"""

from libc.stdint cimport uint8_t
from libc.string cimport memcmp

from kvnode._core.bytes.buf cimport (
    kv_load_u64,
    kv_put_bytes,
    kv_put_u8,
    kv_put_varint,
    kv_slice_cmp,
)
from kvnode._core.bytes.protobuf_fields cimport next_repeated, put_bytes_field, put_int_field
from kvnode._core.codec.field_numbers cimport (
    FIELD_RANGE_RESPONSE_KVS,
    TAG_PUT_KEY,
    TAG_PUT_LEASE,
    TAG_PUT_VALUE,
)
from kvnode.loadgen.sending.model cimport (
    DELETE_PLANNED_NS,
    NO_INDEX,
    changed_at,
    key_exists,
    pack_change,
)

import numpy as np

cdef enum:
    NAMESPACE_AT = 3
    ID_AT = 11
    ID_DIGITS = 16
    PLANNED_NS_BYTES = 8
    NEW_KEYS_MODELED = 1 << 16
    NOISE_OFFSETS = 1 << 18

OLD_READ = "a read is older than an earlier response"

cdef const char *DIGITS = b"0123456789abcdef"


cdef inline size_t noise_offset(uint64_t id, int64_t planned_ns, size_t size) noexcept:
    return scatter(scatter(id + size) + planned_ns) % NOISE_OFFSETS


cdef inline uint64_t unscatter(uint64_t x) noexcept:
    """The inverse of `scatter`."""
    x = (x ^ x >> 29 ^ x >> 58) * 0xF1DE83E19937733DULL
    return (x ^ x >> 32) * 0xF1DE83E19937733DULL - 1


cdef class KeySet:
    """The keys under `prefix`, which ends with a slash. Sizes are in bytes.

    history: verifies the responses, unless it is None.
    """

    def __init__(self, bytes prefix, count, key_size, value_sizes, History history):
        self.prefix = prefix
        self.end = prefix.removesuffix(b"/") + b"0"
        self.text = bytearray(prefix + b"ns-000/web-" + bytes(ID_DIGITS)).ljust(key_size, b"x")
        self.key_bytes = len(self.text)
        self.count = self.next_new = count
        self.value_min, self.value_max = value_sizes
        self.noise = np.random.default_rng(0).bytes(NOISE_OFFSETS + self.value_max)
        # Each key's last change, packed: its revision and whether it was a delete. 0 means none.
        self.last_changes = np.zeros(count, np.int64)
        self.verify = history is not None
        self.history = history
        self.model = Model(count + NEW_KEYS_MODELED) if self.verify else None
        self.leases = []
        self.renewed = {}

    def parts(self, count, keys_max):
        """Returns prefixes that divide `count` keys, with about `keys_max` or fewer in each."""
        for digits in range(4):
            if count <= keys_max * 10**digits:
                break
        return sorted({self.prefix + b"ns-" + (b"%03d" % n)[:digits] for n in range(1000)})

    def adopt(self, responses):
        """Takes over an earlier run's keys from RangeResponses. Returns whether none is missing."""
        cdef Fields fields
        cdef KeyValueFields record
        cdef int64_t index
        for response in responses:
            fields = fields_of(<bytes?> response, len(response))
            while next_repeated(&fields, FIELD_RANGE_RESPONSE_KVS):
                record = decode_record(fields.data)
                index = self.index_of(record.key)
                if index != NO_INDEX:
                    # A short value has no planned time. 1 stands in, because 0 means a delete.
                    self.on_change(index, record.revision, self.planned_ns_of(record.value) or 1)
                    if self.verify:
                        self.model.set(self.observation_of(record), record.revision)
                    self.next_new = max(self.next_new, index + 1)
        return bool(np.all(self.last_changes))

    def check_all(self, responses):
        """Compares RangeResponses that cover the set with the acknowledged writes, after a load.

        Returns what is wrong, or None.
        """
        cdef Fields fields
        cdef KeyValueFields record
        cdef Observation observed
        cdef int64_t count = 0
        cdef int64_t revision = 0
        for response in responses:
            revision = header_revision(slice_of(response))
            if revision < self.history.revision:
                return OLD_READ
            fields = fields_of(<bytes?> response, len(response))
            while next_repeated(&fields, FIELD_RANGE_RESPONSE_KVS):
                record = decode_record(fields.data)
                observed = self.observation_of(record)
                if problem := self.check_record(record, observed.index, revision, keys_only=False):
                    return problem
                if problem := self.model.check_key(observed, revision):
                    return problem
                count += 1
        return self.model.check_count(count, first=NO_INDEX, end=NO_INDEX, at=revision)

    cdef kv_slice key(self, int64_t index):
        """Returns a key, which is valid until the next call."""
        cdef uint8_t *text = self.text
        cdef uint8_t *name = text + len(self.prefix)
        cdef uint64_t id = scatter(index)
        cdef int i
        cdef int namespace = id % 1000
        for i in range(3):
            name[NAMESPACE_AT + 2 - i] = DIGITS[namespace % 10]
            namespace //= 10
        for i in range(ID_DIGITS):
            name[ID_AT + i] = DIGITS[id >> (60 - 4 * i) & 15]
        return kv_slice(text, self.key_bytes)

    cdef uint64_t id_of(self, kv_slice key) noexcept:
        cdef uint64_t id = 0
        cdef size_t i
        cdef size_t at = len(self.prefix) + ID_AT
        if key.n == self.key_bytes:
            for i in range(at, at + ID_DIGITS):
                id = id << 4 | (key.p[i] - c"0" if key.p[i] <= c"9" else key.p[i] - c"a" + 10)
        return id

    cdef int64_t index_of(self, kv_slice key) except -2:
        """Returns NO_INDEX if the key is not one of this set."""
        cdef int64_t index = unscatter(self.id_of(key))
        if index < 0 or kv_slice_cmp(key, self.key(index)):
            return NO_INDEX
        return index

    cdef int64_t planned_ns_of(self, kv_slice value) noexcept:
        """Returns 0 if the value is too short for a planned time."""
        return kv_load_u64(value.p) if value.n >= PLANNED_NS_BYTES else 0

    cdef int64_t revision_of(self, int64_t index) noexcept:
        """Returns the key's last known mod revision, or 0 if it is not known to exist."""
        if index < self.count and key_exists(self.last_changes[index]):
            return changed_at(self.last_changes[index])
        return 0

    cdef int encode_put(
        self, kv_buf *out, int64_t index, int64_t planned_ns, uint64_t random
    ) except -1:
        """Appends the fields of a PutRequest. `random` selects the value's size."""
        cdef const uint8_t *noise = self.noise
        cdef size_t size_choices = self.value_max - self.value_min + 1
        cdef size_t size = self.value_min + scatter(random + index) % size_choices
        cdef size_t planned_ns_bytes = PLANNED_NS_BYTES
        if size < PLANNED_NS_BYTES:
            # The value is too short for a planned time, so it has only random bytes.
            planned_ns = planned_ns_bytes = 0
        put_bytes_field(out, TAG_PUT_KEY, self.key(index))
        kv_put_u8(out, TAG_PUT_VALUE)
        kv_put_varint(out, size)
        kv_put_bytes(out, &planned_ns, planned_ns_bytes)
        kv_put_bytes(
            out, noise + noise_offset(scatter(index), planned_ns, size), size - planned_ns_bytes
        )
        if self.leases:
            put_int_field(out, TAG_PUT_LEASE, self.leases[index % len(self.leases)])

    cdef uint64_t checksum_of(self, uint64_t id, int64_t revision, int64_t planned_ns) noexcept:
        """Returns what a change adds to a checksum. `planned_ns` is DELETE_PLANNED_NS for a delete.
        """
        if self.value_min < PLANNED_NS_BYTES and planned_ns != DELETE_PLANNED_NS:
            # a watch can't read the planned time of a short value, so all puts count alike
            planned_ns = 1
        return scatter(scatter(id + revision) + planned_ns)

    cdef void on_change(self, int64_t index, int64_t revision, int64_t planned_ns) noexcept:
        """Records an acknowledged put, or a delete if `planned_ns` is DELETE_PLANNED_NS."""
        self.changes += 1
        self.checksum += self.checksum_of(scatter(index), revision, planned_ns)
        self.revision = max(self.revision, revision)
        self.newest = max(self.newest, index)
        if index >= self.count or not changed_at(self.last_changes[index]):
            self.created += 1
        # Responses arrive in any order, so an older change must not replace a newer one.
        if index < self.count and revision > changed_at(self.last_changes[index]):
            self.last_changes[index] = pack_change(
                revision, is_delete=planned_ns == DELETE_PLANNED_NS
            )

    cdef void on_unknown_change(self, int64_t index, bint is_delete) noexcept:
        """Records a put or a delete that failed, but may have been executed."""
        self.uncertain += 1
        if self.verify:
            self.model.add_unknown(index, is_delete, count=1)

    cdef int64_t take_new_indexes(self, int64_t count) noexcept:
        """Reserves key numbers that were never used, and returns the first."""
        self.next_new += count
        return self.next_new - count

    cdef int sort_model(self) except -1:
        """Tells the model the order of the keys, which it needs to check scans."""
        cdef int64_t index
        cdef uint64_t[::1] ids
        if not self.model.is_sorted:
            ids = np.empty(self.model.size, np.uint64)
            for index in range(self.model.size):
                ids[index] = scatter(index)
            self.model.sort(np.lexsort((np.asarray(ids), np.asarray(ids) % 1000)))

    cdef Observation observation_of(self, KeyValueFields record) except *:
        return Observation(
            index=self.index_of(record.key),
            revision=record.revision,
            created=record.created,
            version=record.version,
            planned_ns=self.planned_ns_of(record.value),
        )

    cdef bint is_intact(self, KeyValueFields record) except -1:
        """Returns whether the value is one that `encode_put` makes for this key."""
        cdef kv_slice value = record.value
        cdef const uint8_t *noise = self.noise
        cdef size_t skip = PLANNED_NS_BYTES if value.n >= PLANNED_NS_BYTES else 0
        if not self.value_min <= value.n <= self.value_max:
            return False
        noise += noise_offset(self.id_of(record.key), self.planned_ns_of(value), value.n)
        return value.n == 0 or memcmp(value.p + skip, noise, value.n - skip) == 0

    cdef str check_record(
        self, KeyValueFields record, int64_t index, int64_t revision, bint keys_only
    ):
        """Returns what is wrong with a record by itself, or None. It was read at `revision`."""
        cdef int64_t lease = 0
        if not 0 <= index < self.next_new:
            return "a key was never written"
        if keys_only and record.value.n:
            return "a response has more than was asked for"
        if not keys_only and not self.is_intact(record):
            return "a value was never written to its key"
        if self.leases:
            lease = self.leases[index % len(self.leases)]
        cdef bint lease_omitted = keys_only and not record.lease  # as etcd does
        if record.lease != lease and not lease_omitted:
            return "a key has the wrong lease"
        if record.revision > revision:
            return "a value is newer than its response or list"
        # Only the put that creates a key has version 1, and it sets both revisions.
        if not (
            0 < record.created <= record.revision
            and record.version > 0
            and (record.version == 1) == (record.created == record.revision)
        ):
            return "a key's version and revisions contradict each other"
