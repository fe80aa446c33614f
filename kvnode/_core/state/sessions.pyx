"""Sessions remember recent outcomes, so that a request that is sent again runs only once.

machine.pyx consults them for every group, and requests.pyx opens and closes them. All open sessions
are in memory. Those that were used are written to TREE_SESSIONS once per transaction.

TREE_SESSIONS: key = session id u64 BE, value:

    0  u8  version = 1          8  u64 lowest open sequence     32 u32 n
    1  u8  flags: 1 client      16 u64 highest sequence seen    36 n of u64 sequence, u32 length,
    2  u16 zero                 24 u64 log index of last use       outcome, by rising sequence
    4  u32 user

A group's outcome is the concatenated outcomes of its requests (see requests.pyx). Memory holds them
in the stored form too. Sequences normally arrive in order, so outcomes are appended at the end and
dropped from the front. Only a repeated or late sequence needs a search of the window. The search
continues where the previous one ended, so a window that is resent in order is scanned only once.

Example: session 7 of user 1, sequence 1 answered with outcome 00 02 02 (a put at revision 2):

    01 01 0000 01000000 0100000000000000 0100000000000000 0500000000000000 01000000
    0100000000000000 03000000 000202

Invariants:
1. Every stored outcome has lowest <= sequence < lowest + SESSION_WINDOW.
2. Sessions depend only on the log. last_index is a log index, not a time.
3. Each user has at most per_user_max client sessions. The same limit applies to all gateway
   sessions together; every start of a gateway adds one. At the limit, the least recently used
   session is evicted (by last_index, then id).
4. After each flush, memory and the tree agree.

Sessions have no timeout. They end only by being closed or evicted.
"""

from libc.string cimport memcpy, memmove, memset

from kvnode._core.bytes.buf cimport (
    kv_buf_clear, kv_buf_free, kv_buf_need, kv_buf_trim, kv_get_bytes, kv_get_u8, kv_get_u16,
    kv_get_u32, kv_get_u64, kv_load_be64, kv_load_u32, kv_load_u64, kv_put_bytes, kv_put_u8,
    kv_put_u16, kv_put_u32, kv_put_u64, kv_rd, kv_rd_init, kv_rd_left, kv_store_u32, kv_store_u64,
)
from kvnode._core.mvcc.records cimport (
    REC_CORRUPT, SCRATCH_KEEP, check_memory, exists, id_key, must, raise_for,
)
from kvnode._core.mvcc.writer cimport EVENT_CLOSE, EVENT_EVICT, EVENT_OPEN, fold_event
from kvnode._core.shared.codes cimport (
    CODE_MALFORMED, CODE_OK, CODE_OUTCOME_UNKNOWN, CODE_PERMISSION_DENIED, CODE_WINDOW_EXCEEDED,
)
from kvnode._core.state.outcomes cimport outcome_requests
from kvnode._core.storage.store cimport TREE_SESSIONS, Scan, scan_close, scan_next, scan_open

cdef enum:
    RECORD_VERSION = 1
    ITEM_HEAD_BYTES = 12          # an outcome's sequence and length


cdef uint8_t *splice(kv_buf *b, size_t at, size_t old, size_t new) except NULL nogil:
    check_memory(not kv_buf_need(b, new))
    memmove(b.p + at + new, b.p + at + old, b.n - at - old)
    b.n = b.n - old + new
    return b.p + at


# --- the table ------------------------------------------------------------------------------------

cdef inline Session *nth(const Sessions *all, size_t i) noexcept nogil:
    return <Session *>all.table.p + i


cdef void sessions_free(Sessions *all) noexcept nogil:
    cdef size_t i
    for i in range(sessions_count(all)):
        kv_buf_free(&nth(all, i).outcomes)
    kv_buf_free(&all.table)
    kv_buf_free(&all.dirty)
    kv_buf_free(&all.record)


cdef size_t position(const Sessions *all, uint64_t id) noexcept nogil:
    """Returns the position of the first session whose id is >= `id`."""
    cdef size_t low = 0, high = sessions_count(all), mid
    while low < high:
        mid = (low + high) // 2
        if nth(all, mid).id < id:
            low = mid + 1
        else:
            high = mid
    return low


cdef Session *session_find(const Sessions *all, uint64_t id) noexcept nogil:
    cdef size_t i = position(all, id)
    return nth(all, i) if i < sessions_count(all) and nth(all, i).id == id else NULL


