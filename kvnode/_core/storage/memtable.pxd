"""Declarations of memtable.pyx, which describes the layout and the rules."""

from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.storage.store cimport TREE_COUNT

cdef extern from * nogil:
    """
    #define kv_acquire(p) __atomic_load_n(p, __ATOMIC_ACQUIRE)
    #define kv_release(p, v) __atomic_store_n(p, v, __ATOMIC_RELEASE)
    """
    uint32_t kv_acquire(const uint32_t *p) noexcept
    void kv_release(uint32_t *p, uint32_t value) noexcept
    void prefetch "__builtin_prefetch"(const void *address) noexcept

cdef enum:
    HEIGHT_MAX = 12  # with one node in four on the next level, enough for 16 M keys
    UNIT_BYTES = 8
    CACHE_LINE_BYTES = 64
    UNSORTED_MAX = 16

# An offset into the nodes or the versions, in units of UNIT_BYTES. 0 means none.
ctypedef uint32_t Ref

# One key. `height` links and then the key's bytes follow it.
ctypedef struct SkipListNode:
    uint32_t hash
    Ref next_in_bucket
    Ref newest  # a version
    uint16_t key_bytes
    uint8_t tree
    uint8_t height

# One value of a key, or its deletion. The value's bytes follow it.
ctypedef struct ValueVersion:
    Ref older
    int size  # negative for a deletion

# The state of the whole store after a transaction.
ctypedef struct Commit:
    uint64_t entries[TREE_COUNT]
    uint64_t used_bytes
    int64_t growth_bytes  # the part of used_bytes that this table has added

ctypedef struct MemtableHeader:
    uint64_t capacity_bytes
    uint64_t seed
    Ref committed  # the latest Commit
    Ref heads[TREE_COUNT]  # the node with an empty key that starts each tree's skip list
    uint64_t node_bytes  # in use; only writers look at these two
    uint64_t version_bytes

# One process's view of a table.
ctypedef struct MappedTable:
    MemtableHeader *header
    Ref *buckets
    uint32_t bucket_mask
    uint64_t seed
    uint8_t *nodes
    uint8_t *versions
    # only in the writer
    uint64_t limit_bytes
    uint64_t random  # a counter, whose hash gives a new node its height
    SkipListNode *tails[TREE_COUNT][HEIGHT_MAX]  # the last node on each level of each skip list
    SkipListNode *unsorted[UNSORTED_MAX]  # new nodes that are not in their skip lists yet
    int unsorted_count
    SkipListNode *finger[HEIGHT_MAX]  # the position after the last node inserted, not appended

cdef inline SkipListNode *node_at(const MappedTable *table, Ref ref) noexcept nogil:
    return <SkipListNode *>(table.nodes + <size_t>ref * UNIT_BYTES) if ref else NULL

cdef inline Ref *links_of(const SkipListNode *node) noexcept nogil:
    return <Ref *>(node + 1)

cdef inline kv_slice key_of(const SkipListNode *node) noexcept nogil:
    return kv_slice(<const uint8_t *>(links_of(node) + node.height), node.key_bytes)

cdef inline kv_slice value_of(const ValueVersion *version) noexcept nogil:
    return kv_slice(<const uint8_t *>(version + 1), version.size)

cdef inline ValueVersion *version_at(const MappedTable *table, Ref ref) noexcept nogil:
    return <ValueVersion *>(table.versions + <size_t>ref * UNIT_BYTES)

cdef inline void prefetch_node(const SkipListNode *node) noexcept nogil:
    prefetch(node)
    prefetch(<const void *>(<size_t>node + CACHE_LINE_BYTES))

cdef inline SkipListNode *table_next(
    const MappedTable *table, const SkipListNode *node
) noexcept nogil:
    """Returns the node with the next key of the tree, or NULL."""
    cdef SkipListNode *following = node_at(table, kv_acquire(links_of(node)))
    if following != NULL:  # neighbours in key order are far apart in memory
        prefetch_node(node_at(table, kv_acquire(links_of(following))))
        prefetch(version_at(table, kv_acquire(&following.newest)))
    return following

cdef inline SkipListNode *first_node(const MappedTable *table, int tree) noexcept nogil:
    """Returns the node with the lowest key of the tree's skip list, or NULL."""
    return node_at(table, kv_acquire(links_of(node_at(table, table.header.heads[tree]))))

cdef inline const Commit *commit_at(const MappedTable *table, Ref ref) noexcept nogil:
    return <const Commit *>version_at(table, ref)

cdef inline const ValueVersion *visible(
    const MappedTable *table, const SkipListNode *node, Ref commit
) noexcept nogil:
    """Returns the key's version as of `commit`, or NULL if it has none. `node` may be NULL."""
    cdef Ref ref = kv_acquire(&node.newest) if node != NULL else 0
    # A higher offset is a later write, so these versions are newer than the snapshot.
    while ref > commit:
        ref = version_at(table, ref).older
    return version_at(table, ref) if ref else NULL

cdef SkipListNode *table_find(const MappedTable *table, int tree, kv_slice key) noexcept nogil
cdef SkipListNode *table_seek(const MappedTable *table, int tree, kv_slice key) noexcept nogil

cdef ValueVersion *table_write(MappedTable *table, int tree, kv_slice key, int size) noexcept nogil
cdef void table_sort(MappedTable *table) noexcept nogil
cdef bint table_commit(MappedTable *table, const Commit *commit) noexcept nogil
cdef void table_abort(MappedTable *table) noexcept nogil


cdef class Memtable:
    cdef MappedTable table
    cdef size_t mapped_bytes
    cdef readonly object inode
    cdef void limit_to(self, uint64_t limit_bytes) noexcept
