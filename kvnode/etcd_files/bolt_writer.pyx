"""Writes a bbolt file in one pass from sorted entries. See bolt_format.pxd for the format.

A page is written as soon as the next entry does not fit, and always before its parent, so only one
page per level is in memory. The meta pages at the start of the file refer to its last page. A
caller therefore adds everything twice: first to a writer that only counts pages, then to one that
writes them.

Invariants:
1. Every page but the last of its level has at least two entries. Long entries use overflow pages.
2. Counting and writing assign the same page numbers.

Modifying a file, free pages and inline buckets are not supported.
"""

from libc.stdint cimport uint8_t
from libc.string cimport memcpy, memset

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_buf_free, kv_buf_grow
from kvnode._core.bytes.slices cimport append_bytes, bytes_of, slice_of
from kvnode.etcd_snapshot.bolt_format cimport (
    BOLT_BRANCH,
    BOLT_BUCKET,
    BOLT_BUCKET_BYTES,
    BOLT_FREE,
    BOLT_HEAD_BYTES,
    BOLT_LEAF,
    BOLT_MAGIC,
    BOLT_META,
    BOLT_META_PAGES,
    BOLT_VERSION,
    BoltMeta,
    BranchEntry,
    LeafEntry,
    PageHeader,
    meta_checksum,
)

cdef enum:
    FREELIST_PAGE = 2  # follows the two meta pages


cdef inline void shift_offset(uint8_t *entry, int height, size_t n) noexcept nogil:
    if height:
        (<BranchEntry *>entry).offset += n
    else:
        (<LeafEntry *>entry).offset += n