cdef Session *add(Sessions *all, uint64_t id) except NULL nogil:
    cdef size_t at = position(all, id) * sizeof(Session)
    cdef Session *s = <Session *>splice(&all.table, at, 0, sizeof(Session))
    memset(s, 0, sizeof(Session))
    s.id = id
    return s


cdef int remove(Sessions *all, Session *s, int event, uint64_t *state_hash) except -1 nogil:
    fold_event(state_hash, event, s.id, 0, 0, NULL, 0)
    kv_put_u64(&all.dirty, s.id)
    kv_buf_free(&s.outcomes)
    splice(&all.table, <uint8_t *>s - all.table.p, sizeof(Session), 0)


# --- open and close -------------------------------------------------------------------------------

cdef Session *to_evict(const Sessions *all, uint32_t user, uint8_t flags) noexcept nogil:
    """Returns the session that a new one replaces, or NULL below the limit (invariant 3)."""
    cdef Session *oldest = NULL
    cdef Session *s
    cdef size_t i, peers = 0
    for i in range(sessions_count(all)):
        s = nth(all, i)
        if s.flags == flags and (s.user == user or flags != SESSION_CLIENT):
            peers += 1
            if oldest == NULL or s.last_index < oldest.last_index:
                oldest = s
    return oldest if peers >= all.per_user_max else NULL


cdef int session_open(Sessions *all, uint64_t id, uint32_t user, bint gateway, uint64_t index,
                      uint64_t *state_hash) except -1 nogil:
    cdef uint8_t flags = 0 if gateway else SESSION_CLIENT
    cdef Session *s = session_find(all, id)
    if id == 0:
        return CODE_MALFORMED
    if s != NULL:
        return CODE_OK if s.user == user and s.flags == flags else CODE_PERMISSION_DENIED
    s = to_evict(all, user, flags)
    if s != NULL:
        remove(all, s, EVENT_EVICT, state_hash)
    s = add(all, id)
    s.user = user
    s.flags = flags
    session_touch(all, s, 1, index)
    fold_event(state_hash, EVENT_OPEN, id, user, gateway, NULL, 0)
    return CODE_OK


cdef int session_close(Sessions *all, uint64_t id, uint32_t user,
                       uint64_t *state_hash) except -1 nogil:
    cdef Session *s = session_find(all, id)
    if s != NULL:
        if s.user != user:
            return CODE_PERMISSION_DENIED
        remove(all, s, EVENT_CLOSE, state_hash)
    return CODE_OK


# --- the window -----------------------------------------------------------------------------------

cdef int session_admits(const Session *s, uint64_t sequence, uint64_t lowest) noexcept nogil:
    lowest = max(lowest, s.lowest)
    if sequence < lowest:
        return CODE_OUTCOME_UNKNOWN
    return CODE_OK if sequence - lowest < SESSION_WINDOW else CODE_WINDOW_EXCEEDED


cdef inline size_t item_size(const Session *s, size_t at) noexcept nogil:
    return ITEM_HEAD_BYTES + <size_t>kv_load_u32(s.outcomes.p + at + 8)


cdef bint find_item(Session *s, uint64_t sequence, size_t *at) noexcept nogil:
    """Sets *at to the offset where the outcome of `sequence` is (True) or belongs (False)."""
    if sequence > s.highest:
        at[0] = s.outcomes.n
        return False
    at[0] = s.start
    if s.start < s.hint < s.outcomes.n and kv_load_u64(s.outcomes.p + s.hint) <= sequence:
        at[0] = s.hint
    while at[0] < s.outcomes.n and kv_load_u64(s.outcomes.p + at[0]) < sequence:
        at[0] += item_size(s, at[0])
    s.hint = at[0]
    return at[0] < s.outcomes.n and kv_load_u64(s.outcomes.p + at[0]) == sequence


cdef bint session_outcome(Session *s, uint64_t sequence, kv_slice *outcome) noexcept nogil:
    cdef size_t at
    if not find_item(s, sequence, &at):
        return False
    outcome[0] = kv_slice(s.outcomes.p + at + ITEM_HEAD_BYTES, item_size(s, at) - ITEM_HEAD_BYTES)
    return True


cdef void session_touch(Sessions *all, Session *s, uint64_t lowest, uint64_t index) noexcept nogil:
    s.last_index = index
    s.lowest = max(s.lowest, lowest)
    while s.count and kv_load_u64(s.outcomes.p + s.start) < s.lowest:
        s.start += item_size(s, s.start)
        s.count -= 1
    if not s.dirty:
        s.dirty = True
        kv_put_u64(&all.dirty, s.id)


