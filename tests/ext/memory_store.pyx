"""MemStore: the store's function table over ordered trees in memory.

Callers: the cluster simulator and unit tests. Production uses lmdb_store.

Each tree is a treap whose nodes are shared between versions: a transaction holds its own roots,
and a write copies the nodes on its path only where another version still refers to them. So
commit is one swap of roots, abort drops them, and any number of read transactions keep their
snapshot while a writer continues, as in LMDB. A node's priority is a hash of its key, so a tree's
shape depends only on its content and runs are reproducible.

Invariants
 1. refs of a node or item = number of roots, parent nodes and cursors that point at it.
 2. A node with refs > 1 is never changed; an item is never changed after its append was filled.
 3. left < node < right in key order; priority of a node >= those of its children.
 4. One write transaction at a time; a second begin_write fails instead of blocking.

The store is not thread-safe, is not durable and has no size limit. The process aborts if it runs
out of memory. A cursor that reaches the end stays there until it is repositioned. On
a new cursor, cursor_next returns the first entry.
"""

from libc.stdint cimport uint8_t, uint64_t
from libc.stdio cimport FILE, fputs, stderr
from libc.stdlib cimport abort as die, calloc, free, malloc
from libc.string cimport memcpy, memset
from posix.unistd cimport usleep

from kvnode._core.bytes.buf cimport kv_slice, kv_slice_cmp
from kvnode._core.shared.work cimport BYTES_PER_WORK, WORK_LOOKUP, WORK_STEP, count_work
from kvnode._core.storage.store cimport (
    STATUS_FAILED,
    STATUS_NOT_FOUND,
    STATUS_OK,
    ST_KEY_MAX,
    TREE_COUNT,
    TREE_REVS,
    Status,
    Store,
    is_below,
)

from kvnode._core.storage.store_txn import ReadTxn, WriteTxn

cdef enum:
    ENTRY_OVERHEAD = 16  # approximate size of LMDB's node header and page slot

ctypedef struct item:
    size_t refs
    size_t klen
    size_t vlen

ctypedef struct node:
    size_t refs
    uint64_t prio
    item *it
    node *left
    node *right

ctypedef struct mem_env:
    node *roots[TREE_COUNT]
    uint64_t entries[TREE_COUNT]
    uint64_t bytes
    bint writing
    size_t readers
    uint64_t cursor_steps
    uint64_t lookups[TREE_COUNT]
    uint64_t faults
    unsigned int fault_us
    const char *error

ctypedef struct mem_txn:
    mem_env *env
    bint writes
    node *roots[TREE_COUNT]
    uint64_t entries[TREE_COUNT]
    uint64_t bytes
    mem_cur *cursors

ctypedef struct mem_cur:
    mem_txn *txn
    mem_cur *next
    mem_cur *prev
    item *at
    kv_slice end
    int tree


# ---- items and nodes ---------------------------------------------------------------------------

cdef void *need(void *p) noexcept nogil:
    if p == NULL:
        fputs(b"kvnode: memory_store: out of memory\n", <FILE *>stderr)
        die()
    return p


cdef inline uint8_t *item_key(item *it) noexcept nogil:
    return <uint8_t *>(it + 1)


cdef inline kv_slice key_of(item *it) noexcept nogil:
    cdef kv_slice s
    s.p = item_key(it)
    s.n = it.klen
    return s


cdef inline kv_slice val_of(item *it) noexcept nogil:
    cdef kv_slice s
    s.p = item_key(it) + it.klen
    s.n = it.vlen
    return s


cdef item *item_new(kv_slice key, const uint8_t *val, size_t n) noexcept nogil:
    cdef item *it = <item *>need(malloc(sizeof(item) + key.n + n + 1))
    it.refs = 1
    it.klen = key.n
    it.vlen = n
    memcpy(item_key(it), key.p, key.n)
    if val != NULL:
        memcpy(item_key(it) + key.n, val, n)
    return it


cdef void item_drop(item *it) noexcept nogil:
    it.refs -= 1
    if it.refs == 0:
        free(it)


cdef uint64_t priority(kv_slice key) noexcept nogil:
    cdef uint64_t h = <uint64_t>0xcbf29ce484222325
    cdef size_t i
    for i in range(key.n):
        h = (h ^ key.p[i]) * <uint64_t>0x100000001b3
    h ^= h >> 32
    h *= <uint64_t>0x9E3779B97F4A7C15
    return h ^ (h >> 29)


cdef void node_drop(node *t) noexcept nogil:
    cdef node *right
    while t != NULL:
        t.refs -= 1
        if t.refs:
            return
        item_drop(t.it)
        node_drop(t.left)
        right = t.right
        free(t)
        t = right


