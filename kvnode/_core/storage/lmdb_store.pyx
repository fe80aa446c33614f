"""LmdbStore: the store interface over one LMDB environment, the database.

No process may open the same file through another LMDB binding too, because closing either handle
drops the other's file locks.

Callers: storage/store, which puts memtables in front of it (layered_store.pyx), and tools. Each
tree is a named database; see TREE_NAMES.

Invariants
 1. A commit is durable when it returns. After a crash the database opens at its last commit.
 2. With MDB_NOTLS a thread may hold several read transactions, and any thread may end them.
 3. A failed commit changes nothing. LMDB points to new pages only after it has synced them.
 4. A full map causes no damage. The caller aborts, calls grow() and repeats the transaction.
 5. mdb_env_set_mapsize moves the mapping, so it runs only while this process has no active
    transaction.
 6. Ended read transactions are reset and reused. A snapshot then costs about 0.1 us and does not
    lock LMDB's reader table.
 7. A process opens a database only once. fcntl locks do not conflict within a process, so a second
    environment would consider the lock file unused and reset it.
 8. A tree that a later format adds is absent, and reads as empty, until a transaction writes to it.
    So the database keeps its format until the state machine uses a newer one.
 9. In the trees of `has_checksums`, each value is stored with a u32 crc32c of its key and itself
    after it. Every read checks and removes it, so callers never see a damaged entry.
"""

import os

from libc.errno cimport ENOMEM, errno
from libc.stdint cimport uint32_t, uint64_t, uint8_t
from libc.stdio cimport snprintf
from libc.stdlib cimport calloc, free
from libc.string cimport memcpy
from posix.mman cimport MADV_DONTNEED, madvise
from posix.unistd cimport fdatasync

from kvnode._core.bytes.buf cimport kv_load_u32, kv_slice, kv_store_u32
from kvnode._core.bytes.crc cimport kv_crc32c, kv_crc_init
from kvnode._core.shared.meters cimport Histogram, meter_now_ns
from kvnode._core.shared.work cimport BYTES_PER_WORK, WORK_LOOKUP, WORK_STEP, count_work
from kvnode._core.storage.store cimport (
    ST_FAILED,
    ST_KEY_MAX,
    ST_NOTFOUND,
    ST_OK,
    TREE_AUTH,
    TREE_META,
    TREE_SESSIONS,
    is_below,
    kv_store,
)

from kvnode._core.shared import metrics
from kvnode._core.storage.store_txn import ReadTxn, StoreError, WriteTxn
from kvnode.base.errors import CorruptionError

kv_crc_init()

cdef Histogram COMMIT_TIME = metrics.COMMIT_TIME

# The text of an error has these words if the file's content is its cause.
cdef const char *damaged = b"the database is damaged"
DAMAGED = damaged.decode()

cdef enum:
    CRC_BYTES = 4
    IDLE_READS_MAX = 64
    RELEASE_CHUNK_BYTES = 16 << 20
    FIRST_TREES = 11  # those of the first format, which every database has
    MAIN_DBI = 1  # LMDB's list of the trees

TREE_NAMES = (
    b"meta",
    b"revs",
    b"keys",
    b"hist",
    b"sessions",
    b"leases",
    b"lease_keys",
    b"auth",
    b"blocks",
    b"tails",
    b"stamps",
)
assert len(TREE_NAMES) == TREE_COUNT


# Databases open in this process, by real path (invariant 7).
_open_databases = set()


# ---- errors ------------------------------------------------------------------------------------

cdef inline bint means_damage(int rc) noexcept nogil:
    return rc in (
        MDB_PAGE_NOTFOUND,
        MDB_CORRUPTED,
        MDB_VERSION_MISMATCH,
        MDB_INVALID,
        MDB_INCOMPATIBLE,
        MDB_CURSOR_FULL,
        MDB_PAGE_FULL,
    )


