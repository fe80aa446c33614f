"""Checks the consistency of a store's trees, for the scrubber and `kvnode verify`.

Each step checks part of one tree in its own read snapshot, and returns findings, counts and the key
to continue at. A full pass therefore consists of short read transactions and does not hold up the
writer.

mvcc/__init__.py defines record, chunk, version depth and index block. mvcc/counts describes the
list of changes that updates the blocks' counts.

The checks:
 1. Every record in TREE_REVS has a well-formed key, correct CRCs and exactly the right chunks. Its
    KeyValue decodes and has the record's revision. A tombstone holds nothing but its key.
 2. The key's entry in TREE_KEYS points to a later record, or to this one with matching fields.
 3. A predecessor above the compact revision exists, has the same key, and is one version earlier.
    The version that is visible at the compact revision has kept its position within its revision.
 4. Every record of depth 0 is in TREE_HIST, and every entry there points to such a record.
 5. Every entry in TREE_KEYS and TREE_TAILS points to a matching record of its key. A live key
    with a lease is listed in TREE_LEASE_KEYS.
 6. Every lease has a correct CRC. Every entry in TREE_LEASE_KEYS belongs to an existing lease, and
    points to the latest record of a live key with that lease. Every owner belongs to an existing
    lease, and has a count.
 7. The blocks in TREE_BLOCKS cover all keys, and their counts agree with TREE_KEYS. Every change
    above the compact revision matches its record.
 8. Every record's author and commit message are in TREE_STAMPS. Every entry there has a correct
    CRC, and every message has a record. A record has an entry in TREE_METADATA exactly if its flag
    says so.
 9. In every tree, the keys rise, a search finds each of them, and the store accepts each entry's
    checksum (storage/lmdb_store). A tree that fits into one step has as many entries as it counts.

Checks 3 to 7 follow pointers to records. They skip that read if this checker has already checked
the record (state/check_cache). So a pass should check the records first, and the keys next.

This module repairs nothing and does not check LMDB's own pages. A page that LMDB cannot parse
either causes a finding for the whole tree, or crashes the process, which the supervisor counts.
"""

from libc.signal cimport SIGABRT, SIGBUS, SIGFPE, SIGSEGV
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memset
from posix.signal cimport sigaction, sigaction_t
from posix.unistd cimport STDERR_FILENO, _exit, write

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_free, kv_slice, kv_slice_cmp
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.codec.kv_messages cimport KeyValue, decode_kv
from kvnode._core.codec.stamp_messages cimport StampMessage
from kvnode._core.lease.leases cimport Lease, decode_lease_record, lease_get
from kvnode._core.lease.owners cimport check_owner_entry
from kvnode._core.mvcc.counts cimport (
    Block,
    ChangeIter,
    KeyCounts,
    RecordPosition,
    block_find,
    block_recount,
    changes_close,
    changes_next,
    changes_open,
)
from kvnode._core.mvcc.key_index cimport (
    HIST_KEY_BYTES,
    HIST_STRIDE,
    SHORT_KEY_MAX,
    IndexEntry,
    IndexIter,
    decode_hist_key,
    entry_mismatch,
    hist_key,
    index_get,
    iter_close,
    iter_init,
    iter_next,
)
from kvnode._core.mvcc.key_metadata cimport decode_metadata_entry, read_metadata
from kvnode._core.mvcc.lease_keys cimport LEASE_KEY_BYTES, decode_lease_entry, lease_entry
from kvnode._core.mvcc.meta_values cimport StoredCompaction, read_compaction
from kvnode._core.mvcc.records cimport (
    REC_KEY_BYTES,
    REC_METADATA,
    REC_TOMBSTONE,
    Record,
    decode_record,
    decode_record_key,
    finish_record,
    key_of_kv,
    read_head,
    record_chunks,
    record_key,
)
from kvnode._core.mvcc.stamps cimport check_stamp_entry, read_stamp
from kvnode._core.shared.codes cimport CODE_OK
from kvnode._core.shared.work cimport work_clock_after, work_clock_reached
from kvnode._core.state.check_cache cimport (
    NOT_CACHED,
    CheckCache,
    cache_free,
    cache_get,
    cache_init,
    cache_put,
)
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_FAILED,
    STATUS_NOT_FOUND,
    STATUS_OK,
    TREE_BLOCKS,
    TREE_COUNT,
    TREE_HIST,
    TREE_KEYS,
    TREE_LEASES,
    TREE_LEASE_KEYS,
    TREE_LEASE_OWNERS,
    TREE_METADATA,
    TREE_REVS,
    TREE_STAMPS,
    Status,
    Store,
    StoreTxn,
    TreeScan,
    scan_close,
    scan_next,
    scan_open,
    store_entries,
    store_get,
)
from kvnode._core.storage.store_txn cimport ReadTxn