cdef node *node_own(node *t) noexcept nogil:
    """Consumes a reference and returns a node that is safe to modify."""
    cdef node *c
    if t.refs == 1:
        return t
    c = <node *>need(malloc(sizeof(node)))
    c[0] = t[0]
    c.refs = 1
    t.refs -= 1
    c.it.refs += 1
    if c.left != NULL:
        c.left.refs += 1
    if c.right != NULL:
        c.right.refs += 1
    return c


# ---- treap -------------------------------------------------------------------------------------

cdef item *find(node *t, kv_slice key) noexcept nogil:
    cdef int c
    while t != NULL:
        c = kv_slice_cmp(key, key_of(t.it))
        if c == 0:
            return t.it
        t = t.left if c < 0 else t.right
    return NULL


cdef item *bound(node *t, kv_slice key, bint above, bint or_equal) noexcept nogil:
    """Returns the nearest entry above or below `key`. With `or_equal`, `key` itself matches."""
    cdef item *best = NULL
    cdef int c
    while t != NULL:
        c = kv_slice_cmp(key_of(t.it), key)
        if c == 0 and or_equal:
            return t.it
        if above:
            if c > 0:
                best = t.it
                t = t.left
            else:
                t = t.right
        elif c < 0:
            best = t.it
            t = t.right
        else:
            t = t.left
    return best


cdef item *edge(node *t, bint last) noexcept nogil:
    if t == NULL:
        return NULL
    while True:
        if last:
            if t.right == NULL:
                return t.it
            t = t.right
        else:
            if t.left == NULL:
                return t.it
            t = t.left


cdef void split(node *t, kv_slice key, node **left, node **right) noexcept nogil:
    """Splits `t` around `key`, which must not be in it. Consumes `t`."""
    if t == NULL:
        left[0] = NULL
        right[0] = NULL
        return
    t = node_own(t)
    if kv_slice_cmp(key_of(t.it), key) < 0:
        left[0] = t
        split(t.right, key, &t.right, right)
    else:
        right[0] = t
        split(t.left, key, left, &t.left)


cdef node *merge(node *a, node *b) noexcept nogil:
    """Joins and consumes both trees. Every key in `a` must sort before every key in `b`."""
    if a == NULL:
        return b
    if b == NULL:
        return a
    if a.prio >= b.prio:
        a = node_own(a)
        a.right = merge(a.right, b)
        return a
    b = node_own(b)
    b.left = merge(a, b.left)
    return b


cdef node *insert(node *t, item *it, uint64_t prio) noexcept nogil:
    """Inserts an item whose key is not yet in `t`. Consumes `t` and `it`."""
    cdef node *n
    if t == NULL or prio > t.prio:
        n = <node *>need(malloc(sizeof(node)))
        n.refs = 1
        n.prio = prio
        n.it = it
        split(t, key_of(it), &n.left, &n.right)
        return n
    t = node_own(t)
    if kv_slice_cmp(key_of(it), key_of(t.it)) < 0:
        t.left = insert(t.left, it, prio)
    else:
        t.right = insert(t.right, it, prio)
    return t


cdef void replace(node **slot, item *it) noexcept nogil:
    """Replaces the existing item that has the same key. Consumes `it`."""
    cdef int c
    while True:
        slot[0] = node_own(slot[0])
        c = kv_slice_cmp(key_of(it), key_of(slot[0].it))
        if c == 0:
            item_drop(slot[0].it)
            slot[0].it = it
            return
        slot = &slot[0].left if c < 0 else &slot[0].right


cdef void remove(node **slot, kv_slice key) noexcept nogil:
    """Removes an entry, which must exist."""
    cdef node *t
    cdef int c
    while True:
        slot[0] = node_own(slot[0])
        t = slot[0]
        c = kv_slice_cmp(key, key_of(t.it))
        if c == 0:
            slot[0] = merge(t.left, t.right)
            item_drop(t.it)
            free(t)
            return
        slot = &t.left if c < 0 else &t.right


# ---- transactions ------------------------------------------------------------------------------

cdef Status fail(mem_env *env, const char *text) noexcept nogil:
    env.error = text
    return STATUS_FAILED


cdef mem_txn *txn_new(mem_env *env, bint writes) noexcept nogil:
    cdef mem_txn *t = <mem_txn *>need(calloc(1, sizeof(mem_txn)))
    cdef int i
    t.env = env
    t.writes = writes
    t.bytes = env.bytes
    for i in range(TREE_COUNT):
        t.roots[i] = env.roots[i]
        t.entries[i] = env.entries[i]
        if t.roots[i] != NULL:
            t.roots[i].refs += 1
    return t


cdef void txn_free(mem_txn *t) noexcept nogil:
    cdef int i
    while t.cursors != NULL:
        mem_cursor_close(t.cursors)
    for i in range(TREE_COUNT):
        node_drop(t.roots[i])
    free(t)