cdef int fail(lm_env *e, int rc, const char *what) noexcept nogil:
    if rc == MDB_MAP_FULL:
        e.map_full = True
    if means_damage(rc):
        what = damaged
    snprintf(e.error, sizeof(e.error), b"lmdb: %s: %s", what, mdb_strerror(rc))
    return ST_FAILED


cdef int fail_txn(lm_txn *t, int rc, const char *what) noexcept nogil:
    if rc == MDB_BAD_TXN:
        if t.failed:
            return ST_FAILED  # the earlier error is the cause
        rc = MDB_PAGE_NOTFOUND  # LMDB does not report that when it opens a cursor
    t.failed = True
    return fail(t.env, rc, what)


cdef inline int status_of(lm_txn *t, int rc, const char *what) noexcept nogil:
    return fail_txn(t, rc, what) if rc else ST_OK


cdef int misuse(lm_txn *t, const char *what) noexcept nogil:
    t.failed = True
    snprintf(t.env.error, sizeof(t.env.error), b"lmdb: %s", what)
    return ST_FAILED


cdef const char *lm_last_error(void *env) noexcept nogil:
    return (<lm_env *>env).error


cdef inline MDB_val to_val(kv_slice s) noexcept nogil:
    return MDB_val(s.n, <void *>s.p)


cdef inline kv_slice to_slice(MDB_val v) noexcept nogil:
    return kv_slice(<const uint8_t *>v.mv_data, v.mv_size)


# ---- trees -------------------------------------------------------------------------------------

cdef const char *tree_names[TREE_COUNT]
for number, name in enumerate(TREE_NAMES):
    tree_names[number] = name


cdef int open_more(
    lm_env *e, MDB_txn *txn, int *trees, int wanted, unsigned int flags
) noexcept nogil:
    """Opens trees until *trees is `wanted`. Other transactions can use them once `txn` commits."""
    cdef int rc
    cdef unsigned int stored_flags = 0  # no tree has any; they would change the order of keys
    while trees[0] < wanted:
        rc = mdb_dbi_open(txn, tree_names[trees[0]], flags, &e.dbi[trees[0]])
        rc = rc or mdb_dbi_flags(txn, e.dbi[trees[0]], &stored_flags)
        if rc or stored_flags:
            return rc or MDB_INCOMPATIBLE
        trees[0] += 1
    return 0


cdef int open_existing(lm_env *e) noexcept nogil:
    """Opens the trees that the database has now, for the transactions that begin later."""
    cdef MDB_txn *txn
    pthread_mutex_lock(&e.lock)
    cdef int trees = e.trees
    cdef int rc = mdb_txn_begin(e.env, NULL, MDB_RDONLY, &txn)
    if rc == 0:
        rc = open_more(e, txn, &trees, TREE_COUNT, flags=0)
        if rc in (0, MDB_NOTFOUND):
            rc = mdb_txn_commit(txn)
        else:
            mdb_txn_abort(txn)
    if rc == 0:
        e.trees = trees
    pthread_mutex_unlock(&e.lock)
    return rc


cdef inline bint misses_a_tree(lm_txn *t) noexcept nogil:
    """Returns whether a writer has added a tree that this transaction can't use."""
    cdef MDB_stat st
    return (
        t.trees < TREE_COUNT
        and mdb_stat(t.txn, MAIN_DBI, &st) == 0
        and st.ms_entries > <size_t>t.trees
    )


# ---- checksums ---------------------------------------------------------------------------------

cdef inline bint has_checksums(int tree) noexcept nogil:
    """The other trees have CRCs of their own, or are indexes that fsck compares with records."""
    return tree in (TREE_META, TREE_SESSIONS, TREE_AUTH) or tree >= FIRST_TREES


cdef inline uint32_t checksum(MDB_val key, const void *value, size_t n) noexcept nogil:
    return kv_crc32c(kv_crc32c(0, key.mv_data, key.mv_size), value, n)