cdef int session_keep(Session *s, uint64_t sequence, kv_slice outcome) except -1 nogil:
    cdef size_t at, old = 0
    if find_item(s, sequence, &at):         # only when a test has switched the window off
        old = item_size(s, at)
    else:
        s.count += 1
    cdef uint8_t *d = splice(&s.outcomes, at, old, ITEM_HEAD_BYTES + outcome.n)
    kv_store_u64(d, sequence)
    kv_store_u32(d + 8, <uint32_t>outcome.n)
    if outcome.n:
        memcpy(d + ITEM_HEAD_BYTES, outcome.p, outcome.n)
    s.highest = max(s.highest, sequence)


# --- the tree -------------------------------------------------------------------------------------

cdef int encode(kv_buf *b, Session *s) except -1 nogil:
    """Encodes the session's record into `b`, and releases the space of its dropped outcomes."""
    cdef size_t size = s.outcomes.n - s.start
    kv_buf_clear(b)
    kv_put_u8(b, RECORD_VERSION)
    kv_put_u8(b, s.flags)
    kv_put_u16(b, 0)
    kv_put_u32(b, s.user)
    kv_put_u64(b, s.lowest)
    kv_put_u64(b, s.highest)
    kv_put_u64(b, s.last_index)
    kv_put_u32(b, s.count)
    kv_put_bytes(b, s.outcomes.p + s.start, size)
    check_memory(b.err)
    if s.start > size:          # copy the window only once most of the buffer is unused
        s.start = s.hint = 0
        kv_buf_trim(&s.outcomes, 4 * size + 4096)
        kv_put_bytes(&s.outcomes, b.p + b.n - size, size)
        check_memory(s.outcomes.err)


cdef int sessions_flush(Sessions *all, const kv_store *ops, void *txn) except -1 nogil:
    cdef uint8_t space[8]
    cdef kv_buf *record = &all.record
    cdef uint64_t id
    cdef Session *s
    cdef size_t at
    check_memory(all.dirty.err)
    for at in range(0, all.dirty.n, 8):
        id = kv_load_u64(all.dirty.p + at)
        s = session_find(all, id)
        if s == NULL:
            exists(ops.delete(txn, TREE_SESSIONS, id_key(space, id)))
        elif s.dirty:
            s.dirty = False
            encode(record, s)
            must(ops.put(txn, TREE_SESSIONS, id_key(space, id), kv_slice(record.p, record.n)))
    kv_buf_clear(&all.dirty)
    kv_buf_trim(record, SCRATCH_KEEP)


cdef bint decode(Session *s, kv_slice record) except -1 nogil:
    """Fills an empty session from its record. Returns False if the record is malformed."""
    cdef kv_slice outcome
    cdef uint64_t sequence
    cdef kv_rd r
    kv_rd_init(&r, record.p, record.n)
    if kv_get_u8(&r) != RECORD_VERSION:
        return False
    s.flags = kv_get_u8(&r)
    kv_get_u16(&r)
    s.user = kv_get_u32(&r)
    s.lowest = kv_get_u64(&r)
    cdef uint64_t highest = kv_get_u64(&r)
    s.last_index = kv_get_u64(&r)
    cdef uint32_t _i, n = kv_get_u32(&r)
    if r.bad or n > SESSION_WINDOW or s.flags & ~SESSION_CLIENT:
        return False
    for _i in range(n):
        sequence = kv_get_u64(&r)
        outcome.n = kv_get_u32(&r)
        outcome.p = kv_get_bytes(&r, outcome.n)
        if r.bad or session_admits(s, sequence, 0) != CODE_OK or outcome_requests(outcome) < 0:
            return False
        session_keep(s, sequence, outcome)
    s.highest = max(s.highest, highest)     # set last, so that session_keep need not search
    return kv_rd_left(&r) == 0 and s.count == n


cdef int sessions_load(Sessions *all, const kv_store *ops, void *txn) except -1 nogil:
    cdef Scan scan = scan_open(ops, txn, TREE_SESSIONS, kv_slice(NULL, 0))
    while scan_next(&scan):
        if scan.key.n != 8 or not decode(add(all, kv_load_be64(scan.key.p)), scan.value):
            raise_for(REC_CORRUPT)
    must(scan_close(&scan))
