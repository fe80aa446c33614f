"""Collects a watch's events for the change files of a backup archive.

Between its snapshots, a backup archive stores the events of a watch on all keys in change files
(backup/files). These hold events as a WatchResponse does, in field 11. kvnode's events have stamps,
and etcd's have none.

A restored or cloned cluster can reach the same revision with other data. So this module also
computes the fingerprints by which kvnode/backup tells such clusters apart.

Invariants:
1. `take` returns only whole revisions, without a hole, wherever the fragments end.
2. The first collected event of a revision has its stamp, and no other has. A revision that arrives
   without one gets the time of its arrival.
3. The times of what `take` returns neither step back nor jump forward by more than a day. A restore
   judges a file by its first and last time, so a jump of the clock must fall between two files.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memmove, memset

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_clear,
    kv_buf_free,
    kv_buf_trim,
    kv_get_u8,
    kv_get_varint,
    kv_put_bytes,
    kv_put_u8,
    kv_put_varint,
    kv_rd,
    kv_slice,
    kv_store_be64,
)
from kvnode._core.bytes.crc32c cimport kv_crc32c, kv_crc_init
from kvnode._core.bytes.protobuf_fields cimport (
    FIELD_HEAD_BYTES_MAX,
    WIRE_DELIMITED,
    Fields,
    bytes_field_size,
    fields_of,
    int_field_size,
    next_field,
    next_repeated,
    put_int_field,
    put_message_field,
    read_bool,
    read_bytes,
    read_int,
)
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.codec.field_numbers cimport (
    FIELD_EVENT_KV,
    FIELD_EVENT_TYPE,
    FIELD_KEY_VALUE_CREATE_REVISION,
    FIELD_KEY_VALUE_KEY,
    FIELD_KEY_VALUE_LEASE,
    FIELD_KEY_VALUE_MOD_REVISION,
    FIELD_KEY_VALUE_STAMP,
    FIELD_KEY_VALUE_VALUE,
    FIELD_KEY_VALUE_VERSION,
    FIELD_STAMP_TIME_MS,
    FIELD_WATCH_RESPONSE_EVENTS,
    LONG_TAG_KEY_VALUE_STAMP,
    TAG_EVENT_KV,
    TAG_EVENT_TYPE,
    TAG_STAMP_TIME_MS,
    TAG_WATCH_RESPONSE_EVENTS,
)

from kvnode.base.errors import DecodeError, StoreReplacedError, UnavailableError
from kvnode.base.limits import CLOCK_LEAP_MS, RESPONSE_BYTES_MAX

kv_crc_init()

cdef int64_t leap_ms = CLOCK_LEAP_MS

cdef enum:
    # The other fields of a change file (backup/files/changes).
    FORMAT = 1
    LABEL = 2
    LEASES = 3

    SPARE_BYTES = 16 << 20  # of a buffer that one large revision has grown
    FINGERPRINTS_KEPT = 1 << 17  # of the revisions that were taken: 1 MiB

cdef struct FingerprintPair:
    uint32_t full_crc, public_crc

cdef struct KeyValueParts:
    kv_slice key, value
    int64_t create_revision, version, lease, time_ms


cdef bint next_change(Fields *message, EncodedEvent *out) except -1 nogil:
    """Reads the next event. Returns False at the end of the message. Errors: DecodeError."""
    cdef Fields event, kv
    memset(out, 0, sizeof(EncodedEvent))
    if next_repeated(message, FIELD_WATCH_RESPONSE_EVENTS):
        event = fields_of(message.data.p, message.data.n)
        while next_field(&event):
            read_bool(&event, FIELD_EVENT_TYPE, &out.deleted)
            read_bytes(&event, FIELD_EVENT_KV, &out.kv)
        kv = fields_of(out.kv.p, out.kv.n)
        while next_field(&kv):
            read_int(&kv, FIELD_KEY_VALUE_MOD_REVISION, &out.revision)
        # Every event has a revision. 0 means that its KeyValue, or that field, is missing.
        if out.revision > 0 and not event.reader.bad and not kv.reader.bad:
            return True
    elif not message.reader.bad:
        return False
    with gil:
        raise DecodeError("an event is malformed")


cdef KeyValueParts parts_of(const EncodedEvent *change) noexcept nogil:
    cdef KeyValueParts parts
    cdef kv_slice stamp = kv_slice(NULL, 0)
    cdef Fields fields = fields_of(change.kv.p, change.kv.n)
    memset(&parts, 0, sizeof(KeyValueParts))
    while next_field(&fields):
        read_bytes(&fields, FIELD_KEY_VALUE_KEY, &parts.key)
        read_int(&fields, FIELD_KEY_VALUE_CREATE_REVISION, &parts.create_revision)
        read_int(&fields, FIELD_KEY_VALUE_VERSION, &parts.version)
        read_bytes(&fields, FIELD_KEY_VALUE_VALUE, &parts.value)
        read_int(&fields, FIELD_KEY_VALUE_LEASE, &parts.lease)
        read_bytes(&fields, FIELD_KEY_VALUE_STAMP, &stamp)
    fields = fields_of(stamp.p, stamp.n)
    while next_field(&fields):
        read_int(&fields, FIELD_STAMP_TIME_MS, &parts.time_ms)
    return parts


cdef kv_slice without_stamp(kv_slice kv, kv_buf *scratch) noexcept nogil:
    """Returns a KeyValue without its stamp. It is copied to `scratch` only if it has one."""
    cdef Fields fields = fields_of(kv.p, kv.n)
    cdef size_t at = 0
    while next_field(&fields):
        if fields.tag == LONG_TAG_KEY_VALUE_STAMP:
            kv_buf_clear(scratch)
            kv_put_bytes(scratch, kv.p, at)
            kv_put_bytes(scratch, fields.reader.p, fields.reader.end - fields.reader.p)
            return kv_slice(scratch.p, scratch.n)
        at = fields.reader.p - kv.p
    return kv


cdef uint32_t add_numbers(uint32_t crc, const KeyValueParts *parts) noexcept nogil:
    cdef uint8_t numbers[32]
    kv_store_be64(numbers, parts.create_revision)
    kv_store_be64(numbers + 8, parts.version)
    kv_store_be64(numbers + 16, parts.lease)
    kv_store_be64(numbers + 24, parts.time_ms)
    return kv_crc32c(crc, numbers, 32)


cdef uint32_t add_contents(uint32_t crc, const KeyValueParts *parts) noexcept nogil:
    crc = kv_crc32c(add_numbers(crc, parts), parts.key.p, parts.key.n)
    return kv_crc32c(crc, parts.value.p, parts.value.n)


cdef bint is_known(uint32_t tag) noexcept nogil:
    return tag in (
        FORMAT << 3,
        LABEL << 3 | WIRE_DELIMITED,
        LEASES << 3 | WIRE_DELIMITED,
        TAG_WATCH_RESPONSE_EVENTS,
    )


def whole_fields_size(bytearray data not None):
    """Returns the bytes of the whole, known fields at the start of a change file's data.

    0 means that the first field needs more data.
    Errors: DecodeError if no further data can make it valid, or if an event is malformed.
    """
    cdef const uint8_t *start = data
    cdef Fields message = fields_of(start, len(data))
    cdef kv_rd head = message.reader
    cdef EncodedEvent change
    cdef size_t size = 0
    cdef uint8_t tag
    cdef uint64_t length
    while next_field(&message) and is_known(message.tag):
        size = message.reader.p - start
    if not size and len(data) >= FIELD_HEAD_BYTES_MAX:
        # No field was accepted, although the data is long enough for a tag and a length. More data
        # can only help if the field is known and its value is incomplete. Without this check, the
        # caller would buffer the rest of a corrupt file.
        tag = kv_get_u8(&head)
        length = kv_get_varint(&head)
        # The cast makes Python compare the numbers. C would mix a signed and an unsigned one.
        needs_more_data = head.end - head.p < <object>length <= RESPONSE_BYTES_MAX
        if not is_known(tag) or not needs_more_data:
            raise DecodeError("a field is unknown, or has a wrong length")
    # Decode the events only to check them.
    message = fields_of(start, size)
    while next_change(&message, &change):
        pass
    return size


def hash_events(bytes data not None, int64_t first, int64_t last, update):
    """Passes these revisions' events, without stamps, to a hash's `update`. Errors: DecodeError.

    backup/files/change_reader compares overlapping files by SHA-256 this way. Fingerprints are only
    CRCs, which a client could make equal for different events.
    """
    cdef Fields message = fields_of(slice_of(data).p, len(data))
    cdef EncodedEvent change
    cdef KeyValueParts parts
    cdef int64_t numbers[6]
    while next_change(&message, &change) and change.revision <= last:
        if change.revision >= first:
            parts = parts_of(&change)
            numbers = [
                change.revision,
                parts.create_revision,
                parts.version,
                parts.lease,
                parts.key.n,
                parts.value.n,
            ]
            update((<char *>numbers)[:sizeof(numbers)])
            update(bytes_of(parts.key))
            update(bytes_of(parts.value))


cdef class ChangeBuffer:
    """The events of a watch that starts at the revision `first`.

    A revision has two fingerprints. The first covers its events. The second leaves out their keys
    and values, so it can appear in the file names of an encrypted archive. Both are 0 for a
    revision without events.

    `last` is the newest whole revision. `opening` has the fingerprints of `first` once that is
    whole, and `closing` those of `last`. `size` is the bytes that `take` would return. `stamped`
    says whether the latest revision came with a stamp.

    The archiver resumes at the last revision that it has stored, to compare its fingerprints. So
    the events of `first` are dropped, unless `keep_first` says that no file has them yet.

    With `ignore_stamps`, no fingerprint covers a time. That is for reading a stored file of etcd's
    events again: it has the stamps of invariant 2, which its original fingerprints did not cover.
    """

    cdef readonly int64_t first, last
    cdef readonly object opening, closing
    cdef readonly size_t size
    cdef readonly bint stamped
    cdef bint keep_first, ignore_stamps
    cdef kv_buf events, kv  # `kv` is scratch space, for changing a KeyValue's stamp
    cdef kv_buf recent  # a FingerprintPair for each of the last revisions up to `last`
    cdef set leases  # the IDs in the whole revisions in `events`
    cdef int64_t first_ms, last_ms  # of the whole revisions in `events`
    # The revision that is being received, or 0:
    cdef int64_t revision, time_ms
    cdef uint32_t full_crc, public_crc
    cdef set new_leases

    def __cinit__(self, int64_t first, bint keep_first, bint ignore_stamps=False):
        self.first = first
        self.last = first - 1
        self.keep_first = keep_first
        self.ignore_stamps = ignore_stamps
        self.leases = set()
        self.new_leases = set()

    def __dealloc__(self):
        kv_buf_free(&self.events)
        kv_buf_free(&self.kv)
        kv_buf_free(&self.recent)

    def add(self, bytes response not None, bint fragment, int64_t now_ms):
        """Adds the events of a WatchResponse, and returns their number.

        Errors: DecodeError; StoreReplacedError if a revision is left out or repeated;
        UnavailableError if the clock has jumped. Then store what came before, and watch anew.
        """
        cdef Fields message = fields_of(slice_of(response).p, len(response))
        cdef EncodedEvent change
        cdef KeyValueParts parts
        cdef bint begins
        cdef size_t count = 0
        while next_change(&message, &change):
            parts = parts_of(&change)
            begins = change.revision != self.revision
            if begins:
                self.begin_revision(change.revision, parts.time_ms or now_ms)
                self.stamped = parts.time_ms != 0
            # Only a revision's first event needs to have the stamp, so all use its time. A time of
            # arrival would differ in the next watch, so no fingerprint may cover it.
            parts.time_ms = self.time_ms if self.stamped and not self.ignore_stamps else 0
            self.full_crc = add_contents(self.full_crc, &parts)
            self.public_crc = add_numbers(self.public_crc, &parts)
            if self.keep_first or change.revision != self.first:
                self.append(&change, begins)
                if parts.lease:
                    self.new_leases.add(parts.lease)
            count += 1
        # The revision at the end of a fragment may continue in the next response (invariant 1).
        if count and not fragment:
            self.end_revision()
        return count

    def pass_first(self):
        """Notes that the watch has passed `first`, which may have had no events.

        No write has made revision 1 of a new cluster, or the revision that a restore jumps to.
        """
        if self.opening is None and not self.revision:
            self.opening = self.closing = 0, 0
            self.last = self.first

    def fingerprints(self, int64_t revision):
        """Returns a whole revision's fingerprints, or None if it has not arrived or is too old."""
        cdef int64_t count = self.recent.n // sizeof(FingerprintPair)
        cdef FingerprintPair pair
        if revision == self.first:
            return self.opening
        if not self.last - count < revision <= self.last:
            return None
        pair = (<FingerprintPair *>self.recent.p)[count - 1 - (self.last - revision)]
        return pair.full_crc, pair.public_crc

    def take(self):
        """Removes the whole revisions. Returns (events, first time, last time, lease IDs)."""
        taken = (
            bytes_of(kv_slice(self.events.p, self.size)),
            self.first_ms,
            self.last_ms,
            self.leases,
        )
        # The events of an incomplete revision stay in the buffer.
        self.events.n -= self.size
        if self.events.n:
            memmove(self.events.p, self.events.p + self.size, self.events.n)
        else:
            kv_buf_trim(&self.events, SPARE_BYTES)
        self.size = self.first_ms = self.last_ms = 0
        self.leases = set()
        self.forget_old_fingerprints()
        return taken

    cdef void forget_old_fingerprints(self) noexcept:
        cdef size_t kept = FINGERPRINTS_KEPT * sizeof(FingerprintPair)
        if self.recent.n > kept:
            memmove(self.recent.p, self.recent.p + self.recent.n - kept, kept)
            self.recent.n = kept

    cdef int begin_revision(self, int64_t revision, int64_t time_ms) except -1:
        # The first event of a revision completes the previous one. If the watch begins with a
        # revision after `first`, then `first` had no events.
        if self.revision:
            self.end_revision()
        elif revision > self.first:
            self.pass_first()
        if revision - 1 != self.last:
            raise StoreReplacedError(f"its revision {revision} follows {self.last}")
        # Invariant 3. Without a whole revision in the buffer, this one begins a new file anyway.
        if self.size and not self.last_ms <= time_ms <= self.last_ms + leap_ms:
            raise UnavailableError(f"the time jumps at revision {revision}, so a new file begins")
        self.revision = revision
        self.time_ms = time_ms
        self.full_crc = self.public_crc = 0
        return 0

    cdef int end_revision(self) except -1:
        cdef FingerprintPair pair = FingerprintPair(self.full_crc, self.public_crc)
        kv_put_bytes(&self.recent, <const uint8_t *>&pair, sizeof(pair))
        if self.recent.err:
            raise MemoryError
        self.closing = self.full_crc, self.public_crc
        if self.opening is None:
            self.opening = self.closing
        if self.events.n:  # it is empty if the events of `first` were dropped
            self.first_ms = self.first_ms or self.time_ms
            self.last_ms = self.time_ms
        self.size = self.events.n
        self.last = self.revision
        self.revision = 0
        if self.new_leases:
            self.leases |= self.new_leases
            self.new_leases.clear()
        return 0

    cdef int append(self, const EncodedEvent *change, bint begins) except -1:
        """`begins`: it is the first event of its revision."""
        cdef kv_slice kv = change.kv
        if not begins:
            kv = without_stamp(kv, &self.kv)  # each fragment repeats it
        elif not self.stamped:
            # Add a stamp with the time of arrival (invariant 2).
            kv_buf_clear(&self.kv)
            kv_put_bytes(&self.kv, kv.p, kv.n)
            kv_put_varint(&self.kv, LONG_TAG_KEY_VALUE_STAMP)
            kv_put_u8(&self.kv, <uint8_t>int_field_size(self.time_ms))
            put_int_field(&self.kv, TAG_STAMP_TIME_MS, self.time_ms)
            kv = kv_slice(self.kv.p, self.kv.n)
        kv_put_u8(&self.events, TAG_WATCH_RESPONSE_EVENTS)
        kv_put_varint(&self.events, int_field_size(change.deleted) + bytes_field_size(kv.n))
        put_int_field(&self.events, TAG_EVENT_TYPE, change.deleted)
        put_message_field(&self.events, TAG_EVENT_KV, kv.p, kv.n)
        if self.events.err or self.kv.err:
            raise MemoryError
        return 0