cdef int strip_checksum(lm_txn *t, int tree, MDB_val key, MDB_val *value) noexcept nogil:
    """Shortens a stored value by its checksum. Fails if that is wrong."""
    cdef const uint8_t *p = <const uint8_t *>value.mv_data
    if value.mv_size >= CRC_BYTES:
        value.mv_size -= CRC_BYTES
        if kv_load_u32(p + value.mv_size) == checksum(key, p, value.mv_size):
            return ST_OK
    t.failed = True
    snprintf(
        t.env.error,
        sizeof(t.env.error),
        b"%s: an entry of the tree %s has a wrong CRC",
        damaged,
        tree_names[tree],
    )
    return ST_FAILED


cdef int confirm_missing(lm_txn *t, int tree, MDB_val key) noexcept nogil:
    """Returns ST_NOTFOUND if the entries on both sides of a missing key are intact.

    A binary search that a damaged key has misled ends next to that key.
    """
    cdef void *cursor
    cdef kv_slice k, v
    if lm_cursor_open(t, tree, &cursor) != ST_OK:
        return ST_FAILED
    cdef int status = step(<lm_cur *>cursor, key, MDB_SET_RANGE, &k, &v)
    if status != ST_FAILED:
        status = step(<lm_cur *>cursor, key, MDB_PREV if status == ST_OK else MDB_LAST, &k, &v)
    lm_cursor_close(cursor)
    return ST_FAILED if status == ST_FAILED else ST_NOTFOUND


cdef int put_with_checksum(lm_txn *t, int tree, MDB_val key, kv_slice value) noexcept nogil:
    cdef MDB_val space = MDB_val(value.n + CRC_BYTES, NULL)
    cdef uint32_t crc = checksum(key, value.p, value.n)
    cdef int rc = mdb_cursor_put(t.write_cursor[tree], &key, &space, MDB_RESERVE)
    if rc:
        return fail_txn(t, rc, b"put")
    if value.n:
        memcpy(space.mv_data, value.p, value.n)
    kv_store_u32(<uint8_t *>space.mv_data + value.n, crc)
    return ST_OK


# ---- transactions ------------------------------------------------------------------------------

cdef int lm_begin_write(void *env, void **txn) noexcept nogil:
    cdef lm_env *e = <lm_env *>env
    if e.env == NULL:
        return ST_FAILED
    cdef lm_txn *t = <lm_txn *>calloc(1, sizeof(lm_txn))
    cdef int rc = mdb_txn_begin(e.env, NULL, 0, &t.txn) if t != NULL else ENOMEM
    if rc:
        free(t)
        return fail(e, rc, b"begin write")
    t.env = e
    t.trees = e.trees
    t.writes = True
    e.writing = True
    txn[0] = t
    return ST_OK


cdef void close_cursors(lm_txn *t) noexcept nogil:
    while t.cursors != NULL:
        lm_cursor_close(t.cursors)


cdef int commit_new_trees(lm_txn *t) noexcept nogil:
    """LMDB lets only one transaction of a process open trees, so new readers wait meanwhile."""
    pthread_mutex_lock(&t.env.lock)
    cdef int rc = mdb_txn_commit(t.txn)
    if rc == 0:
        t.env.trees = t.trees
    pthread_mutex_unlock(&t.env.lock)
    return rc


cdef int lm_commit(void *txn) noexcept nogil:
    cdef lm_txn *t = <lm_txn *>txn
    cdef lm_env *e = t.env
    if t.failed:
        lm_abort(txn)
        return ST_FAILED
    close_cursors(t)
    cdef uint64_t started = meter_now_ns()
    cdef int rc = mdb_txn_commit(t.txn) if t.trees == e.trees else commit_new_trees(t)
    COMMIT_TIME.observe(meter_now_ns() - started)
    free(t)
    e.writing = False
    return fail(e, rc, b"commit") if rc else ST_OK


cdef void lm_abort(void *txn) noexcept nogil:
    cdef lm_txn *t = <lm_txn *>txn
    close_cursors(t)
    mdb_txn_abort(t.txn)
    t.env.writing = False
    free(t)


