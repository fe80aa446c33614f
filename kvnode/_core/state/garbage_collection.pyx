# distutils: language = c++
"""Garbage collection (GC): deletes the records that a compaction made invisible, in short steps.

Each step runs in its own write transaction, between batches. A pass scans TREE_REVS from the stored
GC position up to `limit`. That is the compact revision, or less while an older one is read. A
record is obsolete (`due`) if no read at `limit` or later can see it:

    a record at r <= limit     its predecessor is obsolete
    a tombstone at r < limit   is obsolete too, with the key's entry if there is no newer version

For example, a key is put at revisions 2 and 5, and deleted at 8. With a limit of 6, only the record
of 2 is obsolete. With 9, all three are. A tombstone exactly at `limit` is kept, because a watch
from that revision must see it. The next pass therefore scans that revision again.

After random writes, the predecessors are spread over the whole tree. If they were deleted as they
are found, every flush would rewrite most of its pages, which takes 3 s with a million keys. So
steps first collect a bounded set of obsolete records, the *GC window*, and then delete them oldest
first. The window is only in memory, so the GC position moves past it only once it is empty. A new
`Machine` starts with small windows, so a restart repeats little.

The stored position has no flag for a finished pass. Instead, (limit, 0) is the end position, which
means that the pass has finished. So a pass never pauses there. The next pass starts from that same
position.

GC must keep up with writes, or the database grows without end. So writes add to GC's backlog, in
bytes (state/backlog.py), and backpressure delays them if it gets too large. Each step reports how
much of the backlog it has cleared.

A step therefore counts in three units. `records_done` and `records_max` bound its size in records.
`deadline` bounds its time on the work clock (shared/work). `cleared_bytes` is what it reports.

Invariants:
1. After a step, reads at revisions >= progress.freed find everything. It never exceeds `limit`.
2. GC changes neither the state hash nor any response at a readable revision.
3. A pass takes time linear in the number of records, however many versions a key has.
4. Repeating a step, after a crash for example, is harmless: missing records are skipped. A record
   is deleted after its predecessor, so a new scan finds all that is left.

The applier decides when to run a step, and tracks which revisions are still being read.
"""

from libc.stdint cimport uint8_t
from libcpp cimport bool
from libcpp.algorithm cimport pop_heap, push_heap

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_buf_trim, kv_put_bytes, kv_slice
from kvnode._core.mvcc.counts cimport counter_remove, counter_trim
from kvnode._core.mvcc.key_index cimport free_version
from kvnode._core.mvcc.records cimport (
    REC_KEY_BYTES,
    REC_TOMBSTONE,
    Record,
    check_memory,
    decode_record,
    decode_record_key,
    exists,
    key_of_kv,
    must,
    read_head,
    record_key,
)
from kvnode._core.mvcc.tombstone_gaps cimport gaps_clear
from kvnode._core.shared.work cimport work_clock_after, work_clock_reached
from kvnode._core.storage.store cimport (
    TREE_REVS,
    Status,
    TreeScan,
    scan_close,
    scan_next,
    scan_open,
)

cdef enum:
    BYTES_PER_EXTRA_RECORD = 16384  # a large record counts as several
    WINDOW_BYTES_MIN = 16 << 10
    WINDOW_BYTES_MAX = 8 << 20
    WINDOW_GROWTH = 4  # each window may be this many times as large as the last
    SCAN_PART = 4  # finding an obsolete record is about a quarter of the work

ctypedef struct DueRecord:
    uint64_t main
    uint32_t sub
    uint32_t backlog_bytes  # how much its deletion reduces the backlog


cdef inline bint is_end_mark(uint64_t main, uint32_t sub, uint64_t limit) noexcept nogil:
    """Whether the GC position (main, sub) means that the pass up to `limit` is done."""
    return main == limit and sub == 0


cdef inline void set_end_mark(DueWindow *window, uint64_t limit) noexcept nogil:
    window.end_main = limit
    window.end_sub = 0


cdef bint gc_pending(const GcProgress *progress, uint64_t limit) noexcept nogil:
    """Returns whether anything is left to free up to `limit`."""
    if progress.window.due.n or progress.freed < limit:
        return True
    if progress.cursor_main > limit:
        return False
    return not is_end_mark(progress.cursor_main, progress.cursor_sub, limit)


