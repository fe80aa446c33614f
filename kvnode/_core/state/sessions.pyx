"""Sessions remember recent outcomes, so that a request that is sent again runs only once.

A sender that gets no response can't know whether its write was executed. So it numbers each request
group with a sequence, and resends it with the same one. The session stores each group's outcome,
which then answers the copy. The sender also reports its `lowest` sequence that is still unanswered.
Outcomes below that are dropped, and the rest are the session's deduplication window. A native
client has a session of its own, and a gateway has one for its other clients.

All open sessions are in memory. Those that were used are written to TREE_SESSIONS once per
transaction.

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
2. Sessions depend only on the Raft log. last_index is a log index, not a time.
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
    kv_buf_clear,
    kv_buf_free,
    kv_buf_need,
    kv_buf_trim,
    kv_get_bytes,
    kv_get_u8,
    kv_get_u16,
    kv_get_u32,
    kv_get_u64,
    kv_load_be64,
    kv_load_u32,
    kv_load_u64,
    kv_put_bytes,
    kv_put_u8,
    kv_put_u16,
    kv_put_u32,
    kv_put_u64,
    kv_rd,
    kv_rd_init,
    kv_rd_left,
    kv_store_u32,
    kv_store_u64,
)
from kvnode._core.bytes.slices cimport bytes_of
from kvnode._core.mvcc.records cimport SCRATCH_KEEP, check_memory, exists, id_key, must, raise_for
from kvnode._core.shared.codes cimport (
    CODE_MALFORMED,
    CODE_OK,
    CODE_OUTCOME_UNKNOWN,
    CODE_PERMISSION_DENIED,
    CODE_WINDOW_EXCEEDED,
)
from kvnode._core.state.outcomes cimport outcome_requests
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    TREE_SESSIONS,
    TreeScan,
    scan_close,
    scan_next,
    scan_open,
    store_delete,
    store_put,
)
from kvnode._core.txn.state_hash cimport (
    EVENT_CLOSE,
    EVENT_EVICT,
    EVENT_OPEN,
    EVENT_OUTCOME,
    fold_event,
    fold_event_with_data,
)

cdef enum:
    RECORD_VERSION = 1
    RECORD_USER_AT = 4
    ITEM_HEAD_BYTES = 12  # an outcome's sequence and length

cdef uint64_t GATEWAYS = <uint64_t>1 << 32  # an owner, above all users


cdef uint8_t *splice(kv_buf *buf, size_t at, size_t old, size_t new) except NULL nogil:
    """Replaces `old` bytes at offset `at` by room for `new` bytes, and returns that room."""
    check_memory(not kv_buf_need(buf, new))
    memmove(buf.p + at + new, buf.p + at + old, buf.n - at - old)
    buf.n = buf.n - old + new
    return buf.p + at


# --- the table ------------------------------------------------------------------------------------

cdef inline Session *session_at(const SessionTable *table, size_t i) noexcept nogil:
    return <Session *>table.rows.p + i


cdef void sessions_free(SessionTable *table) noexcept nogil:
    cdef size_t i
    for i in range(sessions_count(table)):
        kv_buf_free(&session_at(table, i).outcomes)
    kv_buf_free(&table.rows)
    kv_buf_free(&table.owners)
    kv_buf_free(&table.dirty)
    kv_buf_free(&table.record)


cdef size_t offset_of(const kv_buf *rows, size_t row_bytes, uint64_t id) noexcept nogil:
    """Returns the offset of the first row whose id is >= `id`. Each row starts with its id."""
    cdef size_t mid
    cdef size_t low = 0
    cdef size_t high = rows.n // row_bytes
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
    cdef uint8_t *row = splice(rows, at=offset_of(rows, row_bytes, id), old=0, new=row_bytes)
    memset(row, 0, row_bytes)
    kv_store_u64(row, id)
    return row


cdef Session *session_find(const SessionTable *table, uint64_t id) noexcept nogil:
    """Returns NULL for an unknown id. The pointer is valid until any session is opened or ends."""
    return <Session *>find_row(&table.rows, sizeof(Session), id)


cdef inline void mark_dirty(SessionTable *table, Session *session) noexcept nogil:
    if not session.dirty:
        session.dirty = True
        kv_put_u64(&table.dirty, session.id)


cdef int release(
    SessionTable *table, Session *session, int event, uint64_t *state_hash
) except -1 nogil:
    """Ends a session. The caller removes its row."""
    fold_event(state_hash, event, session.id)
    account(table, session, sessions=-1, size=-held_bytes(session))
    mark_dirty(table, session)
    kv_buf_free(&session.outcomes)


cdef int remove(
    SessionTable *table, Session *session, int event, uint64_t *state_hash
) except -1 nogil:
    release(table, session, event, state_hash)
    splice(&table.rows, at=<uint8_t *>session - table.rows.p, old=sizeof(Session), new=0)


# --- usage and limits -----------------------------------------------------------------------------

cdef inline uint64_t owner_of(uint32_t user, uint8_t flags) noexcept nogil:
    return user if flags & SESSION_CLIENT else GATEWAYS


cdef inline int64_t held_bytes(const Session *session) noexcept nogil:
    """The bytes before `start` belong to dropped outcomes, until `encode` releases them."""
    return session.outcomes.n - session.start


cdef inline SessionUsage usage_of(const SessionTable *table, uint64_t owner) noexcept nogil:
    cdef SessionUsage *usage = <SessionUsage *>find_row(&table.owners, sizeof(SessionUsage), owner)
    return usage[0] if usage != NULL else SessionUsage(owner=owner, sessions=0, size=0)


cdef int account(
    SessionTable *table, const Session *session, int sessions, int64_t size
) except -1 nogil:
    """Adds to the usage of the session's owner."""
    cdef uint64_t owner = owner_of(session.user, session.flags)
    cdef SessionUsage *usage = <SessionUsage *>find_row(&table.owners, sizeof(SessionUsage), owner)
    if usage == NULL:
        usage = <SessionUsage *>add_row(&table.owners, sizeof(SessionUsage), owner)
    usage.sessions += sessions
    usage.size += size
    if usage.sessions == 0:
        splice(&table.owners, at=<uint8_t *>usage - table.owners.p, old=sizeof(SessionUsage), new=0)
    if owner != GATEWAYS:
        table.clients.sessions += sessions
        table.clients.size += size