cdef class BoltWriter:
    """Counts pages. Given `plan`, a finished counting writer, it writes them instead.

    For each bucket in order, `add` its entries and call `end_bucket`. Then call `finish`.
    With `switch_tree`, a later bucket can get its entries early. The exporter fills the bucket of
    revision metadata that way, while it walks the records for the bucket "key".
    """

    def __cinit__(self, BoltWriter plan=None):
        self.counting = plan is None
        self.next = FREELIST_PAGE + 1
        self.roots = {}
        self.tree = &self.trees[0]
        if plan is None:
            return
        for number in range(<int>BOLT_META_PAGES):
            meta = <BoltMeta *>self.new_page(
                PageHeader(number=number, kind=BOLT_META, count=0, overflow=0)
            )
            # bbolt expects transaction t in page t % 2.
            meta[0] = BoltMeta(
                magic=BOLT_MAGIC,
                version=BOLT_VERSION,
                page_bytes=PAGE_BYTES,
                zero=0,
                root=plan.root,
                sequence=0,
                freelist=FREELIST_PAGE,
                pages=plan.next,
                transaction=2 - number,
                checksum=0,
            )
            meta.checksum = meta_checksum(meta)
        self.new_page(PageHeader(number=FREELIST_PAGE, kind=BOLT_FREE, count=0, overflow=0))

    def __dealloc__(self):
        cdef int tree, height
        for tree in range(2):
            for height in range(LEVELS_MAX):
                kv_buf_free(&self.trees[tree].levels[height].heads)
                kv_buf_free(&self.trees[tree].levels[height].data)
        kv_buf_free(&self.out)

    cdef int add(self, kv_slice key, kv_slice value, uint32_t flags=0) except -1 nogil:
        """Adds the next entry in key order. A counting writer only reads the lengths."""
        cdef LeafEntry entry = LeafEntry(
            flags=flags, offset=0, key_bytes=key.n, value_bytes=value.n
        )
        self.add_entry(height=0, entry=<uint8_t *>&entry, key=key, value=value)

    cdef void switch_tree(self) noexcept nogil:
        """Continues with the other open bucket. The pages of the two are mixed in the file."""
        self.tree = &self.trees[1] if self.tree == &self.trees[0] else &self.trees[0]

    cdef end_bucket(self, bytes name):
        self.roots[name] = self.end_tree()

    cdef finish(self):
        """Adds the tree of buckets, which completes the file."""
        for name, root in self.roots.items():
            # A bucket's header is its root page, followed by a sequence number of 0.
            header = root.to_bytes(BOLT_BUCKET_BYTES, "little")
            self.add(slice_of(name), slice_of(header), BOLT_BUCKET)
        self.root = self.end_tree()

    cdef bytes take(self):
        """Returns the bytes written since the last call."""
        chunk = bytes_of(kv_slice(self.out.p, self.out.n))
        kv_buf_clear(&self.out)
        return chunk

    cdef uint8_t *new_page(self, PageHeader header) except NULL nogil:
        """Appends a zeroed page with its overflow pages, and returns the end of its header."""
        cdef size_t size = (1 + <size_t>header.overflow) * PAGE_BYTES
        cdef uint8_t *page = kv_buf_grow(&self.out, size)
        if page == NULL:
            with gil:
                raise MemoryError
        memset(page, 0, size)
        memcpy(page, &header, BOLT_HEAD_BYTES)
        return page + BOLT_HEAD_BYTES

    cdef int add_entry(
        self, int height, uint8_t *entry, kv_slice key, kv_slice value
    ) except -1 nogil:
        """Adds an entry to a level, after closing the level's page if it is full."""
        # This only protects the array `levels`. The large buckets have short keys, so their branch
        # pages have over 100 children, and no file gets this deep.
        if height == LEVELS_MAX:
            with gil:
                raise MemoryError
        cdef OpenPage *level = &self.tree.levels[height]
        # The two further headers are the page's own and that of the new entry.
        cdef size_t used_bytes = BOLT_HEAD_BYTES * (2 + <size_t>level.count) + level.bytes
        self.tree.top = max(self.tree.top, height)
        # A page takes two entries even if they overflow it (invariant 1). With one long key in each
        # page, every level would need as many pages as the level below it.
        if level.count >= 2 and used_bytes + key.n + value.n > PAGE_BYTES:
            self.close_page(height, is_root=False)
        if level.count == 0:
            level.first_key_bytes = key.n
        if not self.counting:
            shift_offset(entry, height, level.bytes)
            append_bytes(&level.heads, entry, BOLT_HEAD_BYTES)
            append_bytes(&level.data, key.p, key.n)
            append_bytes(&level.data, value.p, value.n)
        level.count += 1
        level.bytes += key.n + value.n

    cdef uint64_t close_page(self, int height, bint is_root) except 0 nogil:
        """Writes a level's open page, links it from its parent, and returns its number."""
        cdef OpenPage *level = &self.tree.levels[height]
        cdef size_t i
        cdef size_t heads = BOLT_HEAD_BYTES * <size_t>level.count
        cdef uint32_t overflow = (BOLT_HEAD_BYTES + heads + level.bytes - 1) // PAGE_BYTES
        cdef BranchEntry link = BranchEntry(
            offset=0, key_bytes=level.first_key_bytes, child=self.next
        )
        if not self.counting:
            body = self.new_page(
                PageHeader(self.next, BOLT_BRANCH if height else BOLT_LEAF, level.count, overflow),
            )
            if level.count:
                memcpy(body, level.heads.p, heads)
            if level.data.n:  # an empty buffer may be NULL, which memcpy never allows
                memcpy(body + heads, level.data.p, level.data.n)
            # The offsets count from the start of the data, but bbolt counts from each entry's own
            # header. That distance is known only now, with the number of headers.
            for i in range(level.count):
                shift_offset(body + i * BOLT_HEAD_BYTES, height, heads - i * BOLT_HEAD_BYTES)
        self.next += 1 + overflow
        # The parent's entry has this page's first key. Adding it may close the parent too.
        if not is_root:
            self.add_entry(
                height + 1,
                <uint8_t *>&link,
                kv_slice(level.data.p, level.first_key_bytes),
                kv_slice(NULL, 0),
            )
        level.count = 0
        level.bytes = 0
        kv_buf_clear(&level.heads)
        kv_buf_clear(&level.data)
        return link.child

    cdef uint64_t end_tree(self) except 0:
        """Closes all open pages and returns the number of the root page."""
        cdef int height = 0
        while height < self.tree.top:  # closing a page may add a level
            self.close_page(height, is_root=False)
            height += 1
        self.tree.top = 0
        return self.close_page(height, is_root=True)
