"""Checks one branch of a transaction against etcd's rule on writing a key twice.

The caller must have refused empty keys already. All memory is allocated from the arena.

The rule (etcd's api/v3rpc/key.go) checks a list of operations in three steps:

1. The list's own deletes are collected. A range contains k if key <= k < range_end. As in etcd, a
   range_end of "\\0" (all following keys) therefore contains no key.
2. Nested transactions are checked in order, each branch separately by this same rule. A key that
   `success` puts must not be put by an earlier sibling, or deleted by the list or by an earlier
   sibling. The same applies to `failure`, which may repeat the keys of its own `success`. Then the
   deletes of both branches are added to the list's.
3. The list's own puts must be unique, and must not be put by a nested transaction or be deleted.

So a sibling may delete a key that an earlier sibling put, and deletes may overlap.

With raised limits a client can send 64 MiB of operations, so each level of nested transactions
costs O(n log n). Puts and single-key deletes are hash sets. Ranges are a treap ordered by their
first key, in which each node stores the largest end of its subtree. The hash is seeded by Python's
per-process secret, and the result does not depend on it.
"""

from libc.stdint cimport uint8_t
from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_arena_alloc, kv_slice_cmp
from kvnode._core.codec.kv_messages cimport OP_DELETE_RANGE, OP_PUT, OP_TXN, TxnReq
from kvnode._core.shared.codes cimport CODE_DUPLICATE_KEY, CODE_OK, CODE_UNAVAILABLE

cdef extern from *:
    """
    static inline uint64_t kv_mix(uint64_t a, uint64_t b) {
      __uint128_t m = (__uint128_t)a * b;
      return (uint64_t)m ^ (uint64_t)(m >> 64);
    }
    /* One multiplication per 16 bytes. A shorter rest is padded with zeros, and the length is
     * mixed into the seed so that padded keys differ. */
    static inline uint64_t kv_key_hash(const uint8_t *p, size_t n, uint64_t seed) {
      uint64_t h = seed ^ (n * 0x9E3779B97F4A7C15ull), a, b;
      while (n >= 16) {
        memcpy(&a, p, 8); memcpy(&b, p + 8, 8);
        h = kv_mix(a ^ 0xA0761D6478BD642Full ^ h, b ^ seed ^ 0xE7037ED1A0B428DBull);
        p += 16; n -= 16;
      }
      a = 0; b = 0;
      if (n > 8) { memcpy(&a, p, 8); memcpy(&b, p + 8, n - 8); }
      else if (n) memcpy(&a, p, n);
      return kv_mix(a ^ 0x8EBC6AF09C88C6E3ull ^ h, b ^ seed ^ 0x589965CC75374CC3ull);
    }
    """
    uint64_t kv_key_hash(const uint8_t *p, size_t n, uint64_t seed) noexcept nogil
    uint64_t kv_mix(uint64_t a, uint64_t b) noexcept nogil

cdef uint64_t hash_seed = <uint64_t>(hash(b"kvnode.txn_check") & 0xFFFFFFFFFFFFFFFF) | 1
cdef uint64_t priority_mix = <uint64_t>0xA0761D6478BD642F


# --- a set of keys ------------------------------------------------------------------------------

cdef KeySet new_keyset(kv_arena *arena, size_t expected) noexcept nogil:
    """Returns an empty set. Its table is allocated when the first key is added."""
    cdef size_t slots = 16
    while slots < 2 * expected:
        slots *= 2
    return KeySet(keys=NULL, count=0, table=NULL, slots=slots, arena=arena)