cdef Status mem_begin_write(void *env, void **txn) noexcept nogil:
    cdef mem_env *e = <mem_env *>env
    if e.writing:
        return fail(e, b"a write transaction is active")
    e.writing = True
    txn[0] = txn_new(e, True)
    return STATUS_OK


cdef Status mem_commit(void *txn) noexcept nogil:
    cdef mem_txn *t = <mem_txn *>txn
    cdef mem_env *e = t.env
    cdef node *old
    cdef int i
    for i in range(TREE_COUNT):
        old = e.roots[i]
        e.roots[i] = t.roots[i]
        t.roots[i] = old
        e.entries[i] = t.entries[i]
    e.bytes = t.bytes
    e.writing = False
    txn_free(t)
    return STATUS_OK


cdef void mem_abort(void *txn) noexcept nogil:
    (<mem_txn *>txn).env.writing = False
    txn_free(<mem_txn *>txn)


cdef Status mem_begin_read(void *env, void **txn) noexcept nogil:
    cdef mem_env *e = <mem_env *>env
    e.readers += 1
    txn[0] = txn_new(e, False)
    return STATUS_OK


cdef void mem_end_read(void *txn) noexcept nogil:
    (<mem_txn *>txn).env.readers -= 1
    txn_free(<mem_txn *>txn)


# ---- single operations -------------------------------------------------------------------------

cdef void wait_for_page(mem_env *env) noexcept nogil:
    if env.fault_us:
        env.faults += 1
        usleep(env.fault_us)


