"""Declarations of sessions.pyx. Failures raise (see records.pxd)."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode._core.storage.store cimport StoreTxn

cdef enum:
    SESSION_WINDOW = 4096  # as in limits.py
    SESSION_CLIENT = 1  # flag: the session belongs to a client, not to a gateway

ctypedef struct Session:
    uint64_t id
    uint32_t user
    uint8_t flags
    bint dirty  # it is listed in SessionTable.dirty
    uint64_t lowest  # sequences below this are refused, because their outcomes are dropped
    uint64_t highest  # the highest sequence that has been executed
    uint64_t last_index  # log index of the last use
    kv_buf outcomes  # encoded as in the stored record
    size_t start  # outcomes before this offset have been dropped
    size_t hint  # the offset at which the last search ended
    uint32_t count  # outcomes from `start` on

# What the sessions of one owner hold. An owner is a user, or all gateways together.
ctypedef struct SessionUsage:
    uint64_t owner
    int64_t sessions
    int64_t size  # bytes of outcomes

ctypedef struct SessionLimits:  # as in limits.py
    int64_t sessions_per_user
    int64_t sessions
    int64_t bytes_per_session
    int64_t bytes_per_user
    int64_t bytes

# All zeros except the limits is a valid empty table.
ctypedef struct SessionTable:
    kv_buf rows  # Sessions, sorted by id
    kv_buf owners  # a SessionUsage for each owner of a session, sorted by owner
    SessionUsage clients  # the sum over all users
    kv_buf dirty  # u64 ids of the sessions changed or removed since the last flush
    kv_buf record  # scratch space for sessions_flush
    SessionLimits limits

ctypedef bint (*UserFilter)(void *context, uint32_t user) except -1 nogil

cdef inline size_t sessions_count(const SessionTable *table) noexcept nogil:
    return table.rows.n // sizeof(Session)

cdef uint8_t *splice(kv_buf *buf, size_t at, size_t old, size_t new) except NULL nogil

cdef void sessions_free(SessionTable *table) noexcept nogil
cdef int sessions_check(const SessionTable *table) except -1
cdef int sessions_load(SessionTable *table, StoreTxn txn) except -1 nogil
cdef int sessions_flush(SessionTable *table, StoreTxn txn) except -1 nogil

cdef Session *session_find(const SessionTable *table, uint64_t id) noexcept nogil
cdef Code session_open(
    SessionTable *table,
    uint64_t id,
    uint32_t user,
    bint gateway,
    uint64_t index,
    uint64_t *state_hash,
) except CODE_RAISED nogil
cdef Code session_close(
    SessionTable *table, uint64_t id, uint32_t user, uint64_t *state_hash
) except CODE_RAISED nogil
cdef int64_t sessions_end(
    SessionTable *table, UserFilter selects, void *context, uint64_t *state_hash
) except -1 nogil

cdef Code session_admits(const Session *session, uint64_t sequence, uint64_t lowest) noexcept nogil
cdef bint session_outcome(Session *session, uint64_t sequence, kv_slice *outcome) noexcept nogil
cdef int session_touch(
    SessionTable *table, Session *session, uint64_t lowest, uint64_t index
) except -1 nogil
cdef int session_keep(
    SessionTable *table, Session *session, uint64_t sequence, kv_slice outcome, uint64_t *state_hash
) except -1 nogil