# --- the window is a heap -------------------------------------------------------------------------

cdef bool is_later(DueRecord a, DueRecord b) noexcept nogil:
    return a.main > b.main or (a.main == b.main and a.sub > b.sub)


cdef int push_due(kv_buf *heap, DueRecord due) except -1 nogil:
    kv_put_bytes(heap, &due, sizeof(DueRecord))
    check_memory(heap.err)
    push_heap(<DueRecord *>heap.p, <DueRecord *>(heap.p + heap.n), &is_later)


cdef int pop_oldest(kv_buf *heap, DueRecord *due) except -1 nogil:
    due[0] = (<DueRecord *>heap.p)[0]
    pop_heap(<DueRecord *>heap.p, <DueRecord *>(heap.p + heap.n), &is_later)
    heap.n -= sizeof(DueRecord)


# --- steps ----------------------------------------------------------------------------------------

cdef inline bint step_has_ended(
    uint64_t records_done, uint64_t records_max, uint64_t deadline
) noexcept nogil:
    """A step handles at least one record, so that GC advances however slow the disk is."""
    return records_done >= records_max or (records_done != 0 and work_clock_reached(deadline))


cdef int examine(
    GcProgress *progress, const Record *record, uint64_t *cleared_bytes
) except -1 nogil:
    """Adds what this record makes obsolete to the window."""
    cdef bint is_tombstone = record.flags & REC_TOMBSTONE != 0
    cdef bint is_due = is_tombstone and record.main < progress.pass_limit
    cdef uint32_t record_bytes = RECORD_BYTES + (0 if is_tombstone else record.kv_bytes)
    # If only the scan or only the deletions reduced the backlog, writes would wait for many steps
    # of the other kind in a row. So a record of 400 bytes counts as 100 now, and 300 when its
    # predecessor is deleted. A tombstone that is obsolete itself divides that part between the two
    # deletions.
    cdef uint32_t deletion_bytes = record_bytes - record_bytes // SCAN_PART
    if is_due:
        deletion_bytes //= 2
    cleared_bytes[0] += record_bytes
    # A prev_main of 0 means that the record has no predecessor.
    if record.prev_main:
        cleared_bytes[0] -= deletion_bytes
        push_due(&progress.window.due, DueRecord(record.prev_main, record.prev_sub, deletion_bytes))
    if is_due:
        cleared_bytes[0] -= deletion_bytes
        push_due(&progress.window.due, DueRecord(record.main, record.sub, deletion_bytes))
    # A deleted tombstone may be the prev of a newer record, so reads must not reach it.
    cdef uint64_t lowest_readable = record.main + 1 if is_due else record.main
    progress.freed = max(progress.freed, lowest_readable)


cdef bint collect(
    KeyWriter *writer,
    GcProgress *progress,
    uint64_t records_max,
    uint64_t deadline,
    uint64_t *cleared_bytes,
) except -1 nogil:
    """Scans on from the window's end, adding obsolete records. Returns whether the pass goes on."""
    cdef DueWindow *window = &progress.window
    cdef uint8_t space[REC_KEY_BYTES]
    cdef kv_slice key = record_key(space, window.end_main, window.end_sub, chunk=0)
    cdef TreeScan scan = scan_open(writer.txn, TREE_REVS, key)
    cdef uint64_t main
    cdef uint64_t records_done = 0
    cdef uint64_t limit = progress.pass_limit
    cdef uint32_t sub, chunk
    cdef Record record
    cdef bint may_pause
    while scan_next(&scan):
        must(decode_record_key(scan.key, &main, &sub, &chunk))
        if main > limit:
            break
        if chunk == 0:
            # A large record is stored in several chunks. Only the first has its header.
            window.end_main = main
            window.end_sub = sub
            may_pause = not is_end_mark(main, sub, limit)
            if step_has_ended(records_done, records_max, deadline) and may_pause:
                must(scan_close(&scan))
                return True
            must(decode_record(scan.value, main, sub, &record))
            examine(progress, &record, cleared_bytes)
        records_done += 1 + scan.value.n // BYTES_PER_EXTRA_RECORD
    # The pass has examined every record up to the limit.
    set_end_mark(window, limit)
    progress.freed = max(progress.freed, limit)
    must(scan_close(&scan))
    return False