from kvnode.base.trees import ENTRY_CHECKED_TREES

cdef enum:
    FINDINGS_MAX = 64  # per step; a longer list would not help anyone
    KEY_SHOWN_BYTES = 600
    SEARCH_BYTES = 64  # what a search for one key counts as, in a step's size

# How LMDB ends a process that reads a corrupt page.
CRASH_SIGNALS = (SIGSEGV, SIGBUS, SIGABRT, SIGFPE)


cdef class CheckedStep:
    """A plain record with the result of one call.

    It has counts, and `findings` as (tree, key, text). `after` is the key to continue at, or None
    at the end of the tree.
    """

    cdef readonly uint64_t records  # or entries, in a tree without records
    cdef readonly uint64_t heads  # records that are the latest of their key
    cdef readonly uint64_t tombstones
    cdef readonly uint64_t sparse  # records that belong into TREE_HIST
    cdef readonly uint64_t leased  # keys with a lease
    cdef readonly uint64_t size  # bytes read
    cdef readonly list findings
    cdef readonly bytes after

    # Valid only during the call.
    cdef StoreTxn txn
    cdef uint64_t compact  # the compact revision, or 0
    cdef int tree
    cdef CheckCache *cache
    cdef bint full  # FINDINGS_MAX is reached
    cdef uint64_t until  # on the work clock
    cdef kv_buf buf

    cdef start(self, ReadTxn txn, int tree, uint64_t work_max, CheckCache *cache):
        cdef StoredCompaction compaction
        self.cache = cache
        self.until = work_clock_after(work_max)
        self.findings = []
        self.txn = txn.txn
        self.tree = tree
        if read_compaction(self.txn, &compaction, if_never=0) == STATUS_OK:
            self.compact = compaction.revision


cdef int report(CheckedStep step, kv_slice key, const char *text) except -1 with gil:
    if not step.full:
        step.findings.append((step.tree, bytes_of(key)[:KEY_SHOWN_BYTES], text.decode()))
    step.full = len(step.findings) == FINDINGS_MAX


cdef bint must_pause(CheckedStep step) noexcept nogil:
    """A step checks at least one entry, however long that takes."""
    return step.full or (step.records != 0 and work_clock_reached(step.until))


cdef int pause_at(CheckedStep step, kv_slice key) except -1 with gil:
    step.after = bytes_of(key)


# ---- the cache ---------------------------------------------------------------------------------
# A record is cached under the key that it would have in TREE_HIST, which names both its key and
# its revision. The value is twice its depth, plus 1 for a tombstone.

ctypedef struct CachedRecord:
    bint found
    int depth
    bint is_tombstone


cdef void cache_record(CheckedStep step, kv_slice key, const Record *record) noexcept nogil:
    cdef uint8_t space[HIST_KEY_BYTES]
    cdef int value = 2 * record.depth + ((record.flags & REC_TOMBSTONE) != 0)
    if record.depth < HIST_STRIDE:
        cache_put(step.cache, TREE_HIST, hist_key(space, key, record.main, record.sub), value)


