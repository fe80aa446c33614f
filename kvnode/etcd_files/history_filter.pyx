"""Finds the records that a restore without history can leave out.

First show the filter all records in order (`scan_*`), and then ask which ones to keep. If a key was
put at revisions 5 and 8, it is kept from 8 on. If it was then deleted at 9, it is kept from 10 on,
so none of its records remains.

A record comes from a database file, or is an event in a change file of the backup archive
(codec/changes).

Invariants:
1. If a record is dropped, so are all older records of its key. So no deleted key comes back.
2. The newest revision stays whole, with its deletions, because its records hold its time.
3. The first event that is kept of a revision has its stamp.
4. Memory grows only with the keys that have a history: about 130 bytes for each, plus the key.
"""

from libc.stdint cimport int64_t

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_buf_free, kv_put_bytes, kv_put_varint, kv_slice
from kvnode._core.bytes.protobuf_fields cimport (
    Fields,
    bytes_field,
    bytes_field_size,
    fields_of,
    int_field_size,
    put_int_field,
    put_message_field,
)
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.codec.bucket_keys cimport ETCD_REVISION_BYTES, is_tombstone_name, main_of_name
from kvnode._core.codec.changes cimport EncodedEvent, next_change
from kvnode._core.codec.field_numbers cimport (
    FIELD_KEY_VALUE_STAMP,
    LONG_TAG_KEY_VALUE_STAMP,
    TAG_EVENT_KV,
    TAG_EVENT_TYPE,
    TAG_WATCH_RESPONSE_EVENTS,
)
from kvnode._core.codec.kv_messages cimport KeyValue, decode_kv
from kvnode._core.shared.codes cimport CODE_OK
from kvnode.etcd_snapshot.bolt_reader cimport BoltReader, BucketWalk

from kvnode.base.errors import CorruptionError


cdef KeyValue kv_of(const EncodedEvent *change) except *:
    cdef KeyValue kv
    if decode_kv(change.kv.p, change.kv.n, &kv) != CODE_OK:
        raise CorruptionError("a change in the backup archive is malformed")
    return kv


cdef class HistoryFilter:
    """Keeps every record, until a scan has found a newer one for its key."""

    def __cinit__(self):
        self.keep_from = {}

    def __dealloc__(self):
        kv_buf_free(&self.events)
        kv_buf_free(&self.kv)

    def scan_file(self, BoltReader file not None, int64_t first, int64_t last):
        """Scans the revisions `first` to `last` of a database. Errors: CorruptionError."""
        cdef BucketWalk walk = file.walk(b"key", "scanning")
        cdef kv_slice name, value
        cdef KeyValue kv
        cdef int64_t revision
        with nogil:
            while walk.next(&name, &value):
                if name.n < ETCD_REVISION_BYTES:
                    walk.raise_corruption()
                revision = <int64_t>main_of_name(name)
                if first <= revision <= last:
                    if decode_kv(value.p, value.n, &kv) != CODE_OK:
                        walk.raise_corruption()
                    self.scan(&kv, revision, is_tombstone_name(name))

    def scan_changes(self, bytes data not None, int64_t first, int64_t last):
        """Scans those revisions of a change file. Errors: DecodeError, CorruptionError."""
        cdef Fields message = fields_of(slice_of(data).p, len(data))
        cdef EncodedEvent change
        cdef KeyValue kv
        while next_change(&message, &change):
            if first <= change.revision <= last:
                kv = kv_of(&change)
                self.scan(&kv, change.revision, change.deleted)

    def filter_changes(self, bytes data not None, int64_t first, int64_t last):
        """Returns the events that are kept of a scanned change file. Errors: as in its scan."""
        cdef Fields message = fields_of(slice_of(data).p, len(data))
        cdef EncodedEvent change
        cdef int64_t revision = 0
        cdef kv_slice stamp = kv_slice(NULL, 0)  # of `revision`, until a kept event has it
        kv_buf_clear(&self.events)
        while next_change(&message, &change):
            # Only a revision's first event has the stamp. If that event is dropped, the first one
            # that is kept gets it (invariant 3).
            if change.revision != revision:
                revision = change.revision
                stamp = bytes_field(change.kv, FIELD_KEY_VALUE_STAMP)
            if first <= revision <= last and self.keeps(kv_of(&change).key, revision):
                self.append(&change, stamp)
                stamp.n = 0
        return bytes_of(kv_slice(self.events.p, self.events.n))

    cdef int append(self, const EncodedEvent *change, kv_slice stamp) except -1:
        """Adds an event to `events`, and gives it `stamp` unless it has one."""
        kv_buf_clear(&self.kv)
        kv_put_bytes(&self.kv, change.kv.p, change.kv.n)
        if stamp.n and not bytes_field(change.kv, FIELD_KEY_VALUE_STAMP).n:
            kv_put_varint(&self.kv, LONG_TAG_KEY_VALUE_STAMP)
            kv_put_varint(&self.kv, stamp.n)
            kv_put_bytes(&self.kv, stamp.p, stamp.n)
        kv_put_varint(&self.events, TAG_WATCH_RESPONSE_EVENTS)
        kv_put_varint(&self.events, int_field_size(change.deleted) + bytes_field_size(self.kv.n))
        put_int_field(&self.events, TAG_EVENT_TYPE, change.deleted)
        put_message_field(&self.events, TAG_EVENT_KV, self.kv.p, self.kv.n)
        if self.events.err or self.kv.err:
            raise MemoryError
        return 0

    cdef int scan(self, const KeyValue *kv, int64_t revision, bint deleted) except -1 nogil:
        # A record of version 1 creates its key. It replaces nothing, so it needs no memory here.
        # But if the same revision has deleted the key, `keep_from` must be lowered to keep it.
        if revision != self.newest:
            self.newest = revision
            self.newest_deletes = False
        self.newest_deletes |= deleted
        if kv.version != 1 or self.newest_deletes:
            with gil:
                self.keep_from[bytes_of(kv.key)] = <object>revision + 1 if deleted else revision
            self.drops = True
        return 0

    cdef bint keeps(self, kv_slice key, int64_t revision) except -1 nogil:
        # The newest revision is always kept (invariant 2).
        if not self.drops or revision == self.newest:
            return True
        with gil:
            return revision >= self.keep_from.get(bytes_of(key), 0)
