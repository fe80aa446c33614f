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
3. The number of sessions is bounded per user and in total. So are the bytes of outcomes, also per
   session. All gateways together count as one more user, outside the totals and without a limit per
   session.
4. After each flush, memory and the tree agree.
5. `lowest` rises above every outcome that is dropped, so its sequence can't be executed again.

At a limit, the owner's least recently used session (by last_index, then id) is evicted, or loses
its outcomes. At a total, the owner is the user who holds most, so no user can push out a smaller
one. Sessions have no timeout.
"""

from libc.stdint cimport UINT64_MAX
from libc.string cimport memcpy, memmove, memset

from kvnode._core.bytes.buf cimport (
    kv_buf_clear, kv_buf_free, kv_buf_need, kv_buf_trim, kv_get_bytes, kv_get_u8, kv_get_u16,
    kv_get_u32, kv_get_u64, kv_load_be64, kv_load_u32, kv_load_u64, kv_put_bytes, kv_put_u8,
    kv_put_u16, kv_put_u32, kv_put_u64, kv_rd, kv_rd_init, kv_rd_left, kv_store_u32, kv_store_u64,
)
from kvnode._core.mvcc.records cimport (
    REC_CORRUPT, SCRATCH_KEEP, check_memory, exists, id_key, must, raise_for,
)
from kvnode._core.mvcc.writer cimport (
    EVENT_CLOSE, EVENT_EVICT, EVENT_OPEN, EVENT_OUTCOME, fold_event,
)
from kvnode._core.shared.codes cimport (
    CODE_MALFORMED, CODE_OK, CODE_OUTCOME_UNKNOWN, CODE_PERMISSION_DENIED, CODE_WINDOW_EXCEEDED,
)
from kvnode._core.state.outcomes cimport outcome_requests
from kvnode._core.storage.store cimport TREE_SESSIONS, Scan, scan_close, scan_next, scan_open

cdef enum:
    RECORD_VERSION = 1
    ITEM_HEAD_BYTES = 12          # an outcome's sequence and length

cdef uint64_t GATEWAYS = <uint64_t>1 << 32      # an owner, above all users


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
    kv_buf_free(&all.owners)
    kv_buf_free(&all.dirty)
    kv_buf_free(&all.record)


cdef size_t offset_of(const kv_buf *rows, size_t row_bytes, uint64_t id) noexcept nogil:
    """Returns the offset of the first row whose id is >= `id`. Each row starts with its id."""
    cdef size_t low = 0, high = rows.n // row_bytes, mid
    while low < high:
        mid = (low + high) // 2
        if kv_load_u64(rows.p + mid * row_bytes) < id:
            low = mid + 1
        else:
            high = mid
    return low * row_bytes


cdef inline void *find_row(const kv_buf *rows, size_t row_bytes, uint64_t id) noexcept nogil:
    cdef size_t at = offset_of(rows, row_bytes, id)
    return rows.p + at if at < rows.n and kv_load_u64(rows.p + at) == id else NULL


cdef void *add_row(kv_buf *rows, size_t row_bytes, uint64_t id) except NULL nogil:
    cdef uint8_t *row = splice(rows, offset_of(rows, row_bytes, id), 0, row_bytes)
    memset(row, 0, row_bytes)
    kv_store_u64(row, id)
    return row


cdef Session *session_find(const Sessions *all, uint64_t id) noexcept nogil:
    return <Session *>find_row(&all.table, sizeof(Session), id)


cdef inline void mark_dirty(Sessions *all, Session *s) noexcept nogil:
    if not s.dirty:
        s.dirty = True
        kv_put_u64(&all.dirty, s.id)


cdef int release(Sessions *all, Session *s, int event, uint64_t *state_hash) except -1 nogil:
    """Ends a session. The caller removes its row."""
    fold_event(state_hash, event, s.id, 0, 0, NULL, 0)
    account(all, s, sessions=-1, size=-held(s))
    mark_dirty(all, s)
    kv_buf_free(&s.outcomes)


cdef int remove(Sessions *all, Session *s, int event, uint64_t *state_hash) except -1 nogil:
    release(all, s, event, state_hash)
    splice(&all.table, <uint8_t *>s - all.table.p, sizeof(Session), 0)


# --- usage and limits -----------------------------------------------------------------------------

cdef inline uint64_t owner_of(uint32_t user, uint8_t flags) noexcept nogil:
    return user if flags & SESSION_CLIENT else GATEWAYS


cdef inline int64_t held(const Session *s) noexcept nogil:
    return s.outcomes.n - s.start


cdef inline Usage usage_of(const Sessions *all, uint64_t owner) noexcept nogil:
    cdef Usage *found = <Usage *>find_row(&all.owners, sizeof(Usage), owner)
    return found[0] if found != NULL else Usage(owner, 0, 0)


cdef int account(Sessions *all, const Session *s, int sessions, int64_t size) except -1 nogil:
    """Adds to the usage of the session's owner."""
    cdef uint64_t owner = owner_of(s.user, s.flags)
    cdef Usage *usage = <Usage *>find_row(&all.owners, sizeof(Usage), owner)
    if usage == NULL:
        usage = <Usage *>add_row(&all.owners, sizeof(Usage), owner)
    usage.sessions += sessions
    usage.size += size
    if usage.sessions == 0:
        splice(&all.owners, <uint8_t *>usage - all.owners.p, sizeof(Usage), 0)
    if owner != GATEWAYS:
        all.clients.sessions += sessions
        all.clients.size += size


