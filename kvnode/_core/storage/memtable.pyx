"""Memtable: recent changes to all trees, in shared memory. One process writes, and any may read.

A commit in LMDB rewrites several pages, even for one small key. So changes collect in a memtable,
which layered_store.pyx puts in front of the database. When the table has grown, it is frozen, and
then flushed to LMDB in one transaction (docs/internals/memtable.md).

A table is a sparse memory file, so only the bytes in use take memory. It has four parts:

    header     one page: MemtableHeader in memtable.pxd
    buckets    a hash index over (tree, key), for point reads
    nodes      one per key. The nodes of a tree form a skip list, for scans and for the flush
    versions   the values of each key, newest first, and a Commit after each transaction

Skip-list nodes are stored apart from values, so that a search touches few pages. Both parts only
grow. A version's offset is therefore also its age: a reader's snapshot is the offset of a Commit,
and it skips the versions after it. A scan steps through nodes, so a hot key costs it no more than
any other. An offset is stored as a `Ref`, which counts in UNIT_BYTES from the start of its part. 0
means none.

Invariants:
 T1 Whatever a reader can reach is complete. The writer fills in a node or a Commit, and then links
    it with a release store. Readers follow links with acquire loads, and take no locks.
 T2 A value never changes after the Commit that follows it, and no byte is ever reused.
 T3 The writer may die at any instruction. The table is then as of its last Commit.
 T4 Only the process that created a table maps it writable.
 T5 The bytes in use never exceed `limit_bytes`.

tests/unit/core/storage/test_memtable.py checks each of them.
"""

import os

from libc.errno cimport ENOMEM, errno
from libc.string cimport memcmp, memcpy
from posix.mman cimport MAP_FAILED, MAP_SHARED, PROT_READ, PROT_WRITE, mmap, munmap

from kvnode._core.bytes.buf cimport kv_load_be64, kv_load_u64, kv_slice_cmp
from kvnode._core.storage.store cimport (
    STATUS_FAILED,
    STATUS_NOT_FOUND,
    STATUS_OK,
    TREE_REVS,
    Status,
    StoreTxn,
    store_append,
    store_cursor_open,
    store_delete,
    store_put,
)
from kvnode._core.storage.store_txn cimport WriteTxn

from kvnode.base.system.address_space import AddressSpaceError

cdef extern from * nogil:
    """
    static inline uint64_t kv_mix(uint64_t x) {
      __uint128_t product = (__uint128_t)x * 0x9E3779B97F4A7C15u;
      return (uint64_t)product ^ (uint64_t)(product >> 64);
    }
    """
    uint64_t kv_mix(uint64_t x) noexcept

cdef enum:
    HEADER_BYTES = 4096
    BYTES_PER_BUCKET = 512  # of the capacity; a table is frozen when it is less than half full
    REVISION_BYTES = 8  # each key of TREE_REVS starts with its revision
    BUCKETS_PER_LINE = 16  # of the processor's cache

# A descent through a skip list.
ctypedef struct SkipListSearch:
    kv_slice key
    int level  # negative when the search has ended
    SkipListNode *node  # is below `key`
    SkipListNode *candidate  # follows `node` on this level
    SkipListNode *after  # is not below `key`
    SkipListNode *before[HEIGHT_MAX]  # the last node below `key` on each finished level

CAPACITY_BYTES_MAX = 16 << 30  # half of what a Ref can address


cdef inline uint64_t rounded(uint64_t size) noexcept nogil:
    return (size + UNIT_BYTES - 1) // UNIT_BYTES * UNIT_BYTES


cdef inline uint64_t used_bytes(const MappedTable *table) noexcept nogil:
    return (
        HEADER_BYTES
        + (<uint64_t>table.bucket_mask + 1) * sizeof(Ref)
        + table.header.node_bytes
        + table.header.version_bytes
    )


# --- reading --------------------------------------------------------------------------------------

