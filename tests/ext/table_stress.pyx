"""A writer and a reader for one Memtable. Both run without the GIL, which would order them.

Each value repeats one number. Each Commit holds the sum of all values in `used_bytes`, so a reader
notices a torn, missing or uncommitted version.
"""

from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_slice, kv_slice_cmp, kv_store_be64
from kvnode._core.storage.memtable cimport (
    Commit,
    Memtable,
    SkipListNode,
    Ref,
    MappedTable,
    ValueVersion,
    commit_at,
    key_of,
    kv_acquire,
    table_abort,
    table_commit,
    table_find,
    table_next,
    table_seek,
    table_write,
    value_of,
    visible,
)
from kvnode._core.storage.store cimport TREE_KEYS

cdef Ref UNCOMMITTED = <Ref>-1


cdef inline uint64_t draw(uint64_t *state, uint64_t below) noexcept nogil:
    state[0] = state[0] * 6364136223846793005u + 1442695040888963407u
    return (state[0] >> 33) % below


cdef bint change(MappedTable *t, uint64_t *random, uint64_t keys, uint64_t *total) noexcept nogil:
    cdef uint8_t space[8]
    cdef kv_slice key = kv_slice(&space[0], 8)
    kv_store_be64(space, draw(random, 4 if draw(random, 2) else keys))
    cdef const ValueVersion *old = visible(t, table_find(t, TREE_KEYS, key), UNCOMMITTED)
    if old != NULL and old.size > 0:
        total[0] -= value_of(old).p[0]
    cdef int size = <int>draw(random, 4) * 20 - 1
    cdef uint8_t number = draw(random, 256)
    cdef ValueVersion *version = table_write(t, TREE_KEYS, key, size)
    if version != NULL and size > 0:
        memset(<void *>value_of(version).p, number, size)
        total[0] += number
    return version != NULL


def write(Memtable table not None, uint64_t keys):
    """Commits and aborts random transactions until the table is full. Returns the commits."""
    cdef MappedTable *t = &table.table
    cdef uint64_t random = keys, total, commits = 0
    cdef Commit commit
    cdef bint fits = True
    memset(&commit, 0, sizeof(commit))
    with nogil:
        while fits:
            total = commit.used_bytes
            while fits and draw(&random, 8):
                fits = change(t, &random, keys, &total)
            if not fits or draw(&random, 100) == 0:
                table_abort(t)
            else:
                commit.used_bytes = total
                fits = table_commit(t, &commit)
                commits += fits
    return commits


cdef bint is_consistent(const MappedTable *t) noexcept nogil:
    cdef Ref snapshot = kv_acquire(&t.header.committed)
    cdef kv_slice last = kv_slice(<const uint8_t *>b"", 0)
    cdef const SkipListNode *node = table_seek(t, TREE_KEYS, last)
    cdef const ValueVersion *version
    cdef uint64_t total = 0
    while node != NULL:
        if kv_slice_cmp(last, key_of(node)) >= 0:
            return False
        last = key_of(node)
        version = visible(t, node, snapshot)
        if version != NULL and table_find(t, TREE_KEYS, last) != node:
            return False
        if version != NULL and version.size > 0:
            if value_of(version).p[0] != value_of(version).p[version.size - 1]:
                return False
            total += value_of(version).p[0]
        node = table_next(t, node)
    return total == (commit_at(t, snapshot).used_bytes if snapshot else 0)


def check(Memtable table not None, int scans=1):
    """Returns whether each of `scans` snapshots is the state after some commit."""
    cdef bint consistent = True
    with nogil:
        while scans and consistent:
            consistent = is_consistent(&table.table)
            scans -= 1
    return consistent
