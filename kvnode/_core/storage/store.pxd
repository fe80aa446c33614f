"""The interface between the state machine and its store: a table of C functions.

lmdb_store.pyx implements it over LMDB, and tests/ext/memory_store.pyx in memory. layered_store.pyx
puts memtables in front of either. A store holds TREE_COUNT ordered trees. Keys are at most
ST_KEY_MAX bytes long.

A store returns STATUS_OK, STATUS_NOT_FOUND (no such key, or a cursor's end) or STATUS_FAILED (no
space or an I/O error). After STATUS_FAILED the transaction must be aborted.

Returned slices point into the store. They are valid until the transaction writes or ends. A cursor
remains usable after a write, but must seek again. Ending a transaction closes its open cursors.

A cursor must step over the deleted entries that a memtable remembers. So give it an end, rather
than stop at the first key that is too high. That key may follow a million deleted ones.
"""

from libc.stdint cimport uint8_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice, kv_slice_cmp

# The result of a store's function, and of all code that reads or writes its trees. STATUS_OK is 0,
# so `first() or second()` stops at the first other result.
cdef enum Status:
    STATUS_OK = 0  # the operation is complete
    STATUS_NOT_FOUND = 1  # there is no such item, or no further one
    STATUS_PAUSED = 2  # the result is incomplete: call again. No other value means that.
    STATUS_TOO_LARGE = 3  # the result is incomplete, and would exceed the caller's bound: drop it
    STATUS_CORRUPT = 4  # stored bytes are wrong: stop or raise an alarm, and never use them
    STATUS_NO_MEMORY = 5
    STATUS_FAILED = 6  # the store has failed, and its last_error has the message
    STATUS_RAISED = -1  # only for `except` clauses, so no caller sees it

cdef enum:
    ST_KEY_MAX = 511
    # A store on disk protects a value of TREE_KEYS or TREE_TAILS with a CRC if it starts with this
    # byte. Once the value "unchecked" in TREE_META is empty, it takes any other for corrupt.
    CHECKED_TAG = 0xFF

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
    TREE_METADATA = 12
    TREE_COUNT = 13
# trees: end

ctypedef struct kv_store:
    void *env
    # transactions; begin_* store a handle in *txn
    Status (*begin_write)(void *env, void **txn) noexcept nogil
    Status (*commit)(void *txn) noexcept nogil
    void (*abort)(void *txn) noexcept nogil
    Status (*begin_read)(void *env, void **txn) noexcept nogil
    void (*end_read)(void *txn) noexcept nogil
    # single operations
    Status (*get)(void *txn, int tree, kv_slice key, kv_slice *value) noexcept nogil
    # Returns what `get` returns for `key` in TREE_REVS, where that chunk of a record follows the
    # chunk `previous`. A store that has just looked up `previous` may save the search.
    Status (*get_next_chunk)(
        void *txn, kv_slice previous, kv_slice key, kv_slice *value
    ) noexcept nogil
    Status (*put)(void *txn, int tree, kv_slice key, kv_slice value) noexcept nogil
    # The key must sort last in the tree. The caller fills the n bytes at *dst immediately.
    Status (*append)(void *txn, int tree, kv_slice key, size_t n, uint8_t **dst) noexcept nogil
    Status (*delete)(void *txn, int tree, kv_slice key) noexcept nogil
    # cursors
    Status (*cursor_open)(void *txn, int tree, void **cursor) noexcept nogil
    void (*cursor_close)(void *cursor) noexcept nogil
    # Moves to the first key >= `start`. Until the next seek, the cursor stops before `end`, unless
    # that is empty. `end` is not copied. Both may be longer than ST_KEY_MAX.
    Status (*cursor_seek)(
        void *cursor, kv_slice start, kv_slice end, kv_slice *key, kv_slice *value
    ) noexcept nogil
    Status (*cursor_next)(void *cursor, kv_slice *key, kv_slice *value) noexcept nogil
    # bytes of live pages (all trees), and the number of entries of a tree
    uint64_t (*used_bytes)(void *txn) noexcept nogil
    uint64_t (*entries)(void *txn, int tree) noexcept nogil
    const char *(*last_error)(void *env) noexcept nogil

# The base class of Python objects that own a kv_store.
cdef class Store:
    cdef kv_store ops

# A transaction and its store. It is passed by value. A copy is valid until the transaction ends.
ctypedef struct StoreTxn:
    const kv_store *ops
    void *handle  # NULL unless the transaction is open

