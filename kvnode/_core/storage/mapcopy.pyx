"""Writes a compacted copy of a map to a file, at a limited rate, while the applier keeps writing.

storage/generation and storage/outgoing call it from background threads. A native thread walks the
trees of one snapshot and writes their pages, renumbered without gaps. It never needs the GIL, and
its low priority lets the event loop run first.

mdb_env_copyfd2 does the same, but wakes a second thread for each value in overflow pages. With
4 KiB values that costs 110,000 context switches per second and 2.5 times the CPU.

The parts of LMDB 0.9's layout that are read here (little-endian; page numbers are u64):

    page    0 number  10 u16 flags (1 branch, 2 leaf, 4 overflow, 8 meta)
            12 u16 lower, 14 u16 upper: bounds of the free space; overflow: u32 number of pages
            16 u16 offset of each node
    node    0 u32 data size  4 u16 flags (1 value in overflow pages, 2 a tree)  6 u16 key size
            8 key, then data. In a branch, the first 6 bytes are the child's page number
    tree    8, 16, 24 number of branch, leaf, overflow pages  40 root; all ones if empty
    meta    16 u32 magic, u32 version  40 tree of free pages  88 tree of trees  136 last page
            144 transaction id; even transactions use page 0, odd ones page 1

Invariants
 1. With `writes_back`, at most WINDOW_BYTES are written but not yet on disk. This keeps the final
    sync short, and any journal commit that has to wait for the file's data.
 2. The average rate since the start never exceeds the limit. stop() ends a pause within STOP_NS.
 3. The copy reads one snapshot and pins it until run() returns.
 4. The meta pages come first and give the length of the copy. Unused bytes are zero.

Durability: none. The caller syncs the file.
"""

import os

from libc.errno cimport EINTR, ENOMEM, errno
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset
from posix.resource cimport PRIO_PROCESS, setpriority
from posix.unistd cimport usleep, write

from kvnode._core.bytes.buf cimport kv_load_u16, kv_load_u32, kv_load_u64
from kvnode._core.bytes.crc cimport kv_crc32c, kv_crc_init
from kvnode._core.bytes.threads cimport pthread_join, pthread_t, start_thread
from kvnode._core.shared.meters cimport meter_now_ns
from kvnode._core.storage.lmdbstore cimport (
    MDB_CORRUPTED, MDB_RDONLY, MDB_VERSION_MISMATCH, LmdbStore, MDB_txn, lm_env, mdb_txn_abort,
    mdb_txn_begin, mdb_txn_id, pthread_mutex_lock, pthread_mutex_unlock,
)

from kvnode._core.storage.storetxn import StoreError
from kvnode.base.errors import DiskError

kv_crc_init()

cdef extern from "<fcntl.h>" nogil:
    int sync_file_range(int fd, int64_t offset, int64_t nbytes, unsigned int flags) noexcept
    unsigned int SYNC_FILE_RANGE_WAIT_BEFORE
    unsigned int SYNC_FILE_RANGE_WRITE
    unsigned int SYNC_FILE_RANGE_WAIT_AFTER

cdef extern from *:
    """
    #define full_barrier() __atomic_thread_fence(__ATOMIC_SEQ_CST)
    """
    void full_barrier() noexcept nogil

cdef enum:
    CHUNK_BYTES = 256 << 10
    WINDOW_BYTES = 2 << 20
    STOP_NS = 20000000
    POLL_US = 200

    # LMDB's layout
    PAGE_HEAD_BYTES = 16
    FLAGS_AT = 10
    LOWER_AT = 12
    UPPER_AT = 14
    P_BRANCH = 1
    P_LEAF = 2
    P_OVERFLOW = 4
    NODE_HEAD_BYTES = 8
    F_BIG = 1
    F_TREE = 2
    TREE_BYTES = 48
    ROOT_AT = 40
    VERSION_AT = 20
    FREE_TREE_AT = 40
    MAIN_TREE_AT = 88
    LAST_PAGE_AT = 136
    TXN_AT = 144
    DEPTH_MAX = 64

cdef uint64_t NO_PAGE = ~<uint64_t>0


ctypedef struct Job:
    lm_env *env
    int out
    uint64_t rate
    int writes_back
    int nice
    int64_t started
    uint64_t copied
    uint32_t crc        # of the copied bytes
    int stopped
    int ended
    int map_error       # an LMDB code or an errno
    int file_error
    const uint8_t *map
    uint64_t map_pages
    size_t page_bytes
    uint64_t pages      # number of the next page of the copy
    uint64_t pages_end  # total pages of the copy
    uint8_t *chunk      # output buffer
    size_t filled
    uint8_t *levels     # a page for each level of the trees


