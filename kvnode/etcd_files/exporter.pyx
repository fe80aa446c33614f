# distutils: language = c++
"""Streams one read snapshot of the database as an etcd database file.

buckets.py builds the metadata buckets in memory. The others are streamed from a read transaction.
An export blocks, so a running node gives it a thread.

Five buckets come from the store's trees:

    key      u64 BE main, '_', u64 BE sub, 't' if it is a tombstone -> the KeyValue message, which
             for a tombstone only has the key
    lease    u64 BE lease -> leasepb.Lease: id, granted seconds, remaining seconds. A further field
             has the owner. etcd ignores it, and deletes it with its lease
    kvnode   "s", u64 BE session -> the stored session. etcd ignores this bucket
    kvnode_stamps   u64 BE revision -> the mvccpb.Stamp of all records from there to the next
             entry. The last entry is empty, so revisions that etcd adds get no stamp. etcd ignores
             this bucket too. A stamp inside a KeyValue would change etcd's HashKV
    kvnode_metadata   a name of the bucket "key" -> the metadata of that record. etcd ignores this
             bucket too. It is left out if it would be empty

The start of the file refers to its last page, so `plan` first visits all entries to count pages.
It only reads the header of each record. The stamps are written beside their records, so that an
export walks the records only twice.

Invariants:
1. Corruption of the exported data aborts the export before the file is complete. A checksum shows
   neither that an entry is missing nor that it is misplaced. So each tree's keys must also rise and
   match its count, each record must be at its own revision, and the current revision must be last.
2. Memory is bounded by one piece, one value, one page per level of a tree, and 64 bytes for each
   large record of one revision, however long its key is.
3. Only the store's interface (storage/store.pxd) is used, and no function of LMDB.
4. No index is read, so its corruption does not affect an export.

An intact former version of a page can pass these checks, if it has the same number of entries.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libcpp.pair cimport pair
from libcpp.set cimport set as cpp_set

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_clear,
    kv_buf_free,
    kv_slice,
    kv_slice_cmp,
    kv_varint_size,
)
from kvnode._core.bytes.protobuf_fields cimport write_bytes_field, write_int_field
from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.codec.bucket_keys cimport (
    ETCD_REVISION_BYTES,
    NUMBER_NAME_BYTES,
    SESSION_NAME_BYTES,
    etcd_record_name,
    number_name,
    session_name,
)
from kvnode._core.codec.kv_messages cimport KeyValue, decode_kv
from kvnode._core.codec.stamp_messages cimport StampMessage, put_stamp
from kvnode._core.lease.leases cimport Lease, decode_lease_record
from kvnode._core.lease.owners cimport OWNER_BYTES_MAX, owner_get
from kvnode._core.mvcc.key_metadata cimport decode_metadata_entry, read_metadata
from kvnode._core.mvcc.meta_values cimport StoreHeads, read_heads
from kvnode._core.mvcc.records cimport (
    REC_HEAD_BYTES,
    Record,
    Stamp,
    decode_record,
    decode_record_key,
    finish_record,
    is_tombstone_head,
    kv_bytes_of_head,
    record_chunks,
    stamp_of_head,
)
from kvnode._core.mvcc.stamps cimport read_stamp
from kvnode._core.shared.codes cimport CODE_OK
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_NOT_FOUND,
    STATUS_NO_MEMORY,
    STATUS_OK,
    STATUS_RAISED,
    TREE_AUTH,
    TREE_LEASES,
    TREE_LEASE_OWNERS,
    TREE_META,
    TREE_METADATA,
    TREE_REVS,
    TREE_SESSIONS,
    TREE_STAMPS,
    Status,
    store_cursor_open,
    store_entries,
    store_get,
    txn_is_open,
)
from kvnode._core.storage.store_txn cimport ReadTxn
from kvnode.etcd_files.bolt_writer cimport PAGE_BYTES, BoltWriter
from kvnode.etcd_files.lease_fields cimport (
    TAG_LEASE_ID,
    TAG_LEASE_OWNER,
    TAG_LEASE_REMAINING_TTL,
    TAG_LEASE_TTL,
)

from kvnode.base.errors import CorruptionError
from kvnode.base.trees import BUCKETS
from kvnode.base.trees import TREES as TREE_INFO


cdef extern from *:
    """
    static inline bool operator<(kv_slice a, kv_slice b) { return kv_slice_cmp(a, b) < 0; }
    """

# A record's CRC, and its first chunk in the store's pages. A client can give two records the same
# CRC, so the bytes decide. The CRC is compared first, which avoids reading earlier pages again.
ctypedef pair[uint32_t, kv_slice] FirstChunk

cdef enum:
    LARGE_RECORD_BYTES = 2000  # LMDB gives no smaller value a page of its own

STAMPS = BUCKETS[TREE_STAMPS]
# The tree to walk for each bucket. The stamps are written during the walk over the records.
TREES = {bucket: tree for tree, bucket in BUCKETS.items() if bucket != STAMPS}


@cython.no_gc_clear  # __dealloc__ needs `txn`
cdef class Exporter:
    """Call `plan` once, then `read` until it returns b"". Both block, mostly without the GIL.

    Errors: CorruptionError (invariant 1), or DiskError if the store cannot be read.
    """

    cdef ReadTxn txn
    cdef dict small  # bucket name -> {key: value}
    cdef list pending  # unfinished buckets: (name, iterator over a metadata bucket's entries)
    cdef void *cursor
    cdef int tree  # of the cursor
    cdef kv_slice previous  # the cursor's last key
    cdef uint64_t entry_count  # that the cursor has passed
    cdef uint64_t chunk_count  # of the records that were written
    cdef uint64_t metadata_count  # those of them that have metadata
    cdef cpp_set[FirstChunk] large_records  # of the current revision
    cdef BoltWriter pages
    cdef kv_buf scratch  # holds a record that is stored in several chunks
    cdef uint64_t revision  # of the current record
    cdef uint64_t stamped_revision  # of the previous record; a change marks a new revision
    cdef Stamp stamp  # the last one that was written
    cdef bint stopped

    def __cinit__(self, ReadTxn txn not None, dict small not None):
        txn.require_open()
        self.txn = txn
        self.small = small
        self.start(BoltWriter())

    def __dealloc__(self):
        self.close_cursor()
        kv_buf_free(&self.scratch)

    cdef void close_cursor(self) noexcept nogil:
        if self.cursor != NULL and txn_is_open(self.txn.txn):
            self.txn.txn.ops.cursor_close(self.cursor)
        self.cursor = NULL

    def stop(self):
        """Makes `plan` and `read` return early, without further data. Any thread may call it."""
        self.stopped = True

    def plan(self):
        """Returns the length of the file in bytes."""
        # The export reads these trees by key, so no walk would notice a lost entry.
        for tree in (TREE_META, TREE_AUTH, TREE_LEASE_OWNERS):
            self.check_lookups(tree)
        self.read(1)  # a counting writer has no output, so this runs to the end
        total = self.pages.next * PAGE_BYTES
        self.start(BoltWriter(plan=self.pages))
        return total

    def read(self, size_t enough_bytes):
        """Returns the next piece of the file. Only the last one is shorter than `enough_bytes`."""
        while self.pending and self.needs_more(enough_bytes):
            name, entries = self.pending[0]
            entry = next(entries, None)
            if entry is not None:
                key, value = entry
                self.pages.add(slice_of(key), slice_of(value))
                continue
            has_more = name in TREES and self.copy_some(TREES[name], enough_bytes)
            if not has_more:
                self.end_bucket(name)
        return b"" if self.stopped else self.pages.take()

    cdef end_bucket(self, bytes name):
        """Completes the first pending bucket, and after the last one the file."""
        if name == BUCKETS[TREE_REVS] and not self.pages.counting:
            self.check_all_records_written()
        if name == STAMPS:
            # End with the empty stamp, so that revisions that etcd adds later get none. The stamps
            # are in the writer's other tree, where `change_stamp` has put them.
            self.change_stamp(self.revision + 1, Stamp(time_ms=0, author=0, has_message=False))
            self.pages.switch_tree()
        self.pages.end_bucket(name)
        del self.pending[0]
        if not self.pending:
            self.pages.finish()

    cdef start(self, BoltWriter pages):
        """Starts a pass over all buckets."""
        self.pages = pages
        self.stamped_revision = 0
        names = {*TREES, STAMPS, *self.small}
        if not store_entries(self.txn.txn, TREE_METADATA):
            names.remove(BUCKETS[TREE_METADATA])
        self.pending = [
            (name, iter(sorted(self.small.get(name, {}).items()))) for name in sorted(names)
        ]

    cdef bint needs_more(self, size_t enough_bytes) noexcept nogil:
        return self.pages.out.n < enough_bytes and not self.stopped

    cdef int raise_if_failed(self, Status rc) except -1 nogil:
        return 0 if rc == STATUS_OK else self.fail(rc)

    cdef int fail(self, Status rc) except -1 with gil:
        if rc == STATUS_NO_MEMORY:
            raise MemoryError
        self.txn.raise_if_failed(rc)
        if self.tree == TREE_REVS:
            raise CorruptionError(f"the record at revision {self.revision} is corrupt")
        self.fail_tree(b"has a corrupt entry")

    cdef int fail_tree(self, const char *problem) except -1 with gil:
        name = TREE_INFO[self.tree].name
        raise CorruptionError(f"the database is corrupt: the tree {name} {problem.decode()}")

    # --- checks -----------------------------------------------------------------------------------

    cdef check_lookups(self, int tree):
        """Checks that a tree has lost no entry, because a lookup would take it for never set.

        An unreadable entry only ends this check. If the export needs it, that lookup fails.
        """
        cdef kv_slice key, value
        with nogil:
            while not self.stopped and self.advance(tree, &key, &value) == STATUS_OK:
                if store_get(self.txn.txn, tree, key, &value) == STATUS_NOT_FOUND:
                    self.fail_tree(b"has a key that a search does not find")
        self.close_cursor()

    cdef int check_position(
        self, const Record *record, const KeyValue *kv, kv_slice first_chunk
    ) except -1 nogil:
        """Checks that an intact record is stored under its own revision."""
        if <uint64_t>kv.mod_revision != record.main:
            self.fail(STATUS_CORRUPT)
        if record.main != self.stamped_revision:  # the first record of its revision
            self.large_records.clear()
        # A corrupt page number in LMDB can lead to the value of another large record of the same
        # revision, which passes both its CRC and the check above. That value then appears twice.
        # Valid records never have equal first chunks: those name the key and its previous record.
        if REC_HEAD_BYTES + record.kv_bytes >= LARGE_RECORD_BYTES:
            if not self.large_records.insert(FirstChunk(record.crc, first_chunk)).second:
                self.fail(STATUS_CORRUPT)

    cdef check_all_records_written(self):
        cdef StoreHeads heads
        # Each entry of the tree is one chunk, so the chunks of all records must add up to them.
        if self.chunk_count != self.entry_count:
            self.fail_tree(b"has a chunk that belongs to no record")
        if self.metadata_count != store_entries(self.txn.txn, TREE_METADATA):
            self.fail_tree(b"lacks a record whose metadata is stored")
        self.raise_if_failed(read_heads(self.txn.txn, &heads))
        # An empty store is at revision 1, and a revision bump compacts up to the new revision.
        if max(self.revision, <uint64_t>heads.compacted, 1) != <uint64_t>heads.revision:
            self.fail_tree(b"does not end at the current revision")

    # --- the store's trees ------------------------------------------------------------------------

    cdef bint copy_some(self, int tree, size_t enough_bytes) except -1:
        """Copies the next entries of a tree. Returns False at its end."""
        cdef kv_slice key, value
        cdef Status status
        with nogil:
            while self.needs_more(enough_bytes):
                status = self.advance(tree, &key, &value)
                if status == STATUS_NOT_FOUND:
                    self.close_cursor()
                    return False
                self.raise_if_failed(status)
                if tree == TREE_REVS:
                    self.add_record(key, value)
                elif tree == TREE_LEASES:
                    self.add_lease(key, value)
                elif tree == TREE_METADATA:
                    self.add_metadata(key, value)
                else:
                    assert tree == TREE_SESSIONS, "no code exports this tree"
                    self.add_session(key, value)
        return True

    cdef Status advance(self, int tree, kv_slice *key, kv_slice *value) except STATUS_RAISED nogil:
        """Moves to the tree's next entry, and checks its order and the count."""
        cdef kv_slice no_key = kv_slice(NULL, 0)
        cdef Status status
        if self.cursor == NULL:
            self.tree, self.previous, self.entry_count = tree, no_key, 0
            self.raise_if_failed(store_cursor_open(self.txn.txn, tree, &self.cursor))
            status = self.txn.txn.ops.cursor_seek(self.cursor, no_key, no_key, key, value)
        else:
            status = self.txn.txn.ops.cursor_next(self.cursor, key, value)
        if status == STATUS_OK:
            if kv_slice_cmp(self.previous, key[0]) >= 0:
                self.fail_tree(b"has a key that is out of order")
            self.previous = key[0]
            self.entry_count += 1
        elif status == STATUS_NOT_FOUND and self.entry_count != store_entries(self.txn.txn, tree):
            self.fail_tree(b"does not have as many entries as it counts")
        return status

    cdef int add_record(self, kv_slice key, kv_slice value) except -1 nogil:
        cdef uint8_t name[ETCD_REVISION_BYTES + 1]
        cdef uint32_t sub, chunk
        cdef kv_slice message, metadata
        cdef KeyValue kv
        cdef Record record
        self.raise_if_failed(decode_record_key(key, &self.revision, &sub, &chunk))
        if chunk:
            return 0  # `finish_record` reads the later chunks together with chunk 0
        if value.n < REC_HEAD_BYTES:
            self.fail(STATUS_CORRUPT)
        cdef bint tombstone = is_tombstone_head(value.p)
        if self.pages.counting:
            # Counting needs only the length. The record is checked in the second pass.
            message = kv_slice(NULL, kv_bytes_of_head(value.p))
            if tombstone:  # etcd's tombstones have no mod_revision field
                message.n -= 1 + kv_varint_size(self.revision)
        else:
            self.raise_if_failed(decode_record(value, self.revision, sub, &record))
            self.chunk_count += record_chunks(&record)
            self.raise_if_failed(read_metadata(self.txn.txn, &record, &metadata))
            self.metadata_count += metadata.n != 0
            self.raise_if_failed(finish_record(self.txn.txn, &record, &self.scratch))
            message = record.kv
            if decode_kv(message.p, message.n, &kv) != CODE_OK:
                self.fail(STATUS_CORRUPT)
            self.check_position(&record, &kv, value)
            if tombstone:
                # Cut off mod_revision, which follows the key, to get the length counted above.
                message.n = kv.key.p + kv.key.n - message.p
        self.pages.add(etcd_record_name(name, self.revision, sub, tombstone), message)
        # All records of a revision have the same stamp, so only the first is looked at.
        if self.revision != self.stamped_revision:
            self.stamped_revision = self.revision
            self.change_stamp(self.revision, stamp_of_head(value.p))

    cdef int change_stamp(self, uint64_t revision, Stamp stamp) except -1 nogil:
        """Writes an entry, unless the last one has the same stamp."""
        cdef uint8_t name[NUMBER_NAME_BYTES]
        cdef StampMessage texts
        # A Stamp lacks the text of its message, so one with a message never counts as the same.
        if (
            stamp.time_ms == self.stamp.time_ms
            and stamp.author == self.stamp.author
            and not (stamp.has_message or self.stamp.has_message)
        ):
            return 0
        self.stamp = stamp
        self.raise_if_failed(read_stamp(self.txn.txn, revision, &stamp, &texts))
        kv_buf_clear(&self.scratch)
        put_stamp(&self.scratch, &texts)
        self.raise_if_failed(STATUS_NO_MEMORY if self.scratch.err else STATUS_OK)
        # The writer fills two buckets at once. Switch to that of the stamps, and back to "key".
        self.pages.switch_tree()
        self.pages.add(number_name(name, revision), kv_slice(self.scratch.p, self.scratch.n))
        self.pages.switch_tree()

    cdef int add_metadata(self, kv_slice key, kv_slice value) except -1 nogil:
        cdef uint8_t name[ETCD_REVISION_BYTES + 1]
        cdef uint64_t main
        cdef uint32_t sub
        self.raise_if_failed(decode_metadata_entry(key, value, &main, &sub))
        self.pages.add(etcd_record_name(name, main, sub, tombstone=False), value)

    cdef int add_lease(self, kv_slice key, kv_slice value) except -1 nogil:
        cdef uint8_t message[4 * 11 + OWNER_BYTES_MAX]  # with four tags and varints
        cdef uint8_t name[NUMBER_NAME_BYTES]
        cdef kv_slice owner
        cdef int64_t id
        cdef Lease lease
        self.raise_if_failed(decode_lease_record(key, value, &id, &lease))
        cdef uint8_t *end = write_int_field(message, TAG_LEASE_ID, id)
        end = write_int_field(end, TAG_LEASE_TTL, lease.ttl)
        end = write_int_field(end, TAG_LEASE_REMAINING_TTL, lease.remaining)
        cdef Status rc = owner_get(self.txn.txn, id, &owner)
        if rc != STATUS_NOT_FOUND:
            self.raise_if_failed(rc)
            end = write_bytes_field(end, TAG_LEASE_OWNER, owner)
        self.pages.add(number_name(name, id), kv_slice(&message[0], end - message))

    cdef int add_session(self, kv_slice key, kv_slice value) except -1 nogil:
        cdef uint8_t space[SESSION_NAME_BYTES]
        cdef kv_slice name = session_name(space, key)
        if name.n == 0:
            self.fail(STATUS_CORRUPT)
        self.pages.add(name, value)
