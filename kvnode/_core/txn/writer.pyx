"""Executes single operations (Put, DeleteRange, Range) and maintains the state hash.

They run inside the apply loop's write transaction. Each change appends a record, which is a
tombstone for a delete, and updates the key index. Each change also enters the state hash
(state_hash.pyx).

Invariants:
1. A record's prev points to the key's latest stored record, even to a compacted tombstone. So a
   read that started before a compaction can still follow the chain. The price is that prev and the
   version depth may differ between members, so the hash does not cover them.
2. The sub-revisions of a revision are 0, 1, 2... in the order of writing.
3. A write is never refused. Callers check first, so only the store can fail.
4. Every write keeps TREE_LEASE_KEYS consistent with the record's lease (leases.pyx).
5. All records of a revision have the same stamp. A request that writes nothing stores no author.
"""

from libc.stdint cimport uint8_t
from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_buf_free, kv_buf_trim
from kvnode._core.bytes.crc32c cimport kv_crc_init
from kvnode._core.codec.kv_messages cimport (
    KeyValue,
    add_prev_kv,
    decode_kv,
    put_delete_response,
    put_put_response,
)
from kvnode._core.codec.stamp_messages cimport author_kind, author_name
from kvnode._core.mvcc.counts cimport (
    KeyCounts,
    counter_add,
    counter_flush,
    counter_free,
    counter_init,
)
from kvnode._core.mvcc.invariants cimport checks_invariants, invariant, restore_work
from kvnode._core.mvcc.key_index cimport (
    IndexIter,
    entry_is_live,
    index_get,
    iter_close,
    iter_init,
    iter_next,
    iter_use_gaps,
    write_version,
)
from kvnode._core.mvcc.key_metadata cimport NewMetadata
from kvnode._core.mvcc.lease_keys cimport lease_attach, lease_detach
from kvnode._core.mvcc.meta_values cimport NEVER_COMPACTED
from kvnode._core.mvcc.ranges cimport range_execute
from kvnode._core.mvcc.records cimport (
    REC_TOMBSTONE,
    SCRATCH_KEEP,
    Record,
    check_memory,
    exists,
    id_key,
    must,
    raise_for,
    read_record,
)
from kvnode._core.mvcc.revision_times cimport intervals_add, intervals_next, intervals_store
from kvnode._core.mvcc.stamps cimport number_author, number_user
from kvnode._core.mvcc.tombstone_gaps cimport gaps_clear, gaps_remove, gaps_skip
from kvnode._core.shared.codes cimport CODE_KEY_NOT_FOUND, CODE_LEASE_NOT_FOUND, CODE_OK
from kvnode._core.shared.work cimport work_done
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_OK,
    STATUS_TOO_LARGE,
    TREE_LEASES,
    store_begin_read,
    store_end_read,
    store_get,
)
from kvnode._core.txn.state_hash cimport (
    EVENT_METADATA,
    EVENT_STAMP,
    fold_event_with_data,
    fold_record,
)

kv_crc_init()

cdef kv_slice INHERIT = kv_slice(NULL, 0)


cdef void writer_init(KeyWriter *writer, const kv_store *ops) noexcept nogil:
    memset(writer, 0, sizeof(KeyWriter))
    writer.txn.ops = ops
    writer.revision = 1
    writer_set_compacted(writer, NEVER_COMPACTED)
    counter_init(&writer.counter)


cdef void writer_free(KeyWriter *writer) noexcept nogil:
    counter_free(&writer.counter)
    gaps_clear(&writer.gaps)
    kv_buf_free(&writer.keys)
    kv_buf_free(&writer.value)
    kv_buf_free(&writer.prevs)


cdef int writer_flush(KeyWriter *writer) except -1 nogil:
    """Stores the clock intervals and the key counts, which are gathered in memory.

    Call it before a commit.
    """
    must(intervals_store(&writer.intervals, writer.txn))
    counter_flush(&writer.counter, writer.txn)


# --- reading --------------------------------------------------------------------------------------

cdef void writer_scan(
    KeyWriter *writer, IndexIter *index_iter, kv_slice start, kv_slice end
) noexcept nogil:
    """Starts to iterate over the keys of a range that the budget counts."""
    iter_init(index_iter, writer.txn, start, end)
    iter_use_gaps(index_iter, &writer.gaps)


cdef int read_entry(KeyWriter *writer, const IndexEntry *entry, kv_slice *message) except -1 nogil:
    """Reads a live key's KeyValue. It points into the store, or into writer.value if chunked."""
    cdef Record record
    must(read_record(writer.txn, entry.mod_main, entry.mod_sub, &record, &writer.value))
    if record.flags & REC_TOMBSTONE or not entry_is_live(entry):
        raise_for(STATUS_CORRUPT)
    message[0] = record.kv