cdef int renew(lm_env *e, lm_txn *t, int trees) noexcept nogil:
    """Takes a snapshot. `trees` were open before this call."""
    cdef int rc
    t.trees = trees
    if t.txn != NULL:
        rc = mdb_txn_renew(t.txn)
    else:
        rc = mdb_txn_begin(e.env, NULL, MDB_RDONLY, &t.txn)
    if rc or not misses_a_tree(t):
        return rc
    mdb_txn_reset(t.txn)
    rc = open_existing(e)
    if rc == 0 and e.trees == trees:
        return mdb_txn_renew(t.txn)  # the other trees are not kvnode's
    return rc or renew(e, t, e.trees)


cdef int adopt_map(lm_env *e) noexcept nogil:
    """Remaps after another process grew the database, unless the old mapping is still in use."""
    cdef int rc = MDB_MAP_RESIZED
    pthread_mutex_lock(&e.lock)
    if e.active_reads == 1 and not e.writing:
        rc = mdb_env_set_mapsize(e.env, 0)
        e.address = NULL
    pthread_mutex_unlock(&e.lock)
    return rc


cdef int lm_begin_read(void *env, void **txn) noexcept nogil:
    cdef lm_env *e = <lm_env *>env
    if e.env == NULL:
        return ST_FAILED
    pthread_mutex_lock(&e.lock)
    e.active_reads += 1
    cdef int trees = e.trees
    cdef lm_txn *t = e.idle
    if t != NULL:
        e.idle = t.next
    pthread_mutex_unlock(&e.lock)
    if t == NULL:
        t = <lm_txn *>calloc(1, sizeof(lm_txn))
    cdef int rc = renew(e, t, trees) if t != NULL else ENOMEM
    if rc == MDB_MAP_RESIZED:
        rc = adopt_map(e) or renew(e, t, trees)
    if rc:
        if t != NULL and t.txn != NULL:
            mdb_txn_abort(t.txn)
        free(t)
        pthread_mutex_lock(&e.lock)
        e.active_reads -= 1
        pthread_mutex_unlock(&e.lock)
        return fail(e, rc, b"begin read")
    t.env = e
    txn[0] = t
    return ST_OK


cdef inline int idle_count(const lm_env *e) noexcept nogil:
    """Returns how many read transactions wait to be reused. The caller holds the lock."""
    cdef const lm_txn *idle = e.idle
    cdef int count = 0
    while idle != NULL:
        count += 1
        idle = idle.next
    return count


cdef void lm_end_read(void *txn) noexcept nogil:
    cdef lm_txn *t = <lm_txn *>txn
    cdef lm_env *e = t.env
    close_cursors(t)
    mdb_txn_reset(t.txn)
    pthread_mutex_lock(&e.lock)
    e.active_reads -= 1
    if idle_count(e) < IDLE_READS_MAX:
        t.next = e.idle
        e.idle = t
        t = NULL
    pthread_mutex_unlock(&e.lock)
    if t != NULL:
        mdb_txn_abort(t.txn)
        free(t)


# ---- single operations -------------------------------------------------------------------------