cdef CachedRecord cached_by_name(CheckedStep step, kv_slice name) noexcept nogil:
    cdef int value = cache_get(step.cache, TREE_HIST, name)
    return CachedRecord(found=value != NOT_CACHED, depth=value // 2, is_tombstone=value % 2)


cdef CachedRecord cached_record(
    CheckedStep step, kv_slice key, uint64_t main, uint32_t sub
) noexcept nogil:
    cdef uint8_t space[HIST_KEY_BYTES]
    return cached_by_name(step, hist_key(space, key, main, sub))


# ---- records -----------------------------------------------------------------------------------

cdef int check_prev(
    CheckedStep step, kv_slice at, const Record *record, kv_slice key
) except -1 nogil:
    cdef Record prev
    cdef kv_slice prev_key
    cdef CachedRecord cached = cached_record(step, key, record.prev_main, record.prev_sub)
    if cached.found and (cached.depth + 1) % HIST_STRIDE == record.depth:
        return 0
    cdef Status rc = read_head(step.txn, record.prev_main, record.prev_sub, &prev)
    if rc == STATUS_NOT_FOUND:
        report(step, at, b"previous record of the key is missing")
    elif rc == STATUS_OK:
        if key_of_kv(prev.kv, &prev_key) != STATUS_OK or kv_slice_cmp(prev_key, key) != 0:
            report(step, at, b"previous record belongs to another key")
        elif (prev.depth + 1) % HIST_STRIDE != record.depth:
            report(step, at, b"depth does not follow the previous record's")


cdef int check_prev_position(
    CheckedStep step, kv_slice at, const Record *record, kv_slice key
) except -1 nogil:
    """Checks a predecessor at or below the compact revision.

    It may be a tombstone that GC deleted, since an import accepts any versions. But then the key's
    earlier records were deleted too. If one remains in that revision, its `sub` is corrupt.
    """
    cdef Record candidate
    cdef kv_slice candidate_key
    cdef uint8_t space[REC_KEY_BYTES]
    cdef uint64_t main
    cdef uint32_t sub, chunk
    # Only a missing predecessor needs the search below.
    if cached_record(step, key, record.prev_main, record.prev_sub).found:
        return 0
    if read_head(step.txn, record.prev_main, record.prev_sub, &candidate) != STATUS_NOT_FOUND:
        return 0
    cdef kv_slice start = record_key(space, record.prev_main, sub=0, chunk=0)
    cdef TreeScan scan = scan_open(step.txn, TREE_REVS, start)
    while scan_next(&scan):
        if decode_record_key(scan.key, &main, &sub, &chunk) != STATUS_OK:
            break
        if main != record.prev_main:
            break
        if (
            chunk == 0
            and decode_record(scan.value, main, sub, &candidate) == STATUS_OK
            and key_of_kv(candidate.kv, &candidate_key) == STATUS_OK
            and kv_slice_cmp(candidate_key, key) == 0
        ):
            report(step, at, b"previous record of the key has moved")
    scan_close(&scan)


cdef int check_in_hist(
    CheckedStep step, kv_slice at, const Record *record, kv_slice key
) except -1 nogil:
    cdef uint8_t space[HIST_KEY_BYTES]
    cdef kv_slice value
    cdef kv_slice name = hist_key(space, key, record.main, record.sub)
    step.sparse += 1
    if store_get(step.txn, TREE_HIST, name, &value) != STATUS_OK:
        report(step, at, b"version is missing in the history tree")


cdef int check_record(CheckedStep step, kv_slice at, Record *record) except -1 nogil:
    cdef KeyValue kv
    cdef IndexEntry entry
    cdef StampMessage stamp
    cdef kv_slice metadata
    if finish_record(step.txn, record, &step.buf) != STATUS_OK:
        return report(step, at, b"a chunk of the record is missing or corrupt (CRC)")
    if decode_kv(record.kv.p, record.kv.n, &kv) != CODE_OK or kv.key.n == 0:
        return report(step, at, b"record holds no KeyValue message")
    if <uint64_t>kv.mod_revision != record.main:
        return report(step, at, b"record's message has another revision")
    if record.flags & REC_TOMBSTONE:
        step.tombstones += 1
        if kv.value.n or kv.create_revision or kv.version or kv.lease:
            report(step, at, b"tombstone holds more than its key")
    # Check 2: the entry points to this record, or to a later one.
    if index_get(step.txn, kv.key, &entry) != STATUS_OK:
        report(step, at, b"record's key is not in the key tree")
    elif entry.mod_main < record.main or (
        entry.mod_main == record.main and entry.mod_sub < record.sub
    ):
        report(step, at, b"record is newer than its key's entry in the key tree")
    elif entry.mod_main == record.main and entry.mod_sub == record.sub:
        step.heads += 1
        if entry_mismatch(&entry, record, &kv) != NULL:
            report(step, at, entry_mismatch(&entry, record, &kv))
    if read_stamp(step.txn, record.main, &record.stamp, &stamp) != STATUS_OK:
        report(step, at, b"record's author or message is missing or corrupt (CRC)")
    if read_metadata(step.txn, record, &metadata) != STATUS_OK:
        report(step, at, b"record's metadata is missing or corrupt (CRC)")
    # Check 3. A predecessor above the compact revision must exist. An older one is still needed if
    # it is the live version at the compact revision. Before version 1 the key did not exist, so
    # that predecessor is a tombstone, which garbage collection may have deleted.
    if record.prev_main > step.compact:
        check_prev(step, at, record, kv.key)
    elif record.prev_main and record.main > step.compact and kv.version != 1:
        check_prev_position(step, at, record, kv.key)
    # Check 4: TREE_HIST lists every 64th version of a key.
    if record.depth == 0:
        check_in_hist(step, at, record, kv.key)
    cache_record(step, kv.key, record)


# Each scan_* function returns False if the store could not be read.
cdef bint scan_records(CheckedStep step, kv_slice start, uint64_t bytes_max) except -1 nogil:
    cdef TreeScan scan = scan_open(step.txn, TREE_REVS, start)
    cdef Record record
    cdef uint64_t main
    cdef uint32_t sub, chunk
    cdef uint32_t chunks = 1
    cdef bint known = False  # the current record's first chunk could be decoded
    cdef bint is_foreign
    while scan_next(&scan):
        if decode_record_key(scan.key, &main, &sub, &chunk) != STATUS_OK:
            report(step, scan.key, b"key is not a revision")
            continue
        # A step ends only between records, so the next one starts at a first chunk.
        if chunk == 0 and (step.size >= bytes_max or must_pause(step)):
            pause_at(step, scan.key)
            break
        step.size += scan.key.n + scan.value.n
        if chunk == 0:
            step.records += 1
            known = decode_record(scan.value, main, sub, &record) == STATUS_OK
            if known:
                chunks = record_chunks(&record)
                check_record(step, scan.key, &record)
            else:
                report(step, scan.key, b"record is corrupt (CRC or header)")
            continue
        # This is a later chunk, so it must belong to the record before it. If that record was
        # corrupt, it has been reported, and its chunks can't be judged.
        is_foreign = known and (main != record.main or sub != record.sub or chunk >= chunks)
        if step.records == 0 or is_foreign:
            report(step, scan.key, b"chunk belongs to no record")
    return scan_close(&scan) == STATUS_OK


# ---- keys --------------------------------------------------------------------------------------

cdef int check_leased(CheckedStep step, kv_slice key, const IndexEntry *entry) except -1 nogil:
    cdef uint8_t space[LEASE_KEY_BYTES]
    cdef kv_slice value
    cdef kv_slice attachment = lease_entry(space, entry.lease, entry.mod_main, entry.mod_sub)
    step.leased += 1
    if store_get(step.txn, TREE_LEASE_KEYS, attachment, &value) != STATUS_OK:
        report(step, key, b"the key is missing among its lease's keys")
    else:
        cache_put(step.cache, TREE_LEASE_KEYS, attachment, value=0)


cdef int check_entry(CheckedStep step, kv_slice key, const IndexEntry *entry) except -1 nogil:
    cdef Record record
    cdef KeyValue kv
    cdef kv_slice stored_key
    step.records += 1
    step.size += key.n + sizeof(IndexEntry)
    if entry.is_tombstone:
        step.tombstones += 1
    elif entry.lease:
        check_leased(step, key, entry)
    if cached_record(step, key, entry.mod_main, entry.mod_sub).found:
        return 0  # `check_record` has compared it with this entry
    cdef Status rc = read_head(step.txn, entry.mod_main, entry.mod_sub, &record)
    if rc == STATUS_NOT_FOUND:
        report(step, key, b"the key's latest record is missing")
    elif rc != STATUS_OK:
        report(step, key, b"the key's latest record is corrupt (CRC or header)")
    elif key_of_kv(record.kv, &stored_key) != STATUS_OK or kv_slice_cmp(stored_key, key) != 0:
        report(step, key, b"the key's entry points to a record of another key")
    elif record.kv_bytes == record.kv.n:
        # The record has only one chunk. Larger ones are compared only by `check_record`.
        if decode_kv(record.kv.p, record.kv.n, &kv) != CODE_OK:
            report(step, key, b"the key's latest record holds no KeyValue message")
        elif entry_mismatch(entry, &record, &kv) != NULL:
            report(step, key, entry_mismatch(entry, &record, &kv))


cdef bint scan_keys(CheckedStep step, kv_slice start, uint64_t count_max) except -1 nogil:
    cdef IndexIter index_iter
    iter_init(&index_iter, step.txn, start, kv_slice(<const uint8_t *>b"\0", 1))
    cdef Status rc = iter_next(&index_iter)
    while rc == STATUS_OK and step.records < count_max and not must_pause(step):
        check_entry(step, index_iter.key, &index_iter.entry)
        rc = iter_next(&index_iter)
    if rc == STATUS_OK:
        pause_at(step, index_iter.key)
    elif rc == STATUS_CORRUPT:
        # Long keys are read from their records, so the scan cannot pass a corrupt one.
        report(
            step,
            index_iter.key,
            b"an entry is corrupt, so the rest of the key tree was not checked",
        )
    iter_close(&index_iter)
    return rc != STATUS_FAILED


# ---- counts ------------------------------------------------------------------------------------

cdef bint scan_blocks(CheckedStep step, kv_slice start, uint64_t count_max) except -1 nogil:
    """Checks whole blocks from the one of the key `start`, until count_max entries are counted."""
    cdef Block block
    cdef KeyCounts stored, actual
    cdef Status rc = block_find(step.txn, start, &block)
    if rc == STATUS_OK and kv_slice_cmp(block.lower, start) > 0:
        report(step, start, b"the key is in no block")
    while rc == STATUS_OK:
        rc = block_recount(step.txn, &block, &stored, &actual)
        if rc != STATUS_OK:
            break
        if stored.live != actual.live or stored.entries != actual.entries:
            report(step, block.lower, b"the block's counts differ from the key tree")
        step.records += actual.entries
        start = block.upper
        if start.n == 0:  # the last block has no upper bound
            break
        rc = block_find(step.txn, start, &block)
        if rc == STATUS_OK and kv_slice_cmp(block.lower, start) != 0:
            report(step, start, b"no block starts where this one ends")
        if rc == STATUS_OK and (step.records >= count_max or must_pause(step)):
            pause_at(step, start)
            break
    if rc == STATUS_CORRUPT:
        report(
            step, start, b"a block or its keys are corrupt, so the later blocks were not checked"
        )
    return rc != STATUS_FAILED


cdef bint matches_record(CheckedStep step, const ChangeIter *change_iter) noexcept nogil:
    """Returns whether the record of a counted creation or deletion has that key and kind."""
    cdef Record record
    cdef kv_slice key
    cdef CachedRecord cached = cached_record(
        step, change_iter.key, change_iter.change.main, change_iter.change.sub
    )
    if cached.found and change_iter.change.live == (-1 if cached.is_tombstone else 1):
        return True
    cdef Status rc = read_head(step.txn, change_iter.change.main, change_iter.change.sub, &record)
    if rc != STATUS_OK or key_of_kv(record.kv, &key) != STATUS_OK:
        return False
    step.size += record.kv.n
    key.n = min(key.n, <size_t>SHORT_KEY_MAX)
    cdef int live_change = -1 if record.flags & REC_TOMBSTONE else 1
    return kv_slice_cmp(key, change_iter.key) == 0 and change_iter.change.live == live_change


cdef bint scan_changes(CheckedStep step, kv_slice start, uint64_t bytes_max) except -1 nogil:
    """Checks the changes after `start`, which is empty or the key of a record."""
    cdef uint8_t space[REC_KEY_BYTES]
    cdef RecordPosition after = RecordPosition(main=0, sub=0)
    cdef ChangeIter change_iter
    cdef uint32_t chunk
    decode_record_key(start, &after.main, &after.sub, &chunk)  # an empty key leaves the zeros
    changes_open(&change_iter, step.txn, after)
    cdef Status rc = changes_next(&change_iter)
    while rc == STATUS_OK:
        step.records += 1
        step.size += sizeof(change_iter.change) + change_iter.key.n
        # Up to the compact revision, garbage collection may have deleted the record.
        if change_iter.change.main > step.compact and not matches_record(step, &change_iter):
            report(
                step, change_iter.key, b"a counted creation or deletion differs from its record"
            )
        if step.size >= bytes_max or must_pause(step):
            pause_at(
                step, record_key(space, change_iter.change.main, change_iter.change.sub, chunk=0)
            )
            break
        rc = changes_next(&change_iter)
    if rc == STATUS_CORRUPT:
        report(
            step,
            change_iter.scan.key,
            b"a chunk of changes is corrupt, so the later ones were not checked",
        )
    changes_close(&change_iter)
    return rc != STATUS_FAILED


# ---- history, leases, stamps -------------------------------------------------------------------

cdef int check_hist(CheckedStep step, kv_slice name, kv_slice value) except -1 nogil:
    cdef kv_slice key
    cdef Record record
    cdef uint8_t space[HIST_KEY_BYTES]
    cdef uint64_t main
    cdef uint32_t sub
    if value.n:
        return report(step, name, b"the entry has a value")
    if not decode_hist_key(name, &main, &sub):
        return report(step, name, b"key is not (hash, revision)")
    cdef CachedRecord cached = cached_by_name(step, name)
    # A record that `check_record` has cached need not be read again.
    if cached.found and cached.depth == 0:
        return 0
    if read_head(step.txn, main, sub, &record) != STATUS_OK:
        report(step, name, b"points to a record that is missing or corrupt")
    elif (
        key_of_kv(record.kv, &key) != STATUS_OK
        or kv_slice_cmp(hist_key(space, key, main, sub), name) != 0
    ):
        report(step, name, b"points to a record of another key")
    elif record.depth != 0:
        report(step, name, b"points to a record that is not a 64th version")


cdef int check_lease(CheckedStep step, kv_slice name, kv_slice value) except -1 nogil:
    cdef int64_t id
    cdef Lease lease
    if decode_lease_record(name, value, &id, &lease) != STATUS_OK:
        report(step, name, b"lease is corrupt (CRC or header)")
    elif id == 0 or lease.ttl < 1 or lease.remaining < 0 or lease.remaining > lease.ttl:
        report(step, name, b"lease has an invalid id, TTL or remaining time")


cdef int check_attached(CheckedStep step, kv_slice name, kv_slice value) except -1 nogil:
    cdef Record record
    cdef Lease lease
    cdef IndexEntry entry
    cdef kv_slice key
    cdef uint64_t id, main
    cdef uint32_t sub
    if value.n:
        return report(step, name, b"the entry has a value")
    if not decode_lease_entry(name, &id, &main, &sub):
        return report(step, name, b"key is not (lease, revision)")
    if lease_get(step.txn, <int64_t>id, &lease) == STATUS_NOT_FOUND:
        report(step, name, b"points to a lease that does not exist")
    if cache_get(step.cache, TREE_LEASE_KEYS, name) != NOT_CACHED:
        return 0  # `check_leased` has come here from the key
    if (
        read_head(step.txn, main, sub, &record) != STATUS_OK
        or key_of_kv(record.kv, &key) != STATUS_OK
    ):
        report(step, name, b"points to a record that is missing or corrupt")
    elif (
        index_get(step.txn, key, &entry) != STATUS_OK
        or entry.mod_main != main
        or entry.mod_sub != sub
        or entry.is_tombstone
    ):
        report(step, name, b"points to a record that is not its key's latest")
    elif entry.lease != id:
        report(step, name, b"points to a record with another lease")


cdef int check_owner(CheckedStep step, kv_slice name, kv_slice value) except -1 nogil:
    if check_owner_entry(step.txn, name, value) != STATUS_OK:
        report(step, name, b"entry is malformed, or its lease or count is missing")


cdef int check_stamp(CheckedStep step, kv_slice name, kv_slice value) except -1 nogil:
    if check_stamp_entry(step.txn, name, value) != STATUS_OK:
        report(step, name, b"entry is corrupt (CRC), or is a message without a record")


cdef int check_metadata(CheckedStep step, kv_slice name, kv_slice value) except -1 nogil:
    cdef Record record
    cdef uint64_t main
    cdef uint32_t sub
    if decode_metadata_entry(name, value, &main, &sub) != STATUS_OK:
        report(step, name, b"entry is malformed")
    elif read_head(step.txn, main, sub, &record) != STATUS_OK or not record.flags & REC_METADATA:
        report(step, name, b"belongs to a record that is missing or corrupt, or has no metadata")


ctypedef int (*EntryCheck)(CheckedStep step, kv_slice name, kv_slice value) except -1 nogil

cdef EntryCheck ENTRY_CHECKS[TREE_COUNT]
ENTRY_CHECKS[<int>TREE_HIST] = check_hist
ENTRY_CHECKS[<int>TREE_LEASES] = check_lease
ENTRY_CHECKS[<int>TREE_LEASE_KEYS] = check_attached
ENTRY_CHECKS[<int>TREE_STAMPS] = check_stamp
ENTRY_CHECKS[<int>TREE_LEASE_OWNERS] = check_owner
ENTRY_CHECKS[<int>TREE_METADATA] = check_metadata


cdef bint scan_entries(CheckedStep step, kv_slice start, uint64_t count_max) except -1 nogil:
    cdef TreeScan scan = scan_open(step.txn, step.tree, start)
    while scan_next(&scan):
        if step.records >= count_max or must_pause(step):
            pause_at(step, scan.key)
            break
        ENTRY_CHECKS[step.tree](step, scan.key, scan.value)
        step.records += 1
    return scan_close(&scan) == STATUS_OK


# ---- any tree ----------------------------------------------------------------------------------

cdef bint scan_structure(CheckedStep step, kv_slice start, uint64_t bytes_max) except -1 nogil:
    cdef TreeScan scan = scan_open(step.txn, step.tree, start)
    cdef kv_slice value
    cdef kv_slice previous = kv_slice(NULL, 0)
    cdef bint whole = start.n == 0
    while scan_next(&scan):
        if previous.n and kv_slice_cmp(previous, scan.key) >= 0:
            report(step, scan.key, b"the key is out of order")
        elif store_get(step.txn, step.tree, scan.key, &value) != STATUS_OK:
            report(step, scan.key, b"a search does not find the key")
        # This ignores the work clock. The number of entries can be checked only if one snapshot
        # covers the whole tree, so a small tree must stay in one step even on a slow disk. That
        # takes little time, because neighbouring entries share their pages.
        if step.size >= bytes_max or step.full:
            pause_at(step, scan.key)
            whole = False
            break
        previous = scan.key
        step.records += 1
        step.size += SEARCH_BYTES + scan.key.n + scan.value.n
    if scan_close(&scan) != STATUS_OK:
        return False
    if whole and step.records != store_entries(step.txn, step.tree):
        report(step, start, b"the tree does not have as many entries as it counts")
    return True


# ---- for Python --------------------------------------------------------------------------------

ctypedef bint (*scan_fn)(CheckedStep step, kv_slice start, uint64_t limit) except -1 nogil


cdef kv_slice crash_message


cdef void on_crash(int number) noexcept nogil:
    cdef ssize_t _written = write(STDERR_FILENO, crash_message.p, crash_message.n)
    _exit(1)


cdef class ExitOnCrash:
    """Within this context, CRASH_SIGNALS print `message` and end the process with status 1."""

    cdef bytes message
    cdef sigaction_t former[4]

    def __cinit__(self, bytes message not None):
        self.message = message

    def __enter__(self):
        global crash_message
        cdef sigaction_t action
        memset(&action, 0, sizeof(action))
        action.sa_handler = on_crash
        crash_message = slice_of(self.message)
        for i, number in enumerate(CRASH_SIGNALS):
            sigaction(number, &action, &self.former[i])

    def __exit__(self, *error):
        for i, number in enumerate(CRASH_SIGNALS):
            sigaction(number, &self.former[i], NULL)


cdef class StoreChecker:
    """Checks one store, one step per call. Each call starts at the first key >= `start`.

    A step also ends after `work_max` on the work clock (shared/work), unless that is 0.
    With `cache_bytes`, use a new checker for each pass, because it trusts what it has checked.
    """

    cdef Store store
    cdef uint64_t work_max
    cdef CheckCache cache

    def __cinit__(self, Store store not None, uint64_t work_max=0, size_t cache_bytes=0):
        self.work_max = work_max
        self.store = store
        cache_init(&self.cache, cache_bytes)

    def __dealloc__(self):
        cache_free(&self.cache)

    cdef CheckedStep run(self, scan_fn scan, int tree, kv_slice start, uint64_t limit):
        cdef ReadTxn txn = ReadTxn(self.store)
        cdef CheckedStep step = CheckedStep()
        cdef bint readable
        step.start(txn, tree, self.work_max, &self.cache)
        try:
            with nogil:
                readable = scan(step, start, limit)
        finally:
            txn.end()
            kv_buf_free(&step.buf)
        if not readable:
            text = self.store.ops.last_error(self.store.ops.env).decode("utf-8", "replace")
            step.findings.append((tree, b"", f"the store could not be read: {text}"))
        return step

    def structure(self, int tree, bytes start not None, uint64_t bytes_max):
        return self.run(scan_structure, tree, slice_of(start), bytes_max)

    def records(self, bytes start not None, uint64_t bytes_max):
        return self.run(scan_records, TREE_REVS, slice_of(start), bytes_max)

    def keys(self, bytes start not None, uint64_t count_max):
        return self.run(scan_keys, TREE_KEYS, slice_of(start), count_max)

    def blocks(self, bytes start not None, uint64_t count_max):
        return self.run(scan_blocks, TREE_BLOCKS, slice_of(start), count_max)

    def changes(self, bytes start not None, uint64_t bytes_max):
        return self.run(scan_changes, TREE_BLOCKS, slice_of(start), bytes_max)

    def entries(self, int tree, bytes start not None, uint64_t count_max):
        """Checks a tree that has `entry_check` in base/trees."""
        assert tree in ENTRY_CHECKED_TREES and ENTRY_CHECKS[tree] != NULL
        return self.run(scan_entries, tree, slice_of(start), count_max)
