"""The properties of request kinds, for Cython. `KindInfo` in base/codes.py explains them.

`make data-rewrite` generates the marked section. Each function is false for an unknown kind.
"""

from libc.stdint cimport uint64_t

from kvnode._core.shared.codes cimport *

# properties: begin

cdef inline bint is_known_kind(uint64_t kind) noexcept nogil:
    return kind in (
        KIND_PUT, KIND_RANGE, KIND_DELETE_RANGE, KIND_TXN, KIND_COMPACT, KIND_PUT_BATCH,
        KIND_PUBLISH, KIND_TXN_BATCH, KIND_SESSION_OPEN, KIND_SESSION_CLOSE, KIND_ALARM,
        KIND_LEASE_GRANT, KIND_LEASE_REVOKE, KIND_LEASE_CHECKPOINT, KIND_AUTOMATIC_ALARM,
        KIND_TOKENS, KIND_END_SESSIONS, KIND_LEASE_PURGE, KIND_STATUS, KIND_DEFRAG,
        KIND_LEASE_KEEP_ALIVE, KIND_LEASE_TIME_TO_LIVE, KIND_LEASE_LEASES, KIND_MEMBER_ADD,
        KIND_MEMBER_REMOVE, KIND_MEMBER_UPDATE, KIND_MEMBER_LIST, KIND_MEMBER_PROMOTE,
        KIND_MOVE_LEADER, KIND_HASH_KV, KIND_AUTH_STATUS, KIND_AUTHENTICATE, KIND_USER_GET,
        KIND_USER_LIST, KIND_ROLE_GET, KIND_ROLE_LIST, KIND_AUTH_ENABLE, KIND_AUTH_DISABLE,
        KIND_USER_ADD, KIND_USER_DELETE, KIND_USER_CHANGE_PASSWORD, KIND_USER_GRANT_ROLE,
        KIND_USER_REVOKE_ROLE, KIND_ROLE_ADD, KIND_ROLE_DELETE, KIND_ROLE_GRANT_PERMISSION,
        KIND_ROLE_REVOKE_PERMISSION, KIND_WATCH, KIND_RANGE_STREAM, KIND_SNAPSHOT, KIND_DOWNGRADE,
        KIND_RECORD_BACKUP, KIND_HASH, KIND_REVISION_AT, KIND_UPGRADE_STATUS, KIND_UPGRADE_FINISH,
        KIND_LOAD_REPORT, KIND_LOAD_LIMIT, KIND_OWNED_LEASES,
    )


cdef inline bint is_write(uint64_t kind) noexcept nogil:
    return kind in (
        KIND_PUT, KIND_DELETE_RANGE, KIND_TXN, KIND_COMPACT, KIND_PUT_BATCH, KIND_PUBLISH,
        KIND_TXN_BATCH, KIND_LEASE_GRANT, KIND_LEASE_REVOKE, KIND_LEASE_PURGE,
    )


cdef inline bint frees_space(uint64_t kind) noexcept nogil:
    return kind in (
        KIND_DELETE_RANGE, KIND_COMPACT, KIND_LEASE_REVOKE, KIND_LEASE_PURGE,
    )


cdef inline bint needs_login(uint64_t kind) noexcept nogil:
    return kind in (
        KIND_PUT, KIND_RANGE, KIND_DELETE_RANGE, KIND_TXN, KIND_COMPACT, KIND_PUT_BATCH,
        KIND_PUBLISH, KIND_TXN_BATCH, KIND_SESSION_OPEN, KIND_SESSION_CLOSE, KIND_ALARM,
        KIND_LEASE_GRANT, KIND_LEASE_REVOKE, KIND_LEASE_CHECKPOINT, KIND_AUTOMATIC_ALARM,
        KIND_TOKENS, KIND_END_SESSIONS, KIND_LEASE_PURGE,
    )


cdef inline bint is_batch(uint64_t kind) noexcept nogil:
    return kind in (
        KIND_PUT_BATCH, KIND_TXN_BATCH,
    )


cdef inline bint has_batch_response(uint64_t kind) noexcept nogil:
    return kind in (
        KIND_PUT_BATCH, KIND_PUBLISH, KIND_TXN_BATCH,
    )


cdef inline bint may_only_read(uint64_t kind) noexcept nogil:
    return kind in (
        KIND_PUBLISH, KIND_TXN_BATCH,
    )


cdef inline bint is_audited(uint64_t kind) noexcept nogil:
    return kind in (
        KIND_COMPACT, KIND_AUTH_ENABLE, KIND_AUTH_DISABLE, KIND_USER_ADD, KIND_USER_DELETE,
        KIND_USER_CHANGE_PASSWORD, KIND_USER_GRANT_ROLE, KIND_USER_REVOKE_ROLE, KIND_ROLE_ADD,
        KIND_ROLE_DELETE, KIND_ROLE_GRANT_PERMISSION, KIND_ROLE_REVOKE_PERMISSION,
    )


cdef inline bint changes_auth(uint64_t kind) noexcept nogil:
    return kind in (
        KIND_AUTH_ENABLE, KIND_AUTH_DISABLE, KIND_USER_ADD, KIND_USER_DELETE,
        KIND_USER_CHANGE_PASSWORD, KIND_USER_GRANT_ROLE, KIND_USER_REVOKE_ROLE, KIND_ROLE_ADD,
        KIND_ROLE_DELETE, KIND_ROLE_GRANT_PERMISSION, KIND_ROLE_REVOKE_PERMISSION,
    )


cdef inline bint retires_users(uint64_t kind) noexcept nogil:
    return kind in (
        KIND_AUTH_DISABLE, KIND_USER_DELETE, KIND_USER_CHANGE_PASSWORD,
    )

# properties: end