cdef Status mem_get(void *txn, int tree, kv_slice key, kv_slice *val) noexcept nogil:
    wait_for_page((<mem_txn *>txn).env)
    (<mem_txn *>txn).env.lookups[tree] += 1
    cdef item *it = find((<mem_txn *>txn).roots[tree], key)
    count_work(WORK_LOOKUP + (it.vlen // BYTES_PER_WORK if it != NULL else 0))
    if it == NULL:
        return STATUS_NOT_FOUND
    val[0] = val_of(it)
    return STATUS_OK


cdef Status mem_get_next_chunk(
    void *txn, kv_slice previous, kv_slice key, kv_slice *val
) noexcept nogil:
    return mem_get(txn, TREE_REVS, key, val)


cdef Status check_key(mem_txn *t, kv_slice key) noexcept nogil:
    if not t.writes:
        return fail(t.env, b"write in a read transaction")
    if key.n == 0 or key.n > ST_KEY_MAX:
        return fail(t.env, b"key is empty or longer than 511 bytes")
    return STATUS_OK


cdef void set_item(mem_txn *t, int tree, item *old, item *it) noexcept nogil:
    if old != NULL:
        t.bytes -= old.vlen
        t.bytes += it.vlen
        replace(&t.roots[tree], it)
        return
    t.bytes += it.klen + it.vlen + ENTRY_OVERHEAD
    t.entries[tree] += 1
    t.roots[tree] = insert(t.roots[tree], it, priority(key_of(it)))


cdef Status mem_put(void *txn, int tree, kv_slice key, kv_slice val) noexcept nogil:
    cdef mem_txn *t = <mem_txn *>txn
    if check_key(t, key) != STATUS_OK:
        return STATUS_FAILED
    set_item(t, tree, find(t.roots[tree], key), item_new(key, val.p, val.n))
    return STATUS_OK


cdef Status mem_append(void *txn, int tree, kv_slice key, size_t n, uint8_t **dst) noexcept nogil:
    cdef mem_txn *t = <mem_txn *>txn
    cdef item *last
    cdef item *it
    if check_key(t, key) != STATUS_OK:
        return STATUS_FAILED
    last = edge(t.roots[tree], True)
    if last != NULL and kv_slice_cmp(key, key_of(last)) <= 0:
        return fail(t.env, b"append of a key that does not sort last")
    it = item_new(key, NULL, n)
    set_item(t, tree, NULL, it)
    dst[0] = item_key(it) + it.klen
    return STATUS_OK


cdef Status mem_delete(void *txn, int tree, kv_slice key) noexcept nogil:
    cdef mem_txn *t = <mem_txn *>txn
    cdef item *old
    if check_key(t, key) != STATUS_OK:
        return STATUS_FAILED
    old = find(t.roots[tree], key)
    if old == NULL:
        return STATUS_NOT_FOUND
    t.bytes -= old.klen + old.vlen + ENTRY_OVERHEAD
    t.entries[tree] -= 1
    remove(&t.roots[tree], key)
    return STATUS_OK


# ---- cursors -----------------------------------------------------------------------------------

cdef Status mem_cursor_open(void *txn, int tree, void **cur) noexcept nogil:
    cdef mem_txn *t = <mem_txn *>txn
    cdef mem_cur *c = <mem_cur *>need(calloc(1, sizeof(mem_cur)))
    c.txn = t
    c.tree = tree
    c.next = t.cursors
    if c.next != NULL:
        c.next.prev = c
    t.cursors = c
    cur[0] = c
    return STATUS_OK


cdef void mem_cursor_close(void *cur) noexcept nogil:
    cdef mem_cur *c = <mem_cur *>cur
    if c.at != NULL:
        item_drop(c.at)
    if c.prev != NULL:
        c.prev.next = c.next
    else:
        c.txn.cursors = c.next
    if c.next != NULL:
        c.next.prev = c.prev
    free(c)


cdef Status settle(mem_cur *c, item *it, kv_slice *k, kv_slice *v) noexcept nogil:
    if it != NULL and not is_below(key_of(it), c.end):
        it = NULL
    if it != NULL:
        it.refs += 1
    if c.at != NULL:
        item_drop(c.at)
    c.at = it
    if it == NULL:
        return STATUS_NOT_FOUND
    k[0] = key_of(it)
    v[0] = val_of(it)
    return STATUS_OK


cdef Status mem_cursor_seek(
    void *cur, kv_slice start, kv_slice end, kv_slice *k, kv_slice *v
) noexcept nogil:
    cdef mem_cur *c = <mem_cur *>cur
    c.end = end
    count_work(WORK_LOOKUP)
    return settle(c, bound(c.txn.roots[c.tree], start, True, True), k, v)


cdef Status mem_cursor_next(void *cur, kv_slice *k, kv_slice *v) noexcept nogil:
    cdef mem_cur *c = <mem_cur *>cur
    if c.at == NULL:
        return STATUS_NOT_FOUND
    c.txn.env.cursor_steps += 1
    wait_for_page(c.txn.env)
    count_work(WORK_STEP)
    return settle(c, bound(c.txn.roots[c.tree], key_of(c.at), True, False), k, v)


cdef uint64_t mem_used_bytes(void *txn) noexcept nogil:
    return (<mem_txn *>txn).bytes


cdef uint64_t mem_entries(void *txn, int tree) noexcept nogil:
    return (<mem_txn *>txn).entries[tree]


cdef const char *mem_last_error(void *env) noexcept nogil:
    return (<mem_env *>env).error


cdef class MemStore(Store):
    """An initially empty store. Open transactions keep it alive."""

    def __cinit__(self):
        memset(&self.ops, 0, sizeof(self.ops))
        self.ops.env = need(calloc(1, sizeof(mem_env)))
        (<mem_env *>self.ops.env).error = b""
        self.ops.begin_write = mem_begin_write
        self.ops.commit = mem_commit
        self.ops.abort = mem_abort
        self.ops.begin_read = mem_begin_read
        self.ops.end_read = mem_end_read
        self.ops.get = mem_get
        self.ops.get_next_chunk = mem_get_next_chunk
        self.ops.put = mem_put
        self.ops.append = mem_append
        self.ops.delete = mem_delete
        self.ops.cursor_open = mem_cursor_open
        self.ops.cursor_close = mem_cursor_close
        self.ops.cursor_seek = mem_cursor_seek
        self.ops.cursor_next = mem_cursor_next
        self.ops.used_bytes = mem_used_bytes
        self.ops.entries = mem_entries
        self.ops.last_error = mem_last_error

    @property
    def cursor_steps(self):
        """How often any cursor has moved to its next key."""
        return (<mem_env *>self.ops.env).cursor_steps

    def lookups(self, int tree):
        """How often a single key of the tree was looked up."""
        return (<mem_env *>self.ops.env).lookups[tree]

    def slow_down(self, unsigned int fault_us):
        """Makes each lookup and each step of a cursor sleep, as if its page were on a disk."""
        (<mem_env *>self.ops.env).fault_us = fault_us

    @property
    def faults(self):
        """How often it has slept."""
        return (<mem_env *>self.ops.env).faults

    def begin_write(self):
        """Returns a WriteTxn. Fails if another one is active."""
        return WriteTxn(self)

    def begin_read(self):
        """Returns a ReadTxn on the last committed state."""
        return ReadTxn(self)

    def close(self):
        """Does nothing: as with a file, the content stays for the other users."""

    def clone(self):
        """Returns a copy of the committed content that shares this store's nodes."""
        cdef MemStore other = MemStore()
        cdef mem_env *e = <mem_env *>self.ops.env
        cdef mem_env *o = <mem_env *>other.ops.env
        cdef int i
        for i in range(TREE_COUNT):
            o.roots[i] = e.roots[i]
            o.entries[i] = e.entries[i]
            if o.roots[i] != NULL:
                o.roots[i].refs += 1
        o.bytes = e.bytes
        return other

    def __dealloc__(self):
        cdef mem_env *e = <mem_env *>self.ops.env
        cdef int i
        if e != NULL:
            for i in range(TREE_COUNT):
                node_drop(e.roots[i])
            free(e)
            self.ops.env = NULL
