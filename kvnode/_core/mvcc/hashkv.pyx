"""HashKV: etcd's CRC of the visible history, computed one step at a time.

It answers Maintenance.HashKV and Hash. The same history gives the same CRC as in etcd 3.7, so
members, versions and restored backups can be compared.

The CRC-32C covers the string "key", then each included record in revision order:

    u64 BE main, '_', u64 BE sub, and 't' if it is a tombstone
    the KeyValue message; for a tombstone only its field `key`

At revision R with compact revision C (-1 if never compacted), a record is included as follows:

    main > R                no
    C < main <= R           yes
    main <= C, tombstone    no
    main <= C, put          if it is its key's version at R. If no key at all is live at R: if it
                            is its key's version at C (etcd then hashes all that compaction kept)

Whether any key is live at R is known only at the end. So two CRCs are computed, one for each case
of the last row, until such a key is found.

Example: for a store with "a" = "1" at revision 2, R = 2 and C = -1, the CRC covers

    6b6579 0000000000000002 5f 0000000000000000 0a0161 1002 1802 2001 2a0131

Hash (`whole`) continues over the other replicated trees: the tree's number as one byte, then each
key and value. It leaves out the indexes and local state: the applied index, and the progress of
garbage collection (GC).

Invariants:
1. R and C are fixed at the start, so compaction and GC between steps do not change the CRC.
2. If GC passes C before the last step, the result is CODE_COMPACTED.
3. A step ends after about work_max units of the work clock (shared/work).
4. The caller keeps GC from passing `lowest` while the hash is computed.

etcd also caches the hash of each compaction in memory. This module responds like a restarted etcd.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_clear,
    kv_buf_free,
    kv_put_bytes,
    kv_slice,
    kv_slice_cmp,
)
from kvnode._core.bytes.crc32c cimport kv_crc32c, kv_crc_init
from kvnode._core.bytes.protobuf_fields cimport write_int_field
from kvnode._core.codec.bucket_keys cimport ETCD_REVISION_BYTES, etcd_record_name
from kvnode._core.codec.field_numbers cimport TAG_KEY_VALUE_KEY
from kvnode._core.mvcc.failed_reads cimport fail_read
from kvnode._core.mvcc.key_index cimport IndexEntry, index_at, index_get
from kvnode._core.mvcc.meta_values cimport (
    NEVER_COMPACTED,
    StoredCompaction,
    is_local,
    read_compaction,
)
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.mvcc.records cimport (
    REC_TOMBSTONE,
    Record,
    decode_record,
    decode_record_key,
    finish_record,
    key_of_kv,
)
from kvnode._core.shared.codes cimport CODE_COMPACTED, CODE_FUTURE_REV, CODE_UNAVAILABLE, Code
from kvnode._core.shared.work cimport BYTES_PER_WORK, count_work, work_clock, work_clock_reached
from kvnode._core.storage.store cimport (
    STATUS_NOT_FOUND,
    STATUS_NO_MEMORY,
    STATUS_OK,
    STATUS_PAUSED,
    TREE_META,
    TREE_REVS,
    Status,
    StoreTxn,
    TreeScan,
    scan_close,
    scan_next,
    scan_open,
    txn_is_open,
)

from kvnode.base.trees import HASHED_TREES

kv_crc_init()

assert HASHED_TREES[0] == TREE_REVS  # HashKV ends after the first tree


cdef class HistoryHash:
    """One HashKV in progress, or one Hash if `whole` is set.

    Revision 0 means the current one. A negative revision covers no records, as in etcd. Call `step`
    after each refresh of the reader until `done`. `crc` is then valid if `code` is CODE_OK.
    """

    cdef:
        RangeReader reader
        bint whole
        bint has_live_key  # a key is live at R
        bint crcs_differ  # `crc` and `fallback` cover different records
        readonly uint32_t crc  # with the versions at R
        uint32_t fallback  # with the versions at C; the result if no key is live at R
        int stage  # position in HASHED_TREES
        kv_buf last  # the last key processed in that tree
        kv_buf scratch
        readonly Code code
        readonly bint done
        readonly long long revision
        readonly long long compact_revision
        readonly long long current_revision

    def __cinit__(self, RangeReader reader not None, long long revision=0, bint whole=False):
        cdef StoredCompaction compaction
        assert txn_is_open(reader.txn), "refresh the reader first"
        self.reader = reader
        self.whole = whole
        self.crc = self.fallback = kv_crc32c(0, b"key", 3)
        self.current_revision = <int64_t>reader.heads.revision
        self.revision = revision or self.current_revision
        cdef Status rc = read_compaction(reader.txn, &compaction, if_never=NEVER_COMPACTED)
        if rc != STATUS_OK:
            self.refuse(CODE_UNAVAILABLE)
        self.compact_revision = compaction.revision
        if 0 < self.revision < self.compact_revision:
            self.refuse(CODE_COMPACTED)
        elif self.revision > self.current_revision:
            self.refuse(CODE_FUTURE_REV)

    def __dealloc__(self):
        kv_buf_free(&self.last)
        kv_buf_free(&self.scratch)

    cdef void refuse(self, Code code) noexcept nogil:
        self.code = code
        self.done = True

    @property
    def lowest(self):
        """The revision that GC must not pass, because the hash still reads its records."""
        return max(self.compact_revision, 1)

    def step(self, unsigned long long work_max):
        """Runs one step on the reader's current snapshot. Returns True when done."""
        cdef Status rc = STATUS_OK
        cdef int tree
        if self.done:
            return True
        assert txn_is_open(self.reader.txn), "refresh the reader first"
        # `freed` is the GC horizon (invariant 2).
        if self.reader.heads.freed > self.lowest:
            self.refuse(CODE_COMPACTED)
            return True
        cdef uint64_t until = work_clock() + work_max
        while rc == STATUS_OK and not self.done:
            tree = HASHED_TREES[self.stage]
            with nogil:
                rc = self.add_step(tree, until)
            if rc == STATUS_OK:
                self.next_tree()
            elif rc != STATUS_PAUSED:
                self.refuse(fail_read(rc))
        return self.done

    cdef int next_tree(self) except -1:
        cdef uint8_t label
        # All records are hashed, so it is now known whether any key is live at R.
        if self.stage == 0 and self.crcs_differ and not self.has_live_key:
            self.crc = self.fallback
        self.stage += 1
        self.done = self.stage == len(HASHED_TREES) or not self.whole
        if not self.done:
            label = HASHED_TREES[self.stage]
            self.crc = kv_crc32c(self.crc, &label, 1)
            kv_buf_clear(&self.last)

    cdef Status add_step(self, int tree, uint64_t until) noexcept nogil:
        """Continues after `last` in the current tree. Returns STATUS_PAUSED before its end."""
        cdef Status rc = STATUS_OK
        cdef kv_slice last = kv_slice(self.last.p, self.last.n)
        cdef TreeScan scan = scan_open(self.reader.txn, tree, last)
        cdef bint advanced = False
        while rc == STATUS_OK and scan_next(&scan):
            if not advanced and kv_slice_cmp(scan.key, last) == 0:
                # The previous step has already added `last`.
                continue
            advanced = True
            if tree == TREE_REVS:
                rc = self.add_chunk(scan.key, scan.value)
            elif tree != TREE_META or not is_local(scan.key):
                self.crc = kv_crc32c(self.crc, scan.key.p, scan.key.n)
                self.crc = kv_crc32c(self.crc, scan.value.p, scan.value.n)
            if work_clock_reached(until):
                kv_buf_clear(&self.last)
                kv_put_bytes(&self.last, scan.key.p, scan.key.n)
                rc = rc or STATUS_PAUSED
        if self.last.err:
            rc = STATUS_NO_MEMORY
        # STATUS_NOT_FOUND means that the scan has passed R, which completes the tree.
        return scan_close(&scan) or (STATUS_OK if rc == STATUS_NOT_FOUND else rc)

    cdef Status add_chunk(self, kv_slice key, kv_slice value) noexcept nogil:
        """Adds the record that starts with this chunk, if any. Returns STATUS_NOT_FOUND after R."""
        cdef uint64_t main
        cdef uint32_t sub, chunk
        cdef Record record
        cdef Status rc = decode_record_key(key, &main, &sub, &chunk)
        # A large record is stored in several chunks. add_record reads the later ones with chunk 0.
        if rc != STATUS_OK or chunk:
            return rc
        if self.revision < 0 or main > <uint64_t>self.revision:
            return STATUS_NOT_FOUND
        return decode_record(value, main, sub, &record) or self.add_record(&record)

    cdef Status add_record(self, Record *record) noexcept nogil:
        """Adds a record to the CRCs that include it."""
        cdef bint in_crc = True
        cdef bint in_fallback = True
        cdef Status rc = STATUS_OK
        # The preamble's table decides about a compacted record. That GC has not deleted it yet must
        # make no difference, because members differ in their progress.
        if <int64_t>record.main <= self.compact_revision:
            if record.flags & REC_TOMBSTONE:
                return STATUS_OK
            rc = self.find_visibility(record, self.revision, &in_crc)
            self.has_live_key |= in_crc
            in_fallback = False
            # Once a key is known to be live at R, `fallback` is no longer needed.
            if rc == STATUS_OK and not self.has_live_key:
                rc = self.find_visibility(record, self.compact_revision, &in_fallback)
                self.crcs_differ |= in_fallback
        elif self.crcs_differ and not self.has_live_key and not record.flags & REC_TOMBSTONE:
            # Both CRCs include this record, but it may show that a key is live at R.
            rc = self.find_visibility(record, self.revision, &self.has_live_key)
        if rc != STATUS_OK or not (in_crc or in_fallback):
            return rc
        rc = finish_record(self.reader.txn, record, &self.scratch)
        if rc != STATUS_OK:
            return rc
        count_work(record.kv_bytes // BYTES_PER_WORK)
        if in_crc:
            self.crc = sum_record(self.crc, record)
        # Compacted records come first. If none of them is in `fallback`, it is never used.
        if in_fallback and self.crcs_differ and not self.has_live_key:
            self.fallback = sum_record(self.fallback, record)
        return STATUS_OK

    cdef Status find_visibility(
        self, const Record *record, int64_t at, bint *is_visible
    ) noexcept nogil:
        """Sets *is_visible to whether the record is its key's version at revision `at`."""
        cdef StoreTxn txn = self.reader.txn
        cdef kv_slice key
        cdef IndexEntry entry
        cdef uint64_t main
        cdef uint64_t floor = self.reader.heads.freed
        cdef uint32_t sub
        cdef uint32_t steps = 0
        cdef Status rc = (
            key_of_kv(record.kv, &key)
            or index_get(txn, key, &entry)
            or index_at(txn, key, &entry, at, floor, &main, &sub, &steps)
        )
        is_visible[0] = rc == STATUS_OK and main == record.main and sub == record.sub
        return STATUS_OK if rc == STATUS_NOT_FOUND else rc


cdef uint32_t sum_record(uint32_t crc, const Record *record) noexcept nogil:
    cdef uint8_t space[ETCD_REVISION_BYTES + 1]
    cdef uint8_t field[11]
    cdef kv_slice key
    cdef bint tombstone = (record.flags & REC_TOMBSTONE) != 0
    cdef kv_slice name = etcd_record_name(space, record.main, record.sub, tombstone)
    if not tombstone:
        return kv_crc32c(kv_crc32c(crc, name.p, name.n), record.kv.p, record.kv.n)
    if key_of_kv(record.kv, &key) != STATUS_OK:
        return crc  # cannot happen in a record that append_record wrote
    cdef uint8_t *end = write_int_field(field, TAG_KEY_VALUE_KEY, key.n)
    crc = kv_crc32c(kv_crc32c(crc, name.p, name.n), field, <size_t>(end - field))
    return kv_crc32c(crc, key.p, key.n)