cdef int read_value(KeyWriter *writer, const IndexEntry *entry, kv_slice *value) except -1 nogil:
    """Reads the value of a live key. It is valid until the writer is used again."""
    cdef kv_slice message
    cdef KeyValue kv
    read_entry(writer, entry, &message)
    if decode_kv(message.p, message.n, &kv) != CODE_OK:
        raise_for(STATUS_CORRUPT)
    value[0] = kv.value


cdef int read_range(
    KeyWriter *writer, const RangeReq *request, RespHeader *header, kv_buf *out
) except -1 nogil:
    """Executes a checked Range.

    Unless `out` is NULL, it sets header.revision and appends the response.
    """
    cdef Code code
    # A read changes nothing, so it is skipped if nobody will get its response: either this member
    # does not respond, or `out` has passed `out_max`, the memory that it has for responses.
    if out == NULL or out.n > writer.out_max:
        return 0
    if request.range_end.n:
        # A range uses the stored key counts, which must include this transaction's writes.
        counter_flush(&writer.counter, writer.txn)
    header.revision = visible_revision(writer)
    cdef Status rc = range_execute(
        writer.txn,
        request,
        current=header.revision,
        compacted=writer.compacted,
        floor=max(writer.compacted, 0),
        header=header,
        gaps=&writer.gaps,
        bytes_max=writer.out_max - out.n + 1,
        out=out,
        code=&code,
    )
    # A Range that is too large has stopped just past `out_max`. The caller sees that from the size
    # of `out`, and drops the response.
    if rc != STATUS_TOO_LARGE:
        must(rc)
    if code != CODE_OK:
        raise_for(STATUS_CORRUPT)  # the caller has checked the revision


cdef Status find_lease(StoreTxn txn, int64_t lease) noexcept nogil:
    """Returns STATUS_OK if the lease exists, STATUS_NOT_FOUND if not, or STATUS_FAILED."""
    cdef uint8_t space[8]
    cdef kv_slice value
    return store_get(txn, TREE_LEASES, id_key(space, lease), &value)


# --- writing --------------------------------------------------------------------------------------

cdef inline bint find_live(KeyWriter *writer, kv_slice key, IndexEntry *entry) except -1 nogil:
    """Reads the key's entry, if it has one. Returns whether the key is live."""
    return exists(index_get(writer.txn, key, entry)) and entry_is_live(entry)


cdef inline int choose_author(KeyWriter *writer, uint32_t *number) except -1 nogil:
    """Sets *number to the request's user if that exists, or else to its connection's author."""
    cdef uint32_t user = writer.stamp_source.user
    cdef kv_slice author = writer.stamp_source.author  # its kind, and then its name
    # A stamp stores its author as a number (mvcc/stamps), which number_user and number_author find
    # or assign. 0 means that the author is unknown.
    if user and exists(number_user(&writer.authors, writer.txn, user, number)):
        return 0
    if author.n == 0:
        number[0] = 0
        return 0
    cdef kv_slice name = author_name(author)
    must(number_author(&writer.authors, writer.txn, author_kind(author), name, number))


cdef int stamp_revision(KeyWriter *writer) except -1 nogil:
    """Makes the stamp of a new revision."""
    cdef const StampSource *stamp_source = &writer.stamp_source
    cdef Stamp *stamp = &writer.stamp
    choose_author(writer, &stamp.author)
    # `intervals` is the table with which a read finds the revision of a time (mvcc/revision_times).
    stamp.time_ms = intervals_next(&writer.intervals, stamp_source.clock_ms)
    stamp.has_message = stamp_source.message.n != 0
    intervals_add(&writer.intervals, writer.revision + 1, stamp.time_ms, writer.compacted)
    if stamp.time_ms or stamp.author or stamp.has_message:
        fold_event_with_data(
            &writer.hash, EVENT_STAMP, stamp_source.message, stamp.time_ms, stamp.author
        )