cdef uint32_t hash_of(const MappedTable *table, int tree, kv_slice key) noexcept nogil:
    """The seed keeps clients from choosing keys that collide.

    Records are written and collected in the order of their revisions. So consecutive revisions get
    adjacent buckets, and most of them don't have to wait for memory.
    """
    cdef uint64_t state = kv_mix(table.seed + (key.n << 8 | tree))
    cdef uint64_t last = 0
    cdef uint64_t revision = 0
    cdef size_t at = 0
    if tree == TREE_REVS and key.n >= REVISION_BYTES:
        revision = kv_load_be64(key.p)
        state = kv_mix(state ^ (revision // BUCKETS_PER_LINE))
        key = kv_slice(key.p + REVISION_BYTES, key.n - REVISION_BYTES)
    while at + 8 < key.n:
        state = kv_mix(state ^ kv_load_u64(key.p + at))
        at += 8
    if key.n >= 8:
        last = kv_load_u64(key.p + key.n - 8)
    elif key.n:
        memcpy(&last, key.p, key.n)
    return <uint32_t>(kv_mix(kv_mix(state ^ last)) ^ (revision % BUCKETS_PER_LINE))


cdef SkipListNode *find_hashed(
    const MappedTable *table, int tree, kv_slice key, uint32_t hash
) noexcept nogil:
    cdef SkipListNode *node = node_at(table, kv_acquire(&table.buckets[hash & table.bucket_mask]))
    while node != NULL:
        if node.hash == hash and node.tree == tree and node.key_bytes == key.n:
            if memcmp(key_of(node).p, key.p, key.n) == 0:
                break
        node = node_at(table, node.next_in_bucket)
    return node


cdef SkipListNode *table_find(const MappedTable *table, int tree, kv_slice key) noexcept nogil:
    """Returns the node of `key`, or NULL."""
    return find_hashed(table, tree, key, hash_of(table, tree, key))


cdef inline void fetch_candidate(const MappedTable *table, SkipListSearch *search) noexcept nogil:
    search.candidate = node_at(table, kv_acquire(&links_of(search.node)[search.level]))
    prefetch_node(search.candidate)


cdef inline void start_search(
    const MappedTable *table, SkipListSearch *search, int tree, kv_slice key
) noexcept nogil:
    search.key = key
    search.level = HEIGHT_MAX - 1
    search.node = node_at(table, table.header.heads[tree])
    search.after = NULL
    fetch_candidate(table, search)


cdef inline bint step_search(const MappedTable *table, SkipListSearch *search) noexcept nogil:
    """Moves right or down. Returns whether the search goes on."""
    if search.level < 0:
        return False
    # `after` was already compared on a higher level, and is known not to be below the key.
    if (
        search.candidate != NULL
        and search.candidate != search.after
        and kv_slice_cmp(key_of(search.candidate), search.key) < 0
    ):
        search.node = search.candidate
    else:
        search.after = search.candidate
        search.before[search.level] = search.node
        search.level -= 1
    if search.level >= 0:
        fetch_candidate(table, search)
    return search.level >= 0


cdef SkipListNode *table_seek(const MappedTable *table, int tree, kv_slice key) noexcept nogil:
    """Returns the first node whose key is not below `key`, or NULL."""
    cdef SkipListSearch search
    start_search(table, &search, tree, key)
    while step_search(table, &search):
        pass
    return search.after


# --- writing --------------------------------------------------------------------------------------

cdef Ref allocate(MappedTable *table, uint64_t *part_bytes, uint64_t size) noexcept nogil:
    """Returns the offset of `size` zero bytes in a part, or 0 if the table is full."""
    cdef uint64_t at = part_bytes[0]
    if used_bytes(table) + rounded(size) > table.limit_bytes:
        return 0
    part_bytes[0] = at + rounded(size)
    return <Ref>(at // UNIT_BYTES)


cdef Ref new_node(MappedTable *table, int tree, kv_slice key, int height) noexcept nogil:
    cdef Ref ref = allocate(
        table, &table.header.node_bytes, sizeof(SkipListNode) + height * sizeof(Ref) + key.n
    )
    cdef SkipListNode *node = node_at(table, ref)
    if ref:
        node[0] = SkipListNode(
            hash=0, next_in_bucket=0, newest=0, key_bytes=<uint16_t>key.n, tree=tree, height=height
        )
        if key.n:
            memcpy(<void *>key_of(node).p, key.p, key.n)
    return ref


cdef int random_height(MappedTable *table) noexcept nogil:
    cdef int height = 1
    table.random += 1
    cdef uint64_t bits = kv_mix(kv_mix(table.random))
    while height < HEIGHT_MAX and bits & 3 == 0:
        height += 1
        bits >>= 2
    return height


cdef void link(MappedTable *table, SkipListNode *node, SkipListNode **before) noexcept nogil:
    """Adds the node to its skip list. On each level its position is at or after `before`.

    `before` then has the same meaning for the keys that follow the node.
    """
    cdef Ref ref = <Ref>((<uint8_t *>node - table.nodes) // UNIT_BYTES)
    cdef Ref *position
    cdef int level
    for level in range(node.height):
        # table_sort searches for all its nodes first, so others may have been linked here since.
        position = &links_of(before[level])[level]
        while position[0] and kv_slice_cmp(key_of(node_at(table, position[0])), key_of(node)) < 0:
            position = &links_of(node_at(table, position[0]))[level]
        # The node gets its own link before readers can reach it on this level (T1).
        links_of(node)[level] = position[0]
        if position[0] == 0:
            table.tails[node.tree][level] = node
        kv_release(position, ref)
        before[level] = node


cdef inline bint is_at_finger(const MappedTable *table, const SkipListNode *node) noexcept nogil:
    """Returns whether a new node belongs right after `table.finger[0]`."""
    cdef const SkipListNode *previous = table.finger[0]
    if previous == NULL or previous.tree != node.tree:
        return False
    if kv_slice_cmp(key_of(previous), key_of(node)) >= 0:
        return False
    cdef const SkipListNode *following = node_at(table, links_of(previous)[0])
    return following == NULL or kv_slice_cmp(key_of(node), key_of(following)) < 0


cdef void table_sort(MappedTable *table) noexcept nogil:
    """Adds the nodes that so far are only in the hash index to their skip lists.

    The writer calls it before it scans a tree that it has changed. A search mostly waits for
    memory, so the searches are interleaved, and their waits overlap.
    """
    cdef SkipListSearch searches[UNSORTED_MAX]
    cdef bint searching = True
    cdef int i
    for i in range(table.unsorted_count):
        start_search(table, &searches[i], table.unsorted[i].tree, key_of(table.unsorted[i]))
    while searching:
        searching = False
        for i in range(table.unsorted_count):
            searching |= step_search(table, &searches[i])
    for i in range(table.unsorted_count):
        link(table, table.unsorted[i], searches[i].before)
    if table.unsorted_count:
        table.finger = searches[table.unsorted_count - 1].before
    table.unsorted_count = 0


cdef SkipListNode *find_or_add(MappedTable *table, int tree, kv_slice key) noexcept nogil:
    """Returns the key's node, which has no versions if it is new. NULL if the table is full."""
    cdef uint32_t hash = hash_of(table, tree, key)
    # Records are keyed by revision, so each new one sorts last. Such a key needs no search.
    cdef bint is_last = kv_slice_cmp(key_of(table.tails[tree][0]), key) < 0
    cdef SkipListNode *node = NULL if is_last else find_hashed(table, tree, key, hash)
    if node != NULL:
        return node
    cdef Ref ref = new_node(table, tree, key, random_height(table))
    if ref == 0:
        return NULL
    cdef Ref *bucket = &table.buckets[hash & table.bucket_mask]
    node = node_at(table, ref)
    node.hash = hash
    node.next_in_bucket = bucket[0]
    kv_release(bucket, ref)
    if is_last:
        link(table, node, table.tails[tree])
    elif table.unsorted_count == 0 and is_at_finger(table, node):
        # Keys that arrive in order need no search either, such as the deletions of GC.
        link(table, node, table.finger)
    else:
        # The hash index finds the node at once. Its place in the skip list is searched later,
        # together with others, and at the latest by the commit.
        table.unsorted[table.unsorted_count] = node
        table.unsorted_count += 1
        if table.unsorted_count == UNSORTED_MAX:
            table_sort(table)
    return node


cdef ValueVersion *table_write(MappedTable *table, int tree, kv_slice key, int size) noexcept nogil:
    """Adds a version of `size` bytes, or a deletion if `size` is negative.

    Returns the version, whose value the caller fills in, or NULL if the table is full.
    """
    cdef SkipListNode *node = find_or_add(table, tree, key)
    if node == NULL:
        return NULL
    if node.newest > table.header.committed and version_at(table, node.newest).size == size:
        return version_at(table, node.newest)  # no reader looks at this value yet
    cdef Ref ref = allocate(table, &table.header.version_bytes, sizeof(ValueVersion) + max(size, 0))
    if ref == 0:
        return NULL
    version_at(table, ref)[0] = ValueVersion(node.newest, size)
    kv_release(&node.newest, ref)
    return version_at(table, ref)


cdef bint table_commit(MappedTable *table, const Commit *commit) noexcept nogil:
    """Shows the versions since the last commit to readers. Returns False if the table is full."""
    cdef Ref ref = allocate(table, &table.header.version_bytes, sizeof(Commit))
    if ref:
        table_sort(table)
        memcpy(<void *>commit_at(table, ref), commit, sizeof(Commit))
        kv_release(&table.header.committed, ref)
    return ref != 0


cdef void table_abort(MappedTable *table) noexcept nogil:
    """Discards the versions since the last commit. Takes time linear in the number of keys."""
    cdef SkipListNode *node
    cdef int tree
    table_sort(table)
    for tree in range(TREE_COUNT):
        node = first_node(table, tree)
        while node != NULL:
            while node.newest > table.header.committed:
                kv_release(&node.newest, version_at(table, node.newest).older)
            node = table_next(table, node)


# --- flushing -------------------------------------------------------------------------------------

cdef Status find_from(StoreTxn txn, int tree, kv_slice key) noexcept nogil:
    """Returns STATUS_NOT_FOUND if all keys of the tree are below `key`."""
    cdef void *cursor
    cdef kv_slice later_key, value
    cdef Status status = store_cursor_open(txn, tree, &cursor)
    if status == STATUS_OK:
        status = txn.ops.cursor_seek(cursor, key, kv_slice(NULL, 0), &later_key, &value)
        txn.ops.cursor_close(cursor)
    return status


cdef Status write_tree(const MappedTable *table, int tree, StoreTxn txn) noexcept nogil:
    """Writes the newest committed version of each key, in key order."""
    cdef Ref commit = kv_acquire(&table.header.committed)
    cdef const SkipListNode *node = first_node(table, tree)
    cdef const ValueVersion *version
    cdef bint appending = False  # an append needs no search, and fills the pages completely
    cdef Status status = STATUS_OK
    cdef uint8_t *space
    while node != NULL and status != STATUS_FAILED:
        # NULL means that no write of this key was committed. A negative size is a deletion.
        version = visible(table, node, commit)
        if version != NULL and version.size >= 0:
            # Once a key is above all keys of the store's tree, so are the keys after it.
            if tree == TREE_REVS and not appending:
                appending = find_from(txn, tree, key_of(node)) == STATUS_NOT_FOUND
            if appending:
                status = store_append(txn, tree, key_of(node), version.size, &space)
                if status == STATUS_OK:
                    memcpy(space, value_of(version).p, version.size)
            else:
                status = store_put(txn, tree, key_of(node), value_of(version))
        elif version != NULL and not appending:
            # While appending there is nothing to delete. STATUS_NOT_FOUND is no failure here: the
            # key may have been both put and deleted in this table.
            status = store_delete(txn, tree, key_of(node))
        node = table_next(table, node)
    return status


# --- the object -----------------------------------------------------------------------------------

cdef uint64_t bucket_count(uint64_t capacity_bytes):
    return 1 << max(1, int(capacity_bytes // BYTES_PER_BUCKET - 1).bit_length())


cdef class Memtable:
    """Maps the table in the memory file `fd`, read-only. The caller may then close `fd`.

    capacity_bytes: if not 0, formats the empty file as a writable table of at most this size.
    seed: a secret random number for the new table's hash function and skip lists.
    Errors: AddressSpaceError, OSError.
    """

    def __cinit__(self, int fd, uint64_t capacity_bytes=0, uint64_t seed=0):
        cdef MappedTable *table = &self.table
        cdef int protection = PROT_READ
        assert capacity_bytes <= CAPACITY_BYTES_MAX
        if capacity_bytes:
            protection |= PROT_WRITE
            bucket_bytes = bucket_count(capacity_bytes) * sizeof(Ref)
            # The nodes and the versions each get room for the whole capacity.
            os.ftruncate(fd, HEADER_BYTES + bucket_bytes + 2 * rounded(capacity_bytes))
        file = os.fstat(fd)
        self.inode = file.st_ino
        cdef void *address = mmap(NULL, file.st_size, protection, MAP_SHARED, fd, 0)
        if address == MAP_FAILED:
            if errno == ENOMEM:
                raise AddressSpaceError("a memtable", file.st_size)
            raise OSError(errno, f"can't map a memtable: {os.strerror(errno)}")
        self.mapped_bytes = file.st_size
        table.header = <MemtableHeader *>address
        if capacity_bytes:
            table.header.capacity_bytes = capacity_bytes
            table.header.seed = seed
        # Readers and the writer compute the same layout from the header.
        table.seed = table.random = table.header.seed
        table.bucket_mask = bucket_count(table.header.capacity_bytes) - 1
        table.buckets = <Ref *>(<uint8_t *>address + HEADER_BYTES)
        table.nodes = <uint8_t *>(table.buckets + table.bucket_mask + 1)
        table.versions = table.nodes + rounded(table.header.capacity_bytes)
        if capacity_bytes:
            add_heads(table)

    def __dealloc__(self):
        if self.mapped_bytes:
            with nogil:  # the last process to unmap a table frees it, which takes milliseconds
                munmap(self.table.header, self.mapped_bytes)

    cdef void limit_to(self, uint64_t limit_bytes) noexcept:
        """Makes the table count as full at this size."""
        self.table.limit_bytes = limit_bytes

    @property
    def used_bytes(self):
        """The memory that the table takes at most."""
        return used_bytes(&self.table)

    @property
    def has_changes(self):
        """Whether a transaction was committed."""
        return kv_acquire(&self.table.header.committed) != 0

    def write_to(self, WriteTxn txn not None):
        """Writes all committed changes to another store. Doing so twice in a row is harmless.

        Blocking, without the GIL. Errors: StoreError.
        """
        cdef int tree
        cdef Status status = STATUS_OK
        txn.require_open()
        with nogil:
            for tree in range(TREE_COUNT):
                if status != STATUS_FAILED:
                    status = write_tree(&self.table, tree, txn.txn)
        txn.raise_if_failed(status)


cdef int add_heads(MappedTable *table) except -1:
    """Starts each tree's skip list with a node whose empty key is below all others."""
    cdef int tree, level
    table.limit_bytes = table.header.capacity_bytes
    table.header.node_bytes = table.header.version_bytes = UNIT_BYTES  # offset 0 means none
    for tree in range(TREE_COUNT):
        table.header.heads[tree] = new_node(table, tree, kv_slice(NULL, 0), HEIGHT_MAX)
        assert table.header.heads[tree], "the capacity is too small"
        for level in range(HEIGHT_MAX):
            table.tails[tree][level] = node_at(table, table.header.heads[tree])