cdef uint64_t largest_user(const Sessions *all, bint by_size) noexcept nogil:
    """Returns the user with most sessions or bytes. Among equals, the lowest number wins."""
    cdef const Usage *rows = <const Usage *>all.owners.p
    cdef int64_t amount, most = 0
    cdef uint64_t user = 0
    cdef size_t i
    for i in range(all.owners.n // sizeof(Usage)):
        amount = rows[i].size if by_size else rows[i].sessions
        if amount > most and rows[i].owner != GATEWAYS:
            most = amount
            user = rows[i].owner
    return user


cdef Session *least_recent(const Sessions *all, uint64_t owner, bint with_outcomes) noexcept nogil:
    cdef Session *oldest = NULL
    cdef Session *s
    cdef size_t i
    for i in range(sessions_count(all)):
        s = nth(all, i)
        if (owner_of(s.user, s.flags) == owner and (s.count or not with_outcomes)
                and (oldest == NULL or s.last_index < oldest.last_index)):
            oldest = s
    return oldest


cdef int make_room(Sessions *all, uint64_t owner, uint64_t *state_hash) except -1 nogil:
    """Evicts a session, if another one of `owner` would exceed a limit."""
    if usage_of(all, owner).sessions < all.limits.sessions_per_user:
        if owner == GATEWAYS or all.clients.sessions < all.limits.sessions:
            return 0
        owner = largest_user(all, False)
    remove(all, least_recent(all, owner, False), EVENT_EVICT, state_hash)


cdef int evict_outcomes(Sessions *all, Session *s, uint64_t last,
                        uint64_t *state_hash) except -1 nogil:
    """Drops the outcomes up to the sequence `last`."""
    if last == UINT64_MAX:                  # `lowest` can't rise above it
        return remove(all, s, EVENT_EVICT, state_hash)
    raise_lowest(all, s, last + 1)
    fold_event(state_hash, EVENT_EVICT, s.id, s.lowest, 0, NULL, 0)


cdef int enforce_limits(Sessions *all, Session *s, uint64_t *state_hash) except -1 nogil:
    """Evicts outcomes after `s` has grown."""
    cdef uint64_t id = s.id, owner = owner_of(s.user, s.flags)
    while s != NULL and owner != GATEWAYS and held(s) > all.limits.bytes_per_session:
        evict_outcomes(all, s, kv_load_u64(s.outcomes.p + s.start), state_hash)
        s = session_find(all, id)
    while usage_of(all, owner).size > all.limits.bytes_per_user:
        s = least_recent(all, owner, True)
        evict_outcomes(all, s, s.highest, state_hash)
    while all.clients.size > all.limits.bytes:
        s = least_recent(all, largest_user(all, True), True)
        evict_outcomes(all, s, s.highest, state_hash)


# --- open and close -------------------------------------------------------------------------------

cdef int session_open(Sessions *all, uint64_t id, uint32_t user, bint gateway, uint64_t index,
                      uint64_t *state_hash) except -1 nogil:
    cdef uint8_t flags = 0 if gateway else SESSION_CLIENT
    cdef Session *s = session_find(all, id)
    if id == 0:
        return CODE_MALFORMED
    if s != NULL:
        return CODE_OK if s.user == user and s.flags == flags else CODE_PERMISSION_DENIED
    make_room(all, owner_of(user, flags), state_hash)
    s = <Session *>add_row(&all.table, sizeof(Session), id)
    s.user = user
    s.flags = flags
    account(all, s, sessions=1, size=0)
    session_touch(all, s, lowest=1, index=index)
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


cdef int64_t sessions_end(Sessions *all, UserFilter selects, void *context,
                          uint64_t *state_hash) except -1 nogil:
    cdef size_t i, kept = 0, before = sessions_count(all)
    cdef Session *s
    for i in range(before):
        s = nth(all, i)
        if s.flags & SESSION_CLIENT and selects(context, s.user):
            release(all, s, EVENT_CLOSE, state_hash)
            continue
        if kept < i:
            nth(all, kept)[0] = s[0]
            memset(s, 0, sizeof(Session))   # after an error, its outcomes must be freed only once
        kept += 1
    all.table.n = kept * sizeof(Session)
    return before - kept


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


cdef int raise_lowest(Sessions *all, Session *s, uint64_t lowest) except -1 nogil:
    cdef int64_t before = held(s)
    s.lowest = max(s.lowest, lowest)
    while s.count and kv_load_u64(s.outcomes.p + s.start) < s.lowest:
        s.start += item_size(s, s.start)
        s.count -= 1
    if held(s) != before:
        account(all, s, sessions=0, size=held(s) - before)
    mark_dirty(all, s)


cdef int session_touch(Sessions *all, Session *s, uint64_t lowest, uint64_t index) except -1 nogil:
    s.last_index = index
    raise_lowest(all, s, lowest)


cdef int insert_item(Session *s, uint64_t sequence, kv_slice outcome) except -1 nogil:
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


cdef int session_keep(Sessions *all, Session *s, uint64_t sequence, kv_slice outcome,
                      uint64_t *state_hash) except -1 nogil:
    cdef int64_t before = held(s)
    insert_item(s, sequence, outcome)
    account(all, s, sessions=0, size=held(s) - before)
    fold_event(state_hash, EVENT_OUTCOME, s.id, sequence, s.lowest, outcome.p, outcome.n)
    enforce_limits(all, s, state_hash)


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
        if r.bad or session_admits(s, sequence, lowest=0) != CODE_OK or outcome_requests(outcome) < 0:
            return False
        insert_item(s, sequence, outcome)
    s.highest = max(s.highest, highest)     # set last, so that insert_item need not search
    return kv_rd_left(&r) == 0 and s.count == n


cdef int sessions_load(Sessions *all, const kv_store *ops, void *txn) except -1 nogil:
    cdef Scan scan = scan_open(ops, txn, TREE_SESSIONS, kv_slice(NULL, 0))
    cdef Session *s
    while scan_next(&scan):
        if scan.key.n != 8:
            raise_for(REC_CORRUPT)
        s = <Session *>add_row(&all.table, sizeof(Session), kv_load_be64(scan.key.p))
        if not decode(s, scan.value):
            raise_for(REC_CORRUPT)
        account(all, s, sessions=1, size=held(s))
    must(scan_close(&scan))
