"""Writes a bbolt file in one pass from sorted entries. See bolt_format.pxd for the format.

Caller: exporter.pyx. A page is written as soon as the next entry does not fit, and always before
its parent, so only one page per level is in memory. The meta pages at the start of the file refer
to its last page. A caller therefore adds everything twice: first to a writer that only counts
pages, then to one that writes them.

Invariants:
1. Every page but the last of its level has at least two entries. Long entries use overflow pages.
2. Counting and writing assign the same page numbers.

Modifying a file, free pages and inline buckets are not supported.
"""

from libc.stdint cimport uint8_t
from libc.string cimport memcpy, memset

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_buf_free, kv_buf_grow
from kvnode._core.bytes.slices cimport append_bytes, bytes_of, slice_of
from kvnode._core.etcd_files.bolt_format cimport (
    BOLT_BRANCH,
    BOLT_BUCKET,
    BOLT_BUCKET_BYTES,
    BOLT_FREE,
    BOLT_HEAD_BYTES,
    BOLT_LEAF,
    BOLT_MAGIC,
    BOLT_META,
    BOLT_VERSION,
    BoltMeta,
    BranchEntry,
    LeafEntry,
    PageHeader,
    fnv1a,
)

cdef enum:
    FREELIST_PAGE = 2  # follows the two meta pages


cdef class BoltWriter:
    """Counts pages. Given `plan`, a finished counting writer, it writes them instead.

    For each bucket in order, `add` its entries and call `end_bucket`. Then call `finish`.
    """

    def __cinit__(self, BoltWriter plan=None):
        self.counting = plan is None
        self.next = FREELIST_PAGE + 1
        self.roots = {}
        if plan is None:
            return
        for number in range(2):
            meta = <BoltMeta *>new_page(self, PageHeader(number, BOLT_META, 0, 0))
            # bbolt expects transaction t in page t % 2.
            meta[0] = BoltMeta(
                BOLT_MAGIC,
                BOLT_VERSION,
                PAGE_BYTES,
                0,
                plan.root,
                0,
                FREELIST_PAGE,
                plan.next,
                2 - number,
                0,
            )
            meta.checksum = fnv1a(meta, sizeof(BoltMeta) - 8)
        new_page(self, PageHeader(FREELIST_PAGE, BOLT_FREE, 0, 0))

    def __dealloc__(self):
        cdef int i
        for i in range(LEVELS_MAX):
            kv_buf_free(&self.levels[i].heads)
            kv_buf_free(&self.levels[i].data)
        kv_buf_free(&self.out)

    cdef int add(self, kv_slice key, kv_slice value, uint32_t flags=0) except -1 nogil:
        """Adds the next entry in key order. A counting writer only reads the lengths."""
        cdef LeafEntry entry = LeafEntry(flags, 0, key.n, value.n)
        add_entry(self, 0, <uint8_t *>&entry, key, value)

    cdef end_bucket(self, bytes name):
        self.roots[name] = end_tree(self)

    cdef finish(self):
        """Adds the tree of buckets, which completes the file."""
        for name, root in self.roots.items():
            header = root.to_bytes(BOLT_BUCKET_BYTES, "little")
            self.add(slice_of(name), slice_of(header), BOLT_BUCKET)
        self.root = end_tree(self)

    cdef bytes take(self):
        """Returns the bytes written since the last call."""
        chunk = bytes_of(kv_slice(self.out.p, self.out.n))
        kv_buf_clear(&self.out)
        return chunk


cdef uint8_t *new_page(BoltWriter writer, PageHeader header) except NULL nogil:
    """Appends a zeroed page with its overflow pages, and returns the end of its header."""
    cdef size_t size = (1 + <size_t>header.overflow) * PAGE_BYTES
    cdef uint8_t *page = kv_buf_grow(&writer.out, size)
    if page == NULL:
        with gil:
            raise MemoryError
    memset(page, 0, size)
    memcpy(page, &header, BOLT_HEAD_BYTES)
    return page + BOLT_HEAD_BYTES


cdef inline void shift_offset(uint8_t *entry, int height, size_t n) noexcept nogil:
    if height:
        (<BranchEntry *>entry).offset += n
    else:
        (<LeafEntry *>entry).offset += n


cdef int add_entry(
    BoltWriter writer, int height, uint8_t *entry, kv_slice key, kv_slice value
) except -1 nogil:
    """Adds an entry to a level, after closing the level's page if it is full."""
    if height == LEVELS_MAX:
        with gil:
            raise MemoryError
    cdef Level *level = &writer.levels[height]
    cdef size_t used = BOLT_HEAD_BYTES * (2 + <size_t>level.count) + level.bytes
    writer.top = max(writer.top, height)
    if level.count >= 2 and used + key.n + value.n > PAGE_BYTES:
        close_page(writer, height, is_root=False)
    if level.count == 0:
        level.first_key = key.n
    if not writer.counting:
        shift_offset(entry, height, level.bytes)
        append_bytes(&level.heads, entry, BOLT_HEAD_BYTES)
        append_bytes(&level.data, key.p, key.n)
        append_bytes(&level.data, value.p, value.n)
    level.count += 1
    level.bytes += key.n + value.n


cdef uint64_t close_page(BoltWriter writer, int height, bint is_root) except 0 nogil:
    """Writes a level's open page, links it from its parent, and returns its number."""
    cdef Level *level = &writer.levels[height]
    cdef size_t i, heads = BOLT_HEAD_BYTES * <size_t>level.count
    cdef uint32_t overflow = (BOLT_HEAD_BYTES + heads + level.bytes - 1) // PAGE_BYTES
    cdef BranchEntry link = BranchEntry(0, level.first_key, writer.next)
    if not writer.counting:
        body = new_page(
            writer,
            PageHeader(writer.next, BOLT_BRANCH if height else BOLT_LEAF, level.count, overflow),
        )
        if level.count:
            memcpy(body, level.heads.p, heads)
            memcpy(body + heads, level.data.p, level.data.n)
        for i in range(level.count):
            shift_offset(body + i * BOLT_HEAD_BYTES, height, heads - i * BOLT_HEAD_BYTES)
    writer.next += 1 + overflow
    if not is_root:
        add_entry(
            writer,
            height + 1,
            <uint8_t *>&link,
            kv_slice(level.data.p, level.first_key),
            kv_slice(NULL, 0),
        )
    level.count = level.bytes = level.heads.n = level.data.n = 0
    return link.child


cdef uint64_t end_tree(BoltWriter writer) except 0:
    """Closes all open pages and returns the number of the root page."""
    cdef int height = 0
    while height < writer.top:  # closing a page may add a level
        close_page(writer, height, is_root=False)
        height += 1
    writer.top = 0
    return close_page(writer, height, is_root=True)