cdef int lm_get(void *txn, int tree, kv_slice key, kv_slice *value) noexcept nogil:
    cdef lm_txn *t = <lm_txn *>txn
    cdef MDB_val k = to_val(key)
    cdef MDB_val v
    cdef int rc
    if key.n == 0 or key.n > ST_KEY_MAX or tree >= t.trees:
        return ST_NOTFOUND
    rc = mdb_get(t.txn, t.env.dbi[tree], &k, &v)
    count_work(WORK_LOOKUP + (0 if rc else v.mv_size // BYTES_PER_WORK))
    if rc == MDB_NOTFOUND:
        return confirm_missing(t, tree, k) if has_checksums(tree) else ST_NOTFOUND
    if rc:
        return fail_txn(t, rc, b"get")
    if has_checksums(tree) and strip_checksum(t, tree, k, &v) != ST_OK:
        return ST_FAILED
    value[0] = to_slice(v)
    return ST_OK


cdef int prepare_write(lm_txn *t, int tree, size_t key_bytes) noexcept nogil:
    """Opens the tree's write cursor, which saves the descent when keys arrive in order."""
    cdef int rc
    if not t.writes:
        return misuse(t, b"write in a read transaction")
    if key_bytes == 0 or key_bytes > ST_KEY_MAX:
        return misuse(t, b"key is empty or longer than 511 bytes")
    if t.write_cursor[tree] == NULL:
        rc = open_more(t.env, t.txn, &t.trees, tree + 1, MDB_CREATE)
        rc = rc or mdb_cursor_open(t.txn, t.env.dbi[tree], &t.write_cursor[tree])
        if rc:
            return fail_txn(t, rc, b"open cursor")
    return ST_OK


cdef int lm_put(void *txn, int tree, kv_slice key, kv_slice value) noexcept nogil:
    cdef lm_txn *t = <lm_txn *>txn
    cdef MDB_val k = to_val(key)
    cdef MDB_val v = to_val(value)
    if prepare_write(t, tree, key.n) != ST_OK:
        return ST_FAILED
    if has_checksums(tree):
        return put_with_checksum(t, tree, k, value)
    return status_of(t, mdb_cursor_put(t.write_cursor[tree], &k, &v, 0), b"put")


cdef int lm_append(void *txn, int tree, kv_slice key, size_t n, uint8_t **dst) noexcept nogil:
    cdef lm_txn *t = <lm_txn *>txn
    cdef MDB_val k = to_val(key)
    cdef MDB_val v = MDB_val(n, NULL)
    if has_checksums(tree):
        return misuse(t, b"append to a tree with checksums")
    if prepare_write(t, tree, key.n) != ST_OK:
        return ST_FAILED
    cdef int rc = mdb_cursor_put(t.write_cursor[tree], &k, &v, MDB_APPEND | MDB_RESERVE)
    if rc == MDB_KEYEXIST:
        return misuse(t, b"append of a key that does not sort last")
    if rc:
        return fail_txn(t, rc, b"append")
    dst[0] = <uint8_t *>v.mv_data
    return ST_OK


cdef int lm_delete(void *txn, int tree, kv_slice key) noexcept nogil:
    cdef lm_txn *t = <lm_txn *>txn
    cdef MDB_val k = to_val(key)
    cdef MDB_val v
    if tree >= t.trees:
        return ST_NOTFOUND
    if prepare_write(t, tree, key.n) != ST_OK:
        return ST_FAILED
    cdef int rc = mdb_cursor_get(t.write_cursor[tree], &k, &v, MDB_SET)
    if rc == MDB_NOTFOUND:
        return ST_NOTFOUND
    if rc == 0:
        rc = mdb_cursor_del(t.write_cursor[tree], 0)
    return status_of(t, rc, b"delete")


# ---- cursors -----------------------------------------------------------------------------------

cdef int lm_cursor_open(void *txn, int tree, void **cur) noexcept nogil:
    cdef lm_txn *t = <lm_txn *>txn
    cdef lm_cur *c = <lm_cur *>calloc(1, sizeof(lm_cur))
    cdef int rc = 0 if c != NULL else ENOMEM
    if rc == 0 and tree < t.trees:
        rc = mdb_cursor_open(t.txn, t.env.dbi[tree], &c.cursor)
    if rc:
        free(c)
        return fail_txn(t, rc, b"open cursor")
    c.txn = t
    c.tree = tree
    c.next = t.cursors
    if c.next != NULL:
        c.next.prev = c
    t.cursors = c
    cur[0] = c
    return ST_OK


cdef void lm_cursor_close(void *cur) noexcept nogil:
    cdef lm_cur *c = <lm_cur *>cur
    if c.prev != NULL:
        c.prev.next = c.next
    else:
        c.txn.cursors = c.next
    if c.next != NULL:
        c.next.prev = c.prev
    if c.cursor != NULL:
        mdb_cursor_close(c.cursor)
    free(c)


cdef int step(lm_cur *c, MDB_val key, MDB_cursor_op op, kv_slice *k, kv_slice *v) noexcept nogil:
    cdef MDB_val val
    cdef int rc = mdb_cursor_get(c.cursor, &key, &val, op) if c.cursor != NULL else MDB_NOTFOUND
    count_work(WORK_STEP if op == MDB_NEXT else WORK_LOOKUP)
    if rc == 0:
        count_work(val.mv_size // BYTES_PER_WORK)
    if rc == 0 and has_checksums(c.tree) and strip_checksum(c.txn, c.tree, key, &val) != ST_OK:
        return ST_FAILED
    c.ended = rc == MDB_NOTFOUND or (rc == 0 and not is_below(to_slice(key), c.end))
    if c.ended:
        return ST_NOTFOUND
    if rc:
        return fail_txn(c.txn, rc, b"cursor")
    k[0] = to_slice(key)
    v[0] = to_slice(val)
    return ST_OK


cdef int lm_cursor_seek(
    void *cur, kv_slice start, kv_slice end, kv_slice *k, kv_slice *v
) noexcept nogil:
    (<lm_cur *>cur).end = end
    return step(<lm_cur *>cur, to_val(start), MDB_SET_RANGE if start.n else MDB_FIRST, k, v)


cdef int lm_cursor_next(void *cur, kv_slice *k, kv_slice *v) noexcept nogil:
    if (<lm_cur *>cur).ended:
        return ST_NOTFOUND
    return step(<lm_cur *>cur, MDB_val(0, NULL), MDB_NEXT, k, v)


# ---- sizes -------------------------------------------------------------------------------------

cdef uint64_t lm_used_bytes(void *txn) noexcept nogil:
    cdef lm_txn *t = <lm_txn *>txn
    cdef MDB_stat st
    cdef uint64_t pages = 0
    cdef int i
    for i in range(t.trees):
        if mdb_stat(t.txn, t.env.dbi[i], &st) == 0:
            pages += st.ms_branch_pages + st.ms_leaf_pages + st.ms_overflow_pages
    return pages * t.env.page_bytes


cdef uint64_t lm_entries(void *txn, int tree) noexcept nogil:
    cdef lm_txn *t = <lm_txn *>txn
    cdef MDB_stat st
    if tree >= t.trees or mdb_stat(t.txn, t.env.dbi[tree], &st):
        return 0
    return st.ms_entries


# ---- the objects -------------------------------------------------------------------------------

cdef class LmdbStore(Store):
    """One environment in directory `path` (data.mdb, lock.mdb), mode 0600.

    map_bytes: address space to reserve; the file grows only as pages are written.
    create: create the trees if the environment is empty (one commit, transaction 1).
    via: a link to data.mdb to open instead. The reader table is then the file `<via>-lock`.
    Raises StoreError, or CorruptionError if the file is not a kvnode database.
    """

    def __cinit__(
        self,
        path,
        size_t map_bytes,
        bint readonly=False,
        unsigned int max_readers=510,
        bint create=True,
        via=None,
    ):
        cdef unsigned int flags = MDB_NOTLS | MDB_NOMEMINIT
        self.path = os.fspath(path)
        self.readonly = readonly
        real_path = os.path.realpath(self.path)
        if real_path in _open_databases:
            raise StoreError(f"{self.path}: this process has the database open already")
        _open_databases.add(real_path)
        self.real_path = real_path
        pthread_mutex_init(&self.lm.lock, NULL)
        self.check(mdb_env_create(&self.lm.env), "create environment")
        self.check(mdb_env_set_maxdbs(self.lm.env, TREE_COUNT), "set trees")
        self.check(mdb_env_set_maxreaders(self.lm.env, max_readers), "set readers")
        self.check(mdb_env_set_mapsize(self.lm.env, map_bytes), "set map size")
        if readonly:
            flags |= MDB_RDONLY
        if via is not None:
            flags |= MDB_NOSUBDIR
        name = os.fsencode(self.path if via is None else via)
        self.check(mdb_env_open(self.lm.env, name, flags, 0o600), "open")
        self.check(mdb_env_get_fd(self.lm.env, &self.lm.fd), "fd")
        self.open_trees(create and not readonly)
        self.ops = kv_store(
            env=&self.lm,
            begin_write=lm_begin_write,
            commit=lm_commit,
            abort=lm_abort,
            begin_read=lm_begin_read,
            end_read=lm_end_read,
            get=lm_get,
            put=lm_put,
            append=lm_append,
            delete=lm_delete,
            cursor_open=lm_cursor_open,
            cursor_close=lm_cursor_close,
            cursor_seek=lm_cursor_seek,
            cursor_next=lm_cursor_next,
            used_bytes=lm_used_bytes,
            entries=lm_entries,
            last_error=lm_last_error,
        )
        self.find_database()

    def open_trees(self, bint create):
        """Opens the trees. Writes only to create them in an empty environment."""
        cdef MDB_txn *txn
        cdef MDB_stat stat
        cdef int rc
        cdef int trees = 0
        self.check(mdb_env_stat(self.lm.env, &stat), "stat")
        self.lm.page_bytes = stat.ms_psize
        if create and stat.ms_entries == 0:
            self.check(mdb_txn_begin(self.lm.env, NULL, 0, &txn), "begin")
            rc = open_more(&self.lm, txn, &trees, FIRST_TREES, MDB_CREATE)
            if rc:
                mdb_txn_abort(txn)
            self.check(rc or mdb_txn_commit(txn), "create trees")
        self.check(open_existing(&self.lm), "open trees")
        if self.lm.trees < FIRST_TREES:
            text = f"the database has no tree {TREE_NAMES[self.lm.trees]!r}"
            raise CorruptionError(text, self.path)

    cdef int need(self) except -1:
        if self.lm.env == NULL:
            raise StoreError(f"{self.path}: the store is closed")

    cdef int check(self, int rc, str what) except -1:
        if rc == 0:
            return 0
        text = mdb_strerror(rc).decode("utf-8", "replace")
        if means_damage(rc) or rc == MDB_PANIC:
            raise CorruptionError(f"lmdb: {what}: {text}", self.path)
        raise StoreError(f"{self.path}: lmdb: {what}: {text}")

    # -- transactions

    def begin_write(self):
        """Returns a WriteTxn. Blocking: waits while another process has a write transaction."""
        self.need()
        if self.readonly:
            raise StoreError(f"{self.path}: opened read-only")
        return WriteTxn(self)

    def begin_read(self):
        """Returns a ReadTxn on the last committed state."""
        self.need()
        return ReadTxn(self)

    # -- state

    @property
    def page_bytes(self):
        return self.lm.page_bytes

    @property
    def map_full(self):
        """Whether a transaction failed because the map is full. grow() resets it."""
        return self.lm.map_full

    def info(self):
        """Returns LMDB's MDB_envinfo, and this process's active read transactions as "reads"."""
        cdef MDB_envinfo info
        self.need()
        self.check(mdb_env_info(self.lm.env, &info), "info")
        return {
            "map_bytes": info.me_mapsize,
            "last_page": info.me_last_pgno,
            "last_txn": info.me_last_txnid,
            "readers": info.me_numreaders,
            "reads": self.lm.active_reads,
        }

    def tree_bytes(self, int tree):
        """Returns the size of one tree's pages, as of the last commit."""
        cdef MDB_stat stat
        cdef void *txn
        assert 0 <= tree < TREE_COUNT
        self.need()
        if lm_begin_read(&self.lm, &txn) != ST_OK:
            raise StoreError(f"{self.path}: {self.lm.error.decode()}")
        cdef int rc = 0
        stat.ms_branch_pages = stat.ms_leaf_pages = 0
        if tree < (<lm_txn *>txn).trees:
            rc = mdb_stat((<lm_txn *>txn).txn, self.lm.dbi[tree], &stat)
        lm_end_read(txn)
        self.check(rc, "stat")
        return (stat.ms_branch_pages + stat.ms_leaf_pages) * self.lm.page_bytes

    # -- disk

    def sync(self):
        """Makes the file durable, whoever wrote it. Blocking, without the GIL."""
        cdef int rc = 0
        self.need()
        with nogil:
            if fdatasync(self.lm.fd) != 0:
                rc = errno
        self.check(rc, "sync")

    def find_database(self):
        """Looks up the address of the mapping, which LMDB reports only for fixed maps."""
        cdef size_t begin
        path = os.path.join(self.real_path, "data.mdb")
        self.lm.address = NULL
        with open("/proc/self/maps") as lines:
            for line in lines:
                fields = line.rstrip("\n").split(maxsplit=5)
                if len(fields) == 6 and fields[5] == path:
                    begin, end = (int(address, 16) for address in fields[0].split("-"))
                    self.lm.address = <char *>begin
                    self.lm.address_bytes = end - begin
                    return

    def release(self):
        """Drops LMDB's pages from this process's resident set. They stay in the page cache, so
        the next access costs a minor fault.

        Blocking, without the GIL; a new reader waits for at most one chunk. On a read-only store,
        call it inside a transaction, which keeps the mapping from moving.
        """
        cdef size_t at = 0
        cdef size_t end
        self.need()
        if self.readonly and self.lm.address == NULL:
            self.find_database()
        end = <size_t>(self.info()["last_page"] + 1) * self.lm.page_bytes
        with nogil:
            while at < end:
                pthread_mutex_lock(&self.lm.lock)
                if self.lm.address == NULL or at >= self.lm.address_bytes:
                    end = 0
                else:
                    madvise(
                        self.lm.address + at,
                        min(end - at, <size_t>RELEASE_CHUNK_BYTES),
                        MADV_DONTNEED,
                    )
                pthread_mutex_unlock(&self.lm.lock)
                at += RELEASE_CHUNK_BYTES

    def reader_check(self):
        """Frees the reader slots of dead processes; returns how many there were."""
        cdef int dead = 0
        self.need()
        self.check(mdb_reader_check(self.lm.env, &dead), "reader check")
        return dead

    def grow(self, size_t map_bytes):
        """Enlarges the database; fails while a transaction of this process is active."""
        cdef int rc = 0
        cdef bint busy
        self.need()
        pthread_mutex_lock(&self.lm.lock)
        busy = self.lm.active_reads > 0 or self.lm.writing
        if not busy:
            rc = mdb_env_set_mapsize(self.lm.env, map_bytes)
            self.lm.address = NULL
            if rc == 0:
                self.lm.map_full = False
                self.find_database()
        pthread_mutex_unlock(&self.lm.lock)
        if busy:
            raise StoreError(f"{self.path}: cannot grow the map while transactions are active")
        self.check(rc, "grow")

    def close(self):
        """Closes the environment; every transaction must have ended."""
        if self.lm.env == NULL:
            return
        if self.lm.active_reads or self.lm.writing:
            raise StoreError(f"{self.path}: cannot close while transactions are active")
        self.dispose()

    cdef int dispose(self) except -1:
        cdef lm_txn *t
        while self.lm.idle != NULL:
            t = self.lm.idle
            self.lm.idle = t.next
            mdb_txn_abort(t.txn)
            free(t)
        if self.lm.env != NULL:
            with nogil:  # unmaps: tens of milliseconds for a large database
                mdb_env_close(self.lm.env)
            self.lm.env = NULL
        _open_databases.discard(self.real_path)
        self.real_path = None  # another store may open the database before __dealloc__ runs
        snprintf(self.lm.error, sizeof(self.lm.error), b"lmdb: the store is closed")

    def __dealloc__(self):
        self.dispose()
        pthread_mutex_destroy(&self.lm.lock)


def engine_version():
    """Returns the version string of the linked liblmdb."""
    return mdb_version(NULL, NULL, NULL).decode()