cdef bint keyset_grow(KeySet *keys) noexcept nogil:
    """Allocates the first table, or doubles a full one. Returns False if out of memory."""
    # new_keyset makes two slots for each expected key.
    cdef KeySet grown = new_keyset(keys.arena, keys.slots if keys.count else keys.slots // 2)
    cdef size_t i
    grown.table = <uint64_t *>kv_arena_alloc(keys.arena, grown.slots * sizeof(uint64_t))
    grown.keys = <kv_slice *>kv_arena_alloc(keys.arena, grown.slots // 2 * sizeof(kv_slice))
    if grown.table == NULL or grown.keys == NULL:
        return False
    memset(grown.table, 0, grown.slots * sizeof(uint64_t))
    for i in range(keys.count):
        keyset_add(&grown, keys.keys[i])
    keys[0] = grown
    return True


cdef inline uint64_t *keyset_slot(const KeySet *keys, kv_slice key, uint64_t h) noexcept nogil:
    """Returns the key's slot, or the empty slot where it belongs."""
    cdef size_t i = h & (keys.slots - 1)
    # A slot holds the high half of the hash, and below it the key's index plus 1. Comparing the
    # hashes first avoids most comparisons of keys.
    while keys.table[i]:
        if (
            keys.table[i] >> 32 == h >> 32
            and kv_slice_cmp(keys.keys[<uint32_t>keys.table[i] - 1], key) == 0
        ):
            break
        i = (i + 1) & (keys.slots - 1)
    return keys.table + i


cdef Code keyset_add(KeySet *keys, kv_slice key) noexcept nogil:
    """Returns CODE_OK, CODE_DUPLICATE_KEY, or CODE_UNAVAILABLE if the arena runs out of memory."""
    if (keys.table == NULL or 2 * keys.count == keys.slots) and not keyset_grow(keys):
        return CODE_UNAVAILABLE
    cdef uint64_t h = kv_key_hash(key.p, key.n, hash_seed)
    cdef uint64_t *slot = keyset_slot(keys, key, h)
    if slot[0]:
        return CODE_DUPLICATE_KEY
    keys.keys[keys.count] = key
    keys.count += 1
    slot[0] = (h >> 32) << 32 | <uint32_t>keys.count
    return CODE_OK


cdef bint keyset_has(const KeySet *keys, kv_slice key) noexcept nogil:
    return keys.count != 0 and keyset_slot(keys, key, kv_key_hash(key.p, key.n, hash_seed))[0] != 0


# --- the keys that a branch writes --------------------------------------------------------------
# A failed allocation drops the item and sets arena.err, which check_intervals checks at the end.

cdef enum:
    LEFT = 0
    RIGHT = 1

cdef struct DeletedRange:
    kv_slice begin
    kv_slice end
    kv_slice max_end  # largest end in the subtree
    DeletedRange *child[2]
    uint64_t priority

cdef struct BranchWrites:
    KeySet puts
    KeySet deletes  # single keys
    DeletedRange *ranges  # root of the deleted ranges
    uint64_t range_count


cdef inline void span_update(DeletedRange *span) noexcept nogil:
    cdef DeletedRange *child
    span.max_end = span.end
    for child in span.child:
        if child != NULL and kv_slice_cmp(child.max_end, span.max_end) > 0:
            span.max_end = child.max_end


cdef DeletedRange *span_insert(DeletedRange *root, DeletedRange *span) noexcept nogil:
    """Returns the treap's new root. Random priorities keep the recursion depth logarithmic."""
    if root == NULL:
        return span
    cdef int side = RIGHT if kv_slice_cmp(span.begin, root.begin) >= 0 else LEFT
    cdef DeletedRange *child = span_insert(root.child[side], span)
    root.child[side] = child
    # A treap keeps the higher priority above, so rotate the child into the root's place.
    if child.priority > root.priority:
        root.child[side] = child.child[1 - side]
        child.child[1 - side] = root
        span_update(root)
        root = child
    span_update(root)
    return root


cdef void add_delete(BranchWrites *writes, kv_slice key, kv_slice end) noexcept nogil:
    if end.n == 0:
        keyset_add(&writes.deletes, key)
    if kv_slice_cmp(key, end) >= 0:
        return  # a single key, or an empty range
    cdef DeletedRange *span = <DeletedRange *>kv_arena_alloc(
        writes.deletes.arena, sizeof(DeletedRange)
    )
    if span != NULL:
        writes.range_count += 1
        span.begin = key
        span.end = span.max_end = end
        span.child[LEFT] = span.child[RIGHT] = NULL
        span.priority = kv_mix(writes.range_count ^ priority_mix, hash_seed)
        writes.ranges = span_insert(writes.ranges, span)


cdef void copy_ranges(BranchWrites *writes, const DeletedRange *span) noexcept nogil:
    if span != NULL:
        copy_ranges(writes, span.child[LEFT])
        add_delete(writes, span.begin, span.end)
        copy_ranges(writes, span.child[RIGHT])


cdef void copy_deletes(BranchWrites *writes, const BranchWrites *source) noexcept nogil:
    cdef size_t i
    for i in range(source.deletes.count):
        keyset_add(&writes.deletes, source.deletes.keys[i])
    copy_ranges(writes, source.ranges)


cdef bint is_deleted(const BranchWrites *writes, kv_slice key) noexcept nogil:
    """The ranges that start at or before `key` lie on or left of its search path. One of them
    contains the key if the largest of their ends is greater than it."""
    cdef const DeletedRange *span = writes.ranges
    while span != NULL:
        if kv_slice_cmp(span.begin, key) > 0:
            span = span.child[LEFT]
            continue
        if kv_slice_cmp(span.end, key) > 0:
            return True
        if span.child[LEFT] != NULL and kv_slice_cmp(span.child[LEFT].max_end, key) > 0:
            return True
        span = span.child[RIGHT]
    return keyset_has(&writes.deletes, key)


# --- the rule: each function returns False if it finds a conflict --------------------------------

cdef bint add_put(BranchWrites *writes, kv_slice key) noexcept nogil:
    return not is_deleted(writes, key) and keyset_add(&writes.puts, key) == CODE_OK


cdef bint add_nested(BranchWrites *writes, const TxnReq *txn, kv_arena *arena) noexcept nogil:
    cdef BranchWrites success, failure
    cdef kv_slice key
    if not (
        collect_writes(&success, txn.success, txn.success_n, arena)
        and collect_writes(&failure, txn.failure, txn.failure_n, arena)
    ):
        return False
    for key in success.puts.keys[:success.puts.count]:
        if not add_put(writes, key):
            return False
    for key in failure.puts.keys[:failure.puts.count]:
        # Only one of the branches runs, so both may put the same key.
        if not add_put(writes, key) and not keyset_has(&success.puts, key):
            return False
    copy_deletes(writes, &success)
    copy_deletes(writes, &failure)
    return True


cdef bint collect_writes(
    BranchWrites *writes, const Op *ops, size_t n, kv_arena *arena
) noexcept nogil:
    cdef size_t i, put_count = 0
    memset(writes, 0, sizeof(BranchWrites))
    writes.deletes = new_keyset(arena, 0)
    # The three loops are the three steps of the rule: deletes, nested transactions, and puts.
    for i in range(n):
        if ops[i].kind == OP_PUT:
            put_count += 1
        elif ops[i].kind == OP_DELETE_RANGE:
            add_delete(writes, ops[i].body.delete_req.key, ops[i].body.delete_req.range_end)
    writes.puts = new_keyset(arena, put_count)
    for i in range(n):
        if ops[i].kind == OP_TXN and not add_nested(writes, ops[i].body.txn_req, arena):
            return False
    for i in range(n):
        if ops[i].kind == OP_PUT and not add_put(writes, ops[i].body.put_req.key):
            return False
    return True


cdef Code check_intervals(const Op *ops, size_t n, kv_arena *arena) noexcept nogil:
    """Checks one branch of a transaction.

    Returns CODE_OK, CODE_DUPLICATE_KEY, or CODE_UNAVAILABLE if the arena runs out of memory.
    """
    cdef BranchWrites writes
    # A single put or delete cannot conflict, so the most common transaction needs no sets.
    if n == 0 or (n == 1 and ops[0].kind != OP_TXN):
        return CODE_OK
    cdef Code code = CODE_OK if collect_writes(&writes, ops, n, arena) else CODE_DUPLICATE_KEY
    return CODE_UNAVAILABLE if arena.err else code