cdef int64_t delete_oldest(
    KeyWriter *writer,
    DueWindow *window,
    uint64_t records_max,
    uint64_t deadline,
    uint64_t *cleared_bytes,
) except -1 nogil:
    """Deletes about `records_max` obsolete records. Returns how many of them still existed."""
    cdef kv_buf *copy = &writer.keys
    cdef uint64_t records_done = 0
    cdef int64_t deleted = 0
    cdef kv_slice key
    cdef Record record
    cdef DueRecord due
    cdef Status rc
    while window.due.n and not step_has_ended(records_done, records_max, deadline):
        pop_oldest(&window.due, &due)
        cleared_bytes[0] += due.backlog_bytes
        records_done += 1
        # The record may be gone already: a tombstone is obsolete both by itself and as a
        # predecessor, and a restart repeats steps (invariant 4).
        rc = read_head(writer.txn, due.main, due.sub, &record)
        if exists(rc or key_of_kv(record.kv, &key)):
            # The key points into the store, which free_version is about to change.
            kv_buf_clear(copy)
            kv_put_bytes(copy, key.p, key.n)
            check_memory(copy.err)
            key.p = copy.p
            if free_version(writer.txn, key, &record):
                # This was the key's last tombstone, so the key has left the index.
                counter_remove(&writer.counter, key)
            records_done += record.kv_bytes // BYTES_PER_EXTRA_RECORD
            deleted += 1
    return deleted


cdef int open_window(GcProgress *progress, uint64_t limit) except -1 nogil:
    cdef DueWindow *window = &progress.window
    if limit != progress.pass_limit:
        # Tombstones exactly at the previous limit were kept, so scan that revision again.
        if progress.cursor_main == progress.pass_limit:
            progress.cursor_sub = 0
        progress.pass_limit = limit
    window.end_main = progress.cursor_main
    window.end_sub = progress.cursor_sub
    window.phase = WINDOW_COLLECTING


cdef int64_t gc_step(
    KeyWriter *writer,
    GcProgress *progress,
    uint64_t limit,
    uint64_t records_max,
    uint64_t work_max,
    uint64_t *cleared_bytes,
) except -1 nogil:
    """Examines or deletes about `records_max` records, and returns how many it deleted.

    It uses the writer's transaction. The caller stores the progress and commits. The step also ends
    after `work_max` on the work clock (shared/work), unless that is 0. It adds to *cleared_bytes
    how much it has reduced the GC backlog. Over a whole pass, that is the size of the records that
    the pass examines.
    """
    cdef DueWindow *window = &progress.window
    cdef int64_t deleted = 0
    cdef uint64_t deadline = work_clock_after(work_max)
    if not window.due.n:
        open_window(progress, limit)
    if limit != progress.pass_limit:
        # The limit has changed since this window was opened. Delete what it has, so that the next
        # window can start with the new limit.
        window.phase = WINDOW_DELETING
    elif window.phase == WINDOW_COLLECTING:
        pass_goes_on = collect(writer, progress, records_max, deadline, cleared_bytes)
        if not pass_goes_on or window.due.n >= window.bytes_max:
            window.phase = WINDOW_DELETING
    if window.phase == WINDOW_DELETING:
        # Enough for all that one step can collect: two for each record, and one more record.
        deleted = delete_oldest(writer, window, 2 * (records_max + 1), deadline, cleared_bytes)
    if not window.due.n:
        # The window is not stored, so the GC position may pass its records only now that all are
        # deleted. After a restart, the scan would otherwise never find them again.
        progress.cursor_main = window.end_main
        progress.cursor_sub = window.end_sub
        window.bytes_max = max(WINDOW_GROWTH * window.bytes_max, <size_t>WINDOW_BYTES_MIN)
        window.bytes_max = min(window.bytes_max, <size_t>WINDOW_BYTES_MAX)
        kv_buf_trim(&window.due, WINDOW_BYTES_MIN)
    # The key counts keep a list of creations and deletions, to count at old revisions
    # (mvcc/counts). Those that no read can need any more are garbage too.
    counter_trim(&writer.counter, writer.txn, progress.freed)
    if not gc_pending(progress, limit):
        # Scans skip the tombstone gaps (mvcc/tombstone_gaps). GC has now deleted the tombstones
        # below the limit, so the gaps can be forgotten.
        gaps_clear(&writer.gaps)
    return deleted
