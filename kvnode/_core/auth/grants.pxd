"""Permission checks. See grants.pyx."""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_arena, kv_slice
from kvnode._core.codec.txn_check cimport KeySet
from kvnode._core.shared.codes cimport Code
from kvnode._core.storage.store cimport Status, StoreTxn

cdef inline uint32_t user_old() noexcept nogil:
    """USER_OLD of base/codes."""
    return 0x80000000u

# The keys in [begin, end). An empty end means all following keys.
cdef struct PermittedSpan:
    kv_slice begin
    kv_slice end

# A user's permissions, as sorted spans that neither overlap nor touch.
cdef struct Rights:
    bint exists  # a user has this number
    bint root
    PermittedSpan *spans  # those for reading, then those for writing
    size_t reads  # the number of spans for reading
    size_t writes

cdef struct Grants:
    uint64_t epoch  # auth revision << 1 | whether authentication is on
    Rights **users  # a cache, indexed by user number
    size_t users_n
    kv_arena arena  # holds a decoded transaction
    KeySet leases  # the ids that the current request is known to have access to
    kv_arena leases_arena
    void *known_leases  # a cache: how far the keys of large leases have been checked
    uint64_t work_max  # per call, for the keys of leases; 0: always decide

cdef void grants_init(Grants *grants) noexcept nogil
cdef void grants_free(Grants *grants) noexcept nogil
cdef void grants_set_epoch(Grants *grants, uint64_t epoch) noexcept nogil
cdef void grants_forget_leases(Grants *grants) noexcept nogil

cdef inline bint grants_on(const Grants *grants) noexcept nogil:
    return grants.epoch & 1

cdef Code grants_need(Grants *grants, StoreTxn txn, uint32_t user, int need) noexcept nogil
cdef Code grants_keys(
    Grants *grants, StoreTxn txn, uint32_t user, kv_slice key, kv_slice end, bint write
) noexcept nogil
cdef Status grants_lease(
    Grants *grants, StoreTxn txn, uint32_t user, int64_t lease, bint write, Code *code
) noexcept nogil
cdef Status grants_request(
    Grants *grants, StoreTxn txn, uint32_t user, int kind, kv_slice body, Code *code
) noexcept nogil