cdef bint write_key(
    KeyWriter *writer, KeyValue *kv, bint tombstone, NewMetadata *metadata, IndexEntry *old
) except -1 nogil:
    """Calls write_version, then updates the counts, the lease's keys and the state hash."""
    cdef uint32_t crc
    cdef KeyCounts change
    if writer.sub == 0:
        # The first record of a request starts a revision, and makes its stamp. A delete of a
        # missing key must not do that (invariant 5).
        if tombstone and not find_live(writer, kv.key, old):
            return False
        stamp_revision(writer)
    if not write_version(
        writer.txn, kv, writer.sub, tombstone, &writer.stamp, writer.format, old, &crc, metadata
    ):
        if checks_invariants:
            invariant(writer.sub != 0, "writer 5")  # or else an author was stored for nothing
        return False
    if not entry_is_live(old):
        # The key becomes live, so scans must no longer skip it (mvcc/tombstone_gaps).
        gaps_remove(&writer.gaps, kv.key)
    if tombstone or not entry_is_live(old):
        # The key is deleted or created. A mod_main of 0 means that it had no index entry, not even
        # a tombstone.
        change.live = -1 if tombstone else 1
        change.entries = 1 if old.mod_main == 0 else 0
        counter_add(
            &writer.counter, writer.txn, kv.key, RecordPosition(kv.mod_revision, writer.sub), change
        )
    # A lease lists its keys by their latest records. So the entry is replaced even if the lease
    # stays the same (invariant 4).
    if old.lease:
        must(lease_detach(writer.txn, old.lease, old.mod_main, old.mod_sub))
    if kv.lease:
        must(lease_attach(writer.txn, kv.lease, kv.mod_revision, writer.sub))
    fold_record(&writer.hash, kv, writer.sub, tombstone)
    if checks_invariants:
        check_written(writer, kv.mod_revision)
    writer.sub += 1
    return True


cdef int write_with_metadata(
    KeyWriter *writer, KeyValue *kv, kv_slice given, IndexEntry *old
) except -1 nogil:
    """Like write_key, for a put that gives the key this metadata, or INHERIT."""
    cdef NewMetadata metadata
    metadata.data = given
    write_key(writer, kv, tombstone=False, metadata=&metadata, old=old)
    if metadata.data.n:
        writer.has_metadata = True
        writer.inherited_bytes += metadata.data.n - given.n
        fold_event_with_data(&writer.hash, EVENT_METADATA, metadata.data)


cdef Code put_prepare(KeyWriter *writer, const PutReq *request) except CODE_RAISED nogil:
    """Checks a put's lease, ignore_value and ignore_lease against the state."""
    cdef IndexEntry entry
    if request.lease and not exists(find_lease(writer.txn, request.lease)):
        return CODE_LEASE_NOT_FOUND
    if request.ignore_value or request.ignore_lease:
        if not find_live(writer, request.key, &entry):
            return CODE_KEY_NOT_FOUND
    return CODE_OK


cdef int keep_old(KeyWriter *writer, const PutReq *request, KeyValue *kv) except -1 nogil:
    """Fills in the key's current value or lease, for ignore_value and ignore_lease."""
    cdef kv_slice value
    cdef IndexEntry entry
    must(index_get(writer.txn, request.key, &entry))
    kv_buf_clear(&writer.value)
    read_value(writer, &entry, &value)
    if request.ignore_lease:
        kv.lease = entry.lease
    if request.ignore_value:
        if writer.value.n == 0:  # the value is in the store, which is about to change
            kv_put_bytes(&writer.value, value.p, value.n)
            check_memory(writer.value.err)
            value.p = writer.value.p
        kv.value = value


cdef int write_put(
    KeyWriter *writer,
    const PutReq *request,
    RespHeader *header,
    kv_buf *out,
    bint sets_metadata=False,
) except -1 nogil:
    """Executes a checked put. The key keeps its metadata, unless the request `sets_metadata`.

    Unless `out` is NULL, it sets header.revision and appends the response.
    """
    # write_key fills in create_revision and version from the index.
    cdef KeyValue kv = KeyValue(
        key=request.key,
        create_revision=0,
        mod_revision=writer.revision + 1,
        version=0,
        value=request.value,
        lease=request.lease,
    )
    cdef kv_slice prev = kv_slice(NULL, 0)
    cdef IndexEntry old
    if checks_invariants:
        check_prepared(writer, request)
    if request.ignore_value or request.ignore_lease:
        keep_old(writer, request, &kv)
    if writer.has_metadata or sets_metadata:
        write_with_metadata(writer, &kv, request.metadata if sets_metadata else INHERIT, &old)
    else:
        write_key(writer, &kv, tombstone=False, metadata=NULL, old=&old)
    writer.puts += 1
    writer.put_bytes += kv.key.n + kv.value.n
    if out != NULL:
        if request.prev_kv and entry_is_live(&old):
            read_entry(writer, &old, &prev)
        header.revision = visible_revision(writer)
        put_put_response(out, header, prev)


cdef bint delete_key(KeyWriter *writer, kv_slice key, IndexEntry *old) except -1 nogil:
    """Writes a tombstone if the key is live, and returns whether it was."""
    cdef KeyValue kv = KeyValue(
        key=key,
        create_revision=0,
        mod_revision=writer.revision + 1,
        version=0,
        value=kv_slice(NULL, 0),
        lease=0,
    )
    cdef bint deleted = write_key(writer, &kv, tombstone=True, metadata=NULL, old=old)
    if deleted:
        writer.deletes += 1
    return deleted


