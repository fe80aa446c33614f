"""The interface between the state machine and its store: a table of C functions.

lmdb_store.pyx implements it over LMDB, and tests/ext/memory_store.pyx in memory. layered_store.pyx
puts memtables in front of either. A store holds TREE_COUNT ordered trees. Keys are at most
ST_KEY_MAX bytes long.

Functions return ST_OK, ST_NOTFOUND (no such key, or a cursor's end) or ST_FAILED (no space
or an I/O error; last_error has the message). After ST_FAILED the transaction must be aborted.

Returned slices point into the store. They are valid until the transaction writes or ends. A cursor
remains usable after a write, but must seek again. Ending a transaction closes its open cursors.

A cursor must step over the deleted entries that a memtable remembers. So give it an end, rather
than stop at the first key that is too high. That key may follow a million deleted ones.
"""

from libc.stdint cimport uint8_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice, kv_slice_cmp

cdef enum:
    ST_OK = 0
    ST_NOTFOUND = 1
    ST_FAILED = -1

    ST_KEY_MAX = 511

# `make data-rewrite` generates this section from base/trees.py.
# trees: begin
cdef enum:
    TREE_META = 0
    TREE_REVS = 1
    TREE_KEYS = 2
    TREE_HIST = 3
    TREE_SESSIONS = 4
    TREE_LEASES = 5
    TREE_LEASE_KEYS = 6
    TREE_AUTH = 7
    TREE_BLOCKS = 8
    TREE_TAILS = 9
    TREE_STAMPS = 10
    TREE_LEASE_OWNERS = 11
    TREE_COUNT = 12
# trees: end

ctypedef struct kv_store:
    void *env
    # transactions; begin_* store a handle in *txn
    int (*begin_write)(void *env, void **txn) noexcept nogil
    int (*commit)(void *txn) noexcept nogil
    void (*abort)(void *txn) noexcept nogil
    int (*begin_read)(void *env, void **txn) noexcept nogil
    void (*end_read)(void *txn) noexcept nogil
    # single operations
    int (*get)(void *txn, int tree, kv_slice key, kv_slice *value) noexcept nogil
    int (*put)(void *txn, int tree, kv_slice key, kv_slice value) noexcept nogil
    # The key must sort last in the tree. The caller fills the n bytes at *dst immediately.
    int (*append)(void *txn, int tree, kv_slice key, size_t n, uint8_t **dst) noexcept nogil
    int (*delete)(void *txn, int tree, kv_slice key) noexcept nogil
    # cursors
    int (*cursor_open)(void *txn, int tree, void **cursor) noexcept nogil
    void (*cursor_close)(void *cursor) noexcept nogil
    # Moves to the first key >= `start`. Until the next seek, the cursor stops before `end`, unless
    # that is empty. `end` is not copied. Both may be longer than ST_KEY_MAX.
    int (*cursor_seek)(
        void *cursor, kv_slice start, kv_slice end, kv_slice *key, kv_slice *value
    ) noexcept nogil
    int (*cursor_next)(void *cursor, kv_slice *key, kv_slice *value) noexcept nogil
    # bytes of live pages (all trees), and the number of entries of a tree
    uint64_t (*used_bytes)(void *txn) noexcept nogil
    uint64_t (*entries)(void *txn, int tree) noexcept nogil
    const char *(*last_error)(void *env) noexcept nogil

# The base class of Python objects that own a kv_store.
cdef class Store:
    cdef kv_store ops

cdef inline bint is_below(kv_slice key, kv_slice end) noexcept nogil:
    """An empty `end` is above all keys."""
    return end.n == 0 or kv_slice_cmp(key, end) < 0

# A pass over one tree in key order:
#
#     scan = scan_open(ops, txn, tree, start)
#     while scan_next(&scan):
#         use scan.key and scan.value
#     status = scan_close(&scan)
ctypedef struct TreeScan:
    const kv_store *ops
    void *cursor
    kv_slice key
    kv_slice value
    int status
    bint started

cdef inline TreeScan scan_range(
    const kv_store *ops, void *txn, int tree, kv_slice start, kv_slice end
) noexcept nogil:
    """Yields the keys of [start, end). `end` must outlive the scan. scan_close reports failures."""
    cdef TreeScan scan = TreeScan(
        ops=ops, cursor=NULL, key=start, value=start, status=ST_FAILED, started=False
    )
    if ops.cursor_open(txn, tree, &scan.cursor) == ST_OK:
        scan.status = ops.cursor_seek(scan.cursor, start, end, &scan.key, &scan.value)
    return scan

cdef inline TreeScan scan_open(
    const kv_store *ops, void *txn, int tree, kv_slice start
) noexcept nogil:
    """Yields all keys from `start` on."""
    return scan_range(ops, txn, tree, start, kv_slice(NULL, 0))

cdef inline bint scan_next(TreeScan *scan) noexcept nogil:
    if scan.started and scan.status == ST_OK:
        scan.status = scan.ops.cursor_next(scan.cursor, &scan.key, &scan.value)
    scan.started = True
    return scan.status == ST_OK

cdef inline int scan_close(TreeScan *scan) noexcept nogil:
    """Returns ST_FAILED if any step failed, otherwise ST_OK."""
    if scan.cursor != NULL:
        scan.ops.cursor_close(scan.cursor)
    return ST_FAILED if scan.status == ST_FAILED else ST_OK