cdef uint64_t corrupt(Job *job) noexcept nogil:
    job.map_error = MDB_CORRUPTED
    return NO_PAGE


cdef void pause(Job *job, int64_t until) noexcept nogil:
    cdef int64_t left = until - <int64_t> meter_now_ns()
    while left > 0 and not job.stopped:
        usleep(min(left, <int64_t>STOP_NS) // 1000)
        left = until - <int64_t> meter_now_ns()


cdef int write_all(Job *job, const uint8_t *p, size_t n) noexcept nogil:
    cdef ssize_t done
    while n:
        done = write(job.out, p, n)
        if done < 0:
            if errno == EINTR:
                continue
            return errno
        p += done
        n -= <size_t>done
    return 0


cdef void write_back(Job *job, int64_t n) noexcept nogil:
    """Starts writeback of the last chunk and waits for the chunk one window earlier.

    These are only hints, so errors are ignored.
    """
    cdef int64_t at = <int64_t>job.copied - n
    sync_file_range(job.out, at, n, SYNC_FILE_RANGE_WRITE)
    at -= WINDOW_BYTES
    if at >= 0:
        sync_file_range(
            job.out, at, n,
            SYNC_FILE_RANGE_WAIT_BEFORE | SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER,
        )


cdef int flush(Job *job) noexcept nogil:
    """Writes the buffered chunk. Returns -1 if the copy was stopped or has failed."""
    cdef size_t n = job.filled
    job.filled = 0
    if job.stopped:
        return -1
    job.file_error = write_all(job, job.chunk, n)
    if job.file_error:
        return -1
    job.crc = kv_crc32c(job.crc, job.chunk, n)
    job.copied += n
    if job.writes_back:
        write_back(job, <int64_t>n)
    if job.rate:
        pause(job, job.started + <int64_t>(job.copied * 1e9 / job.rate))
    return 0


cdef uint64_t put_run(Job *job, const uint8_t *first, size_t used, uint64_t pages) noexcept nogil:
    """Copies consecutive pages, zeroed after `used` bytes. Returns their new number, or NO_PAGE."""
    cdef uint64_t number = job.pages
    cdef size_t size = pages * job.page_bytes, done = 0, n, data
    cdef uint8_t *at
    job.pages += pages
    if job.pages > job.pages_end:
        return corrupt(job)             # some pages are referenced twice
    while done < size:
        if job.filled == CHUNK_BYTES and flush(job) < 0:
            return NO_PAGE
        n = min(CHUNK_BYTES - job.filled, size - done)
        data = min(n, used)
        at = job.chunk + job.filled
        memcpy(at, first + done, data)
        memset(at + data, 0, n - data)
        if done == 0:
            memcpy(at, &number, 8)
        used -= data
        done += n
        job.filled += n
    return number


cdef const uint8_t *page_at(Job *job, uint64_t number, uint16_t kinds) noexcept nogil:
    """Returns a page of the map, or NULL if it does not exist or is of another kind."""
    if number < 2 or number >= job.map_pages:
        return NULL
    cdef const uint8_t *page = job.map + number * job.page_bytes
    return page if kv_load_u16(page + FLAGS_AT) & kinds else NULL


cdef inline uint64_t child_of(const uint8_t *node) noexcept nogil:
    return kv_load_u32(node) | <uint64_t>kv_load_u16(node + 4) << 32


cdef uint64_t put_value(Job *job, uint64_t number, size_t size) noexcept nogil:
    """Copies a value's overflow pages. It may have spare pages if it was longer before."""
    cdef const uint8_t *page = page_at(job, number, P_OVERFLOW)
    if page == NULL:
        return corrupt(job)
    cdef uint64_t pages = kv_load_u32(page + LOWER_AT)
    size += PAGE_HEAD_BYTES
    if size > pages * job.page_bytes or pages > job.map_pages - number:
        return corrupt(job)
    return put_run(job, page, size, pages)


cdef uint64_t put_tree(Job *job, uint64_t root, int level) noexcept nogil:
    """Copies a tree, children before their parent. Returns the root's new number, or NO_PAGE."""
    cdef uint8_t *page = job.levels + <size_t>level * job.page_bytes
    cdef const uint8_t *stored = page_at(job, root, P_BRANCH | P_LEAF)
    cdef size_t lower, upper, i, at, data, size
    cdef uint8_t *node
    cdef uint16_t flags
    cdef uint64_t child
    if stored == NULL:
        return corrupt(job)
    memcpy(page, stored, job.page_bytes)
    lower = kv_load_u16(page + LOWER_AT)
    upper = kv_load_u16(page + UPPER_AT)
    if level + 1 == DEPTH_MAX or lower < PAGE_HEAD_BYTES or lower > upper or upper > job.page_bytes:
        return corrupt(job)
    memset(page + lower, 0, upper - lower)
    for i in range(PAGE_HEAD_BYTES, lower, 2):
        at = kv_load_u16(page + i)
        if at < upper or at + NODE_HEAD_BYTES > job.page_bytes:
            return corrupt(job)
        node = page + at
        if kv_load_u16(page + FLAGS_AT) & P_BRANCH:
            child = put_tree(job, child_of(node), level + 1)
            if child == NO_PAGE:
                return NO_PAGE
            memcpy(node, &child, 6)
            continue
        flags = kv_load_u16(node + 4)
        if not flags:
            continue
        size = kv_load_u32(node)
        data = at + NODE_HEAD_BYTES + kv_load_u16(node + 6)
        if data + (8 if flags == F_BIG else TREE_BYTES) > job.page_bytes:
            return corrupt(job)
        if flags == F_BIG:
            child = put_value(job, kv_load_u64(page + data), size)
        elif flags == F_TREE:
            data += ROOT_AT
            child = kv_load_u64(page + data)
            if child == NO_PAGE:
                continue        # an empty tree
            child = put_tree(job, child, level + 1)
        else:
            return corrupt(job)
        if child == NO_PAGE:
            return NO_PAGE
        memcpy(page + data, &child, 8)
    return put_run(job, page, job.page_bytes, 1)


cdef MDB_txn *open_snapshot(Job *job, uint8_t *meta) noexcept nogil:
    """Starts a read transaction and copies its meta page. Returns NULL on failure or stop().

    The second commit after the snapshot overwrites its meta page. So the copy is only trusted if
    the other meta page shows no newer commit.
    """
    cdef MDB_txn *txn
    cdef const uint8_t *own
    cdef const uint8_t *other
    cdef uint64_t number
    while not job.stopped:
        job.map_error = mdb_txn_begin(job.env.env, NULL, MDB_RDONLY, &txn)
        if job.map_error:
            return NULL
        number = mdb_txn_id(txn)
        own = job.map + (number & 1) * job.page_bytes
        other = job.map + (~number & 1) * job.page_bytes
        memcpy(meta, own, job.page_bytes)
        full_barrier()
        if kv_load_u64(meta + TXN_AT) == number and kv_load_u64(other + TXN_AT) <= number:
            if kv_load_u32(meta + VERSION_AT) == 1:
                return txn
            mdb_txn_abort(txn)
            job.map_error = MDB_VERSION_MISMATCH
            return NULL
        mdb_txn_abort(txn)
    return NULL


cdef uint64_t pages_of(const uint8_t *tree) noexcept nogil:
    return kv_load_u64(tree + 8) + kv_load_u64(tree + 16) + kv_load_u64(tree + 24)


cdef int count_trees(Job *job, uint64_t root, int level) noexcept nogil:
    """Adds the sizes of all named trees to job.pages_end. Returns -1 if the map is corrupt."""
    cdef const uint8_t *page = page_at(job, root, P_BRANCH | P_LEAF)
    cdef const uint8_t *node
    cdef size_t i
    if page == NULL or level == DEPTH_MAX:
        corrupt(job)
        return -1
    for i in range(PAGE_HEAD_BYTES, kv_load_u16(page + LOWER_AT), 2):
        if i + 2 > job.page_bytes:
            break       # put_tree reports the damage
        node = page + kv_load_u16(page + i)
        if node + NODE_HEAD_BYTES > page + job.page_bytes:
            break
        if kv_load_u16(page + FLAGS_AT) & P_BRANCH:
            if count_trees(job, child_of(node), level + 1) < 0:
                return -1
        elif kv_load_u16(node + 4) == F_TREE:
            node += NODE_HEAD_BYTES + kv_load_u16(node + 6)
            if node + TREE_BYTES > page + job.page_bytes:
                break
            job.pages_end += pages_of(node)
    return 0


cdef void put_metas(Job *job, uint8_t *meta) noexcept nogil:
    """Writes both meta pages. The copy has no free pages, and its root is its last page."""
    cdef uint64_t last = job.pages_end - 1
    cdef uint64_t txn
    memset(meta + FREE_TREE_AT + 6, 0, ROOT_AT - 6)     # keeps the map's page size and flags
    memcpy(meta + FREE_TREE_AT + ROOT_AT, &NO_PAGE, 8)
    if kv_load_u64(meta + MAIN_TREE_AT + ROOT_AT) != NO_PAGE:
        memcpy(meta + MAIN_TREE_AT + ROOT_AT, &last, 8)
    memcpy(meta + LAST_PAGE_AT, &last, 8)
    for txn in range(2):
        memcpy(meta + TXN_AT, &txn, 8)
        put_run(job, meta, TXN_AT + 8, 1)


cdef void *copy_map(void *arg) noexcept nogil:
    cdef Job *job = <Job *>arg
    setpriority(PRIO_PROCESS, 0, job.nice)      # on Linux this affects only the calling thread
    job.started = <int64_t> meter_now_ns()
    cdef uint8_t *meta = job.levels
    cdef MDB_txn *txn = open_snapshot(job, meta)
    if txn == NULL:
        return NULL
    job.map_pages = kv_load_u64(meta + LAST_PAGE_AT) + 1
    cdef uint64_t root = kv_load_u64(meta + MAIN_TREE_AT + ROOT_AT)
    job.pages_end = 2 + pages_of(meta + MAIN_TREE_AT)
    if root == NO_PAGE or count_trees(job, root, 0) == 0:
        put_metas(job, meta)
        if (root == NO_PAGE or put_tree(job, root, 0) != NO_PAGE) and job.pages != job.pages_end:
            corrupt(job)
        if not job.map_error and not job.file_error:
            flush(job)
    mdb_txn_abort(txn)
    return NULL


cdef int run_thread(Job *job) noexcept nogil:
    """Runs the copy in a thread with all signals blocked. Returns the result of pthread_create."""
    cdef pthread_t thread
    cdef int rc = start_thread(&thread, copy_map, job)
    if rc == 0:
        pthread_join(thread, NULL)
    return rc


cdef class MapCopy:
    """One copy of `store` into the open file `out`, limited to `bytes_per_second` (0: no limit).

    Turn `writes_back` off for a file that will soon be deleted; the kernel then writes it when it
    chooses. At the default `nice`, a copy takes 20 times as long or more if no core is idle.
    """

    cdef Job job
    cdef LmdbStore store

    def __cinit__(
        self, LmdbStore store not None, int out, uint64_t bytes_per_second=0,
        bint writes_back=True, int nice=10
    ):
        self.store = store
        self.job.env = &store.lm
        self.job.out = out
        self.job.rate = bytes_per_second
        self.job.writes_back = writes_back
        self.job.nice = nice

    def run(self):
        """Copies the map. Returns False if it was stopped. Blocking, without the GIL.

        Errors: StoreError, DiskError.
        """
        cdef int rc
        self.store.need()
        cdef bytearray buffers = bytearray(CHUNK_BYTES + DEPTH_MAX * self.store.lm.page_bytes)
        self.job.chunk = buffers
        self.job.levels = self.job.chunk + CHUNK_BYTES
        pthread_mutex_lock(&self.store.lm.lock)
        self.store.lm.copies += 1           # keeps the mapping from moving
        self.job.map = <const uint8_t *>self.store.lm.address
        pthread_mutex_unlock(&self.store.lm.lock)
        self.job.page_bytes = self.store.lm.page_bytes
        with nogil:
            rc = run_thread(&self.job) if self.job.map != NULL else ENOMEM
            pthread_mutex_lock(&self.store.lm.lock)
            self.store.lm.copies -= 1
            pthread_mutex_unlock(&self.store.lm.lock)
            self.job.ended = 1
        if self.job.stopped:
            return False
        if rc:
            raise StoreError(f"{self.store.path}: cannot start the copy thread: {os.strerror(rc)}")
        if self.job.file_error:
            raise DiskError(f"copy of {self.store.path}: {os.strerror(self.job.file_error)}")
        self.store.check(self.job.map_error, "copy")
        return True

    def wait_started(self, double seconds):
        """Waits until the first pages are written, which means that the snapshot is chosen.

        Returns False on a timeout or if the copy ended before that. Blocking, without the GIL.
        """
        cdef int64_t until = <int64_t> meter_now_ns() + <int64_t>(seconds * 1e9)
        with nogil:
            while not self.job.copied and not self.job.ended and <int64_t> meter_now_ns() < until:
                usleep(POLL_US)
        return self.job.copied > 0

    def stop(self):
        """Makes run() return soon. Any thread may call it."""
        self.job.stopped = 1

    @property
    def crc(self):
        """CRC32C of the bytes written so far."""
        return self.job.crc

    @property
    def copied(self):
        """Bytes written so far."""
        return self.job.copied