cdef int64_t delete_keys(KeyWriter *writer) except -1 nogil:
    """Deletes the keys listed in writer.keys, which must be live. Returns their number."""
    cdef uint32_t before = writer.sub
    cdef size_t at = 0
    cdef IndexEntry old
    check_memory(writer.keys.err)
    while at < writer.keys.n:
        if not delete_key(writer, next_key(&writer.keys, &at), &old):
            raise_for(STATUS_CORRUPT)
    kv_buf_trim(&writer.keys, SCRATCH_KEEP)
    return writer.sub - before


cdef int add_prev(KeyWriter *writer, const IndexEntry *entry) except -1 nogil:
    cdef kv_slice message
    read_entry(writer, entry, &message)
    add_prev_kv(&writer.prevs, message)
    check_memory(writer.prevs.err)


cdef int64_t write_delete(
    KeyWriter *writer, const DeleteReq *request, RespHeader *header, kv_buf *out
) except -1 nogil:
    """Executes a checked delete, and returns the number of keys deleted.

    Unless `out` is NULL, it sets header.revision and appends the response.
    """
    cdef bint with_prev = request.prev_kv and out != NULL
    cdef int64_t deleted
    cdef IndexIter index_iter
    cdef IndexEntry old
    writer.delete_operations += 1
    if request.range_end.n == 0:
        deleted = 1 if delete_key(writer, request.key, &old) else 0
        if deleted and with_prev:
            add_prev(writer, &old)
    else:
        # List the keys first, because the store must not change while an iterator is open.
        kv_buf_clear(&writer.keys)
        writer_scan(writer, &index_iter, request.key, request.range_end)
        while exists(iter_next(&index_iter)):
            if entry_is_live(&index_iter.entry):
                push_key(&writer.keys, index_iter.key)
                # Past out_max the response will be dropped, so further values are not copied.
                if with_prev and out.n + writer.prevs.n <= writer.out_max:
                    add_prev(writer, &index_iter.entry)
        iter_close(&index_iter)
        deleted = delete_keys(writer)
    if out != NULL:
        header.revision = visible_revision(writer)
        put_delete_response(out, header, deleted, writer.prevs.p, writer.prevs.n)
    kv_buf_trim(&writer.prevs, SCRATCH_KEEP)
    return deleted


# --- checks of invariants -------------------------------------------------------------------------

cdef void check_written(KeyWriter *writer, uint64_t revision) noexcept nogil:
    """Compares the record that was just written with the one before it."""
    if revision == writer.checked.main:
        invariant(writer.sub == writer.checked.sub + 1, "writer 2")
        invariant(writer.stamp.time_ms == writer.checked_stamp.time_ms, "writer 5")
        invariant(writer.stamp.author == writer.checked_stamp.author, "writer 5")
        invariant(writer.stamp.has_message == writer.checked_stamp.has_message, "writer 5")
    else:
        invariant(writer.sub == 0 and revision > writer.checked.main, "writer 2")
    writer.checked = RecordPosition(revision, writer.sub)
    writer.checked_stamp = writer.stamp


cdef int check_prepared(KeyWriter *writer, const PutReq *request) except -1 nogil:
    cdef uint64_t work_before = work_done()
    invariant(put_prepare(writer, request) == CODE_OK, "writer 3")
    restore_work(work_before)


cdef void writer_check_gaps(const KeyWriter *writer) noexcept nogil:
    """Compares the gaps with the whole index of the newest snapshot, if invariants are checked."""
    cdef uint64_t work_before = work_done()
    cdef StoreTxn txn = StoreTxn(ops=writer.txn.ops, handle=NULL)
    cdef kv_slice all_keys = kv_slice(<const uint8_t *>b"\0", 1)
    cdef kv_slice start, stop
    cdef IndexIter index_iter
    cdef const IndexEntry *entry = &index_iter.entry
    if not checks_invariants or writer.gaps.bounds == NULL or store_begin_read(&txn) != STATUS_OK:
        return
    iter_init(&index_iter, txn, all_keys, all_keys)
    while iter_next(&index_iter) == STATUS_OK:
        if entry_is_live(entry) or <int64_t>entry.mod_main > writer.compacted:
            start = index_iter.key
            gaps_skip(&writer.gaps, &start, &stop)
            invariant(start.p == index_iter.key.p, "tombstone_gaps 1")
    iter_close(&index_iter)
    store_end_read(&txn)
    restore_work(work_before)