cdef inline bint txn_is_open(StoreTxn txn) noexcept nogil:
    return txn.handle != NULL

cdef inline Status store_begin_read(StoreTxn *txn) noexcept nogil:
    return txn.ops.begin_read(txn.ops.env, &txn.handle)

cdef inline Status store_begin_write(StoreTxn *txn) noexcept nogil:
    return txn.ops.begin_write(txn.ops.env, &txn.handle)

cdef inline Status store_commit(StoreTxn *txn) noexcept nogil:
    """The transaction ends even if this fails."""
    cdef void *handle = txn.handle
    txn.handle = NULL
    return txn.ops.commit(handle)

# These two do nothing unless the transaction is open.
cdef inline void store_abort(StoreTxn *txn) noexcept nogil:
    if txn.handle != NULL:
        txn.ops.abort(txn.handle)
        txn.handle = NULL

cdef inline void store_end_read(StoreTxn *txn) noexcept nogil:
    if txn.handle != NULL:
        txn.ops.end_read(txn.handle)
        txn.handle = NULL

cdef inline Status store_get(StoreTxn txn, int tree, kv_slice key, kv_slice *value) noexcept nogil:
    return txn.ops.get(txn.handle, tree, key, value)

cdef inline Status store_get_next_chunk(
    StoreTxn txn, kv_slice previous, kv_slice key, kv_slice *value
) noexcept nogil:
    return txn.ops.get_next_chunk(txn.handle, previous, key, value)

cdef inline Status store_put(StoreTxn txn, int tree, kv_slice key, kv_slice value) noexcept nogil:
    return txn.ops.put(txn.handle, tree, key, value)

cdef inline Status store_append(
    StoreTxn txn, int tree, kv_slice key, size_t n, uint8_t **dst
) noexcept nogil:
    return txn.ops.append(txn.handle, tree, key, n, dst)

cdef inline Status store_delete(StoreTxn txn, int tree, kv_slice key) noexcept nogil:
    return txn.ops.delete(txn.handle, tree, key)

cdef inline Status store_cursor_open(StoreTxn txn, int tree, void **cursor) noexcept nogil:
    return txn.ops.cursor_open(txn.handle, tree, cursor)

cdef inline uint64_t store_entries(StoreTxn txn, int tree) noexcept nogil:
    return txn.ops.entries(txn.handle, tree)

cdef inline uint64_t store_used_bytes(StoreTxn txn) noexcept nogil:
    return txn.ops.used_bytes(txn.handle)

cdef inline bint is_below(kv_slice key, kv_slice end) noexcept nogil:
    """An empty `end` is above all keys."""
    return end.n == 0 or kv_slice_cmp(key, end) < 0

# A pass over one tree in key order:
#
#     scan = scan_open(txn, tree, start)
#     while scan_next(&scan):
#         use scan.key and scan.value
#     status = scan_close(&scan)
ctypedef struct TreeScan:
    const kv_store *ops
    void *cursor
    kv_slice key
    kv_slice value
    Status status
    bint started  # scan_next has yielded the result of the first seek

cdef inline TreeScan scan_range(
    StoreTxn txn, int tree, kv_slice start, kv_slice end
) noexcept nogil:
    """Yields the keys of [start, end). `end` must outlive the scan. scan_close reports failures."""
    cdef TreeScan scan = TreeScan(
        ops=txn.ops, cursor=NULL, key=start, value=start, status=STATUS_FAILED, started=False
    )
    if store_cursor_open(txn, tree, &scan.cursor) == STATUS_OK:
        scan.status = txn.ops.cursor_seek(scan.cursor, start, end, &scan.key, &scan.value)
    return scan

cdef inline TreeScan scan_open(StoreTxn txn, int tree, kv_slice start) noexcept nogil:
    """Yields all keys from `start` on."""
    return scan_range(txn, tree, start, kv_slice(NULL, 0))

cdef inline bint scan_next(TreeScan *scan) noexcept nogil:
    if scan.started and scan.status == STATUS_OK:
        scan.status = scan.ops.cursor_next(scan.cursor, &scan.key, &scan.value)
    scan.started = True
    return scan.status == STATUS_OK

cdef inline Status scan_close(TreeScan *scan) noexcept nogil:
    """Returns STATUS_FAILED if any step failed, otherwise STATUS_OK."""
    if scan.cursor != NULL:
        scan.ops.cursor_close(scan.cursor)
    return STATUS_FAILED if scan.status == STATUS_FAILED else STATUS_OK