cdef uint64_t largest_user(const SessionTable *table, bint by_size) noexcept nogil:
    """Returns the user with most sessions or bytes. Among equals, the lowest number wins."""
    cdef const SessionUsage *rows = <const SessionUsage *>table.owners.p
    cdef int64_t amount
    cdef int64_t most = 0
    cdef uint64_t user = 0
    cdef size_t i
    for i in range(table.owners.n // sizeof(SessionUsage)):
        amount = rows[i].size if by_size else rows[i].sessions
        if amount > most and rows[i].owner != GATEWAYS:
            most = amount
            user = rows[i].owner
    return user


cdef Session *least_recent(
    const SessionTable *table, uint64_t owner, bint with_outcomes
) noexcept nogil:
    cdef Session *oldest = NULL
    cdef Session *session
    cdef size_t i
    for i in range(sessions_count(table)):
        session = session_at(table, i)
        if owner_of(session.user, session.flags) != owner:
            continue
        if with_outcomes and session.count == 0:
            continue
        if oldest == NULL or session.last_index < oldest.last_index:
            oldest = session
    return oldest


cdef int make_room(SessionTable *table, uint64_t owner, uint64_t *state_hash) except -1 nogil:
    """Evicts a session, if another one of `owner` would exceed a limit."""
    if usage_of(table, owner).sessions < table.limits.sessions_per_user:
        if owner == GATEWAYS or table.clients.sessions < table.limits.sessions:
            return 0
        owner = largest_user(table, by_size=False)
    remove(table, least_recent(table, owner, with_outcomes=False), EVENT_EVICT, state_hash)


cdef int evict_outcomes(
    SessionTable *table, Session *session, uint64_t last, uint64_t *state_hash
) except -1 nogil:
    """Drops the outcomes up to the sequence `last`."""
    if last == UINT64_MAX:  # `lowest` can't rise above it
        return remove(table, session, EVENT_EVICT, state_hash)
    raise_lowest(table, session, last + 1)
    fold_event(state_hash, EVENT_EVICT, session.id, session.lowest)


cdef int enforce_limits(
    SessionTable *table, Session *session, uint64_t *state_hash
) except -1 nogil:
    """Evicts outcomes after `session` has grown."""
    cdef uint64_t id = session.id
    cdef uint64_t owner = owner_of(session.user, session.flags)
    while (
        session != NULL
        and owner != GATEWAYS
        and held_bytes(session) > table.limits.bytes_per_session
    ):
        evict_outcomes(table, session, sequence_at(session, session.start), state_hash)
        session = session_find(table, id)
    while usage_of(table, owner).size > table.limits.bytes_per_user:
        session = least_recent(table, owner, with_outcomes=True)
        evict_outcomes(table, session, session.highest, state_hash)
    while table.clients.size > table.limits.bytes:
        session = least_recent(table, largest_user(table, by_size=True), with_outcomes=True)
        evict_outcomes(table, session, session.highest, state_hash)


# --- open and close -------------------------------------------------------------------------------

cdef Code session_open(
    SessionTable *table,
    uint64_t id,
    uint32_t user,
    bint gateway,
    uint64_t index,
    uint64_t *state_hash,
) except CODE_RAISED nogil:
    """Executes a KIND_SESSION_OPEN."""
    cdef uint8_t flags = 0 if gateway else SESSION_CLIENT
    cdef Session *session = session_find(table, id)
    if id == 0:  # in a group, 0 means "no session"
        return CODE_MALFORMED
    if session != NULL:
        # The request to open it may have been resent, which is harmless from the same owner.
        if session.user != user or session.flags != flags:
            return CODE_PERMISSION_DENIED
        return CODE_OK
    make_room(table, owner_of(user, flags), state_hash)
    session = <Session *>add_row(&table.rows, sizeof(Session), id)
    session.user = user
    session.flags = flags
    account(table, session, sessions=1, size=0)
    session_touch(table, session, lowest=1, index=index)
    fold_event(state_hash, EVENT_OPEN, id, user, gateway)
    return CODE_OK


cdef Code session_close(
    SessionTable *table, uint64_t id, uint32_t user, uint64_t *state_hash
) except CODE_RAISED nogil:
    """Executes a KIND_SESSION_CLOSE."""
    cdef Session *session = session_find(table, id)
    if session != NULL:
        if session.user != user:
            return CODE_PERMISSION_DENIED
        remove(table, session, EVENT_CLOSE, state_hash)
    return CODE_OK


cdef int64_t sessions_end(
    SessionTable *table, UserFilter selects, void *context, uint64_t *state_hash
) except -1 nogil:
    """Ends the client sessions of the users that `selects` accepts, and returns their number."""
    cdef size_t i
    cdef size_t kept = 0
    cdef size_t before = sessions_count(table)
    cdef Session *session
    for i in range(before):
        session = session_at(table, i)
        if session.flags & SESSION_CLIENT and selects(context, session.user):
            release(table, session, EVENT_CLOSE, state_hash)
            continue
        if kept < i:
            session_at(table, kept)[0] = session[0]
            # After an error, its outcomes must be freed only once.
            memset(session, 0, sizeof(Session))
        kept += 1
    table.rows.n = kept * sizeof(Session)
    return before - kept


# --- the window -----------------------------------------------------------------------------------

cdef Code session_admits(const Session *session, uint64_t sequence, uint64_t lowest) noexcept nogil:
    """Returns CODE_OK if the sequence is inside the deduplication window.

    Below it, the result is CODE_OUTCOME_UNKNOWN, and above it CODE_WINDOW_EXCEEDED.
    """
    lowest = max(lowest, session.lowest)
    if sequence < lowest:
        return CODE_OUTCOME_UNKNOWN
    return CODE_OK if sequence - lowest < SESSION_WINDOW else CODE_WINDOW_EXCEEDED


cdef inline uint64_t sequence_at(const Session *session, size_t at) noexcept nogil:
    return kv_load_u64(&session.outcomes.p[at])


cdef inline size_t item_size(const Session *session, size_t at) noexcept nogil:
    return ITEM_HEAD_BYTES + <size_t>kv_load_u32(session.outcomes.p + at + 8)


cdef bint find_item(Session *session, uint64_t sequence, size_t *at) noexcept nogil:
    """Sets *at to the offset where the outcome of `sequence` is (True) or belongs (False)."""
    if sequence > session.highest:
        at[0] = session.outcomes.n
        return False
    at[0] = session.start
    cdef bint has_hint = session.start < session.hint < session.outcomes.n
    if has_hint and sequence_at(session, session.hint) <= sequence:
        at[0] = session.hint
    while at[0] < session.outcomes.n and sequence_at(session, at[0]) < sequence:
        at[0] += item_size(session, at[0])
    session.hint = at[0]
    return at[0] < session.outcomes.n and sequence_at(session, at[0]) == sequence


cdef bint session_outcome(Session *session, uint64_t sequence, kv_slice *outcome) noexcept nogil:
    """Looks up the outcome of `sequence`. It is valid until the next session_keep or flush."""
    cdef size_t at
    if not find_item(session, sequence, &at):
        return False
    outcome[0] = kv_slice(
        session.outcomes.p + at + ITEM_HEAD_BYTES, item_size(session, at) - ITEM_HEAD_BYTES
    )
    return True


cdef int raise_lowest(SessionTable *table, Session *session, uint64_t lowest) except -1 nogil:
    cdef int64_t before = held_bytes(session)
    session.lowest = max(session.lowest, lowest)
    while session.count and sequence_at(session, session.start) < session.lowest:
        session.start += item_size(session, session.start)
        session.count -= 1
    if held_bytes(session) != before:
        account(table, session, sessions=0, size=held_bytes(session) - before)
    mark_dirty(table, session)


cdef int session_touch(
    SessionTable *table, Session *session, uint64_t lowest, uint64_t index
) except -1 nogil:
    """Records a use of the session and drops the outcomes below `lowest`."""
    session.last_index = index
    raise_lowest(table, session, lowest)


cdef int insert_item(Session *session, uint64_t sequence, kv_slice outcome) except -1 nogil:
    cdef size_t at
    cdef size_t old = 0
    if find_item(session, sequence, &at):  # only when a test has switched the window off
        old = item_size(session, at)
    else:
        session.count += 1
    cdef uint8_t *dst = splice(&session.outcomes, at=at, old=old, new=ITEM_HEAD_BYTES + outcome.n)
    kv_store_u64(dst, sequence)
    kv_store_u32(dst + 8, <uint32_t>outcome.n)
    if outcome.n:
        memcpy(dst + ITEM_HEAD_BYTES, outcome.p, outcome.n)
    session.highest = max(session.highest, sequence)


cdef int session_keep(
    SessionTable *table, Session *session, uint64_t sequence, kv_slice outcome, uint64_t *state_hash
) except -1 nogil:
    """Stores a copy of the outcome, and evicts what exceeds the limits, which may end any session.

    Call session_touch first.
    """
    cdef int64_t before = held_bytes(session)
    insert_item(session, sequence, outcome)
    account(table, session, sessions=0, size=held_bytes(session) - before)
    fold_event_with_data(state_hash, EVENT_OUTCOME, outcome, session.id, sequence, session.lowest)
    enforce_limits(table, session, state_hash)


# --- the tree -------------------------------------------------------------------------------------

cdef int encode(kv_buf *buf, Session *session) except -1 nogil:
    """Encodes the session's record into `buf`, and releases the space of its dropped outcomes."""
    cdef size_t size = session.outcomes.n - session.start
    kv_buf_clear(buf)
    kv_put_u8(buf, RECORD_VERSION)
    kv_put_u8(buf, session.flags)
    kv_put_u16(buf, 0)
    kv_put_u32(buf, session.user)
    kv_put_u64(buf, session.lowest)
    kv_put_u64(buf, session.highest)
    kv_put_u64(buf, session.last_index)
    kv_put_u32(buf, session.count)
    kv_put_bytes(buf, session.outcomes.p + session.start, size)
    check_memory(buf.err)
    if session.start > size:  # copy the window only once most of the buffer is unused
        session.start = session.hint = 0
        kv_buf_trim(&session.outcomes, 4 * size + 4096)
        kv_put_bytes(&session.outcomes, buf.p + buf.n - size, size)
        check_memory(session.outcomes.err)


cdef int sessions_flush(SessionTable *table, StoreTxn txn) except -1 nogil:
    """Writes the changed sessions to the store and deletes the removed ones."""
    cdef uint8_t space[8]
    cdef kv_buf *record = &table.record
    cdef uint64_t id
    cdef Session *session
    cdef size_t at
    check_memory(table.dirty.err)
    for at in range(0, table.dirty.n, 8):
        id = kv_load_u64(table.dirty.p + at)
        session = session_find(table, id)
        if session == NULL:
            exists(store_delete(txn, TREE_SESSIONS, id_key(space, id)))
        elif session.dirty:
            session.dirty = False
            encode(record, session)
            must(store_put(txn, TREE_SESSIONS, id_key(space, id), kv_slice(record.p, record.n)))
    kv_buf_clear(&table.dirty)
    kv_buf_trim(record, SCRATCH_KEEP)


cdef bint decode(Session *session, kv_slice record) except -1 nogil:
    """Fills an empty session from its record. Returns False if the record is malformed."""
    cdef kv_slice outcome
    cdef uint64_t sequence
    cdef kv_rd reader
    kv_rd_init(&reader, record.p, record.n)
    if kv_get_u8(&reader) != RECORD_VERSION:
        return False
    session.flags = kv_get_u8(&reader)
    kv_get_u16(&reader)
    session.user = kv_get_u32(&reader)
    session.lowest = kv_get_u64(&reader)
    cdef uint64_t highest = kv_get_u64(&reader)
    session.last_index = kv_get_u64(&reader)
    cdef uint32_t _i
    cdef uint32_t n = kv_get_u32(&reader)
    if reader.bad or n > SESSION_WINDOW or session.flags & ~SESSION_CLIENT:
        return False
    for _i in range(n):
        sequence = kv_get_u64(&reader)
        outcome.n = kv_get_u32(&reader)
        outcome.p = kv_get_bytes(&reader, outcome.n)
        # Each outcome must lie in the window (invariant 1), and be safe for put_results to read.
        if (
            reader.bad
            or session_admits(session, sequence, lowest=0) != CODE_OK
            or outcome_requests(outcome) < 0
        ):
            return False
        insert_item(session, sequence, outcome)
    session.highest = max(session.highest, highest)  # set last, so that insert_item need not search
    # The count is lower if a sequence appears twice.
    return kv_rd_left(&reader) == 0 and session.count == n


cdef int sessions_load(SessionTable *table, StoreTxn txn) except -1 nogil:
    cdef TreeScan scan = scan_open(txn, TREE_SESSIONS, kv_slice(NULL, 0))
    cdef Session *session
    while scan_next(&scan):
        if scan.key.n != 8:
            raise_for(STATUS_CORRUPT)
        session = <Session *>add_row(&table.rows, sizeof(Session), kv_load_be64(scan.key.p))
        if not decode(session, scan.value):
            raise_for(STATUS_CORRUPT)
        account(table, session, sessions=1, size=held_bytes(session))
    must(scan_close(&scan))


def session_key(uint64_t id):
    """Returns a session's key in TREE_SESSIONS."""
    cdef uint8_t space[8]
    return bytes_of(id_key(space, id))


def user_of_session(record):
    """Returns the user's number in a stored session."""
    return int.from_bytes(record[RECORD_USER_AT:RECORD_USER_AT + 4], "little")


# --- checking -------------------------------------------------------------------------------------

cdef int check_window(const Session *session) except -1:
    cdef size_t at = session.start
    cdef uint32_t count = 0
    while at < session.outcomes.n:
        assert session_admits(session, sequence_at(session, at), lowest=0) == CODE_OK
        at += item_size(session, at)
        count += 1
    assert at == session.outcomes.n and count == session.count


cdef int sessions_check(const SessionTable *table) except -1:
    """Asserts invariant 1, and that the counters agree with the sessions. For tests."""
    cdef const Session *session
    cdef size_t i
    sizes_by_owner = {}
    for i in range(sessions_count(table)):
        session = session_at(table, i)
        check_window(session)
        sizes_by_owner.setdefault(owner_of(session.user, session.flags), []).append(
            held_bytes(session)
        )
    assert <size_t>len(sizes_by_owner) == table.owners.n // sizeof(SessionUsage)
    client_sizes = []
    for owner, sizes in sizes_by_owner.items():
        assert usage_of(table, owner).sessions == len(sizes)
        assert usage_of(table, owner).size == sum(sizes)
        if owner != GATEWAYS:
            client_sizes += sizes
    assert table.clients.sessions == len(client_sizes)
    assert table.clients.size == sum(client_sizes)
