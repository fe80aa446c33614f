"""Reads a bbolt file page by page in bounded memory. See bolt_format.pxd for the format.

The input is untrusted: it may be a truncated download or come from a disk that lost a sector.

Invariants:
1. Every length and offset is checked before use. Corruption only ever raises CorruptionError.
2. Keys must increase strictly, and a walk reads no more pages than the file has, so it terminates.
3. A walk holds one page per level in memory, including its overflow pages.

There is no lookup by key, because buckets are always read in full.
"""

import os

from libc.errno cimport EINTR, errno
from libc.stdint cimport uint8_t
from posix.unistd cimport pread

from kvnode._core.bytes.buf cimport (
    kv_buf_clear,
    kv_buf_free,
    kv_buf_need,
    kv_load_u64,
    kv_slice_cmp,
)
from kvnode._core.bytes.slices cimport append_bytes, bytes_of
from kvnode.etcd_snapshot.bolt_format cimport (
    BOLT_BRANCH,
    BOLT_BUCKET,
    BOLT_BUCKET_BYTES,
    BOLT_HEAD_BYTES,
    BOLT_LEAF,
    BOLT_MAGIC,
    BOLT_META_PAGES,
    BOLT_VERSION,
    BoltMeta,
    BranchEntry,
    LeafEntry,
    PageHeader,
    meta_checksum,
)

from kvnode.base.errors import CorruptionError
from kvnode.base.progress import no_progress

cdef enum:
    REPORT_PAGES = 1024


cdef tuple read_meta(int fd, path):
    """Returns (page size, pages, root page) from the newest valid meta page."""
    cdef const BoltMeta *meta
    valid = {}
    # The first of the two meta pages may be torn. The second lies one page further, but only a meta
    # page has the page size. So try each size.
    for page_bytes in (4096, 8192, 16384, 32768, 65536, 1024, 2048, 512):
        for at in (0, page_bytes):
            data = os.pread(fd, sizeof(BoltMeta), at + BOLT_HEAD_BYTES)
            meta = <const BoltMeta *><const uint8_t *>data
            if (
                len(data) == sizeof(BoltMeta)
                and meta.magic == BOLT_MAGIC
                and meta.version == BOLT_VERSION
                and meta.page_bytes == page_bytes
                and meta.checksum == meta_checksum(meta)
            ):
                valid[meta.transaction] = (page_bytes, meta.pages, meta.root)
        if valid:
            return valid[max(valid)]
    raise CorruptionError("this is not an etcd database", path)


cdef class BoltReader:
    """The database in the first `length` bytes of an open file. Errors: CorruptionError."""

    def __init__(self, int fd, unsigned long long length, path=""):
        self.path = os.fspath(path)
        self.fd = fd
        self.progress = no_progress
        self.page_bytes, self.pages, root = read_meta(fd, self.path)
        if self.pages > length // self.page_bytes:
            raise CorruptionError(
                f"the database is truncated: only {length // self.page_bytes} of "
                f"its {self.pages} pages are present",
                self.path,
                length,
            )
        self.buckets = {}
        cdef BucketWalk walk = BucketWalk(self)
        walk.open_page(root)
        for name, value, flags in walk:
            if flags != BOLT_BUCKET or len(value) < BOLT_BUCKET_BYTES:
                raise CorruptionError("the database has an entry outside any bucket", self.path)
            self.buckets[name] = value

    def report_to(self, progress):
        """Sets the function that learns how many of the file's bytes a stage has read."""
        self.progress = progress

    def walk(self, bytes name not None, str stage=None):
        """Iterates over a bucket's (key, value, flags) in order. A missing bucket is empty.

        With a `stage`, the walk reports its progress.
        """
        cdef BucketWalk walk = BucketWalk(self)
        walk.stage = stage
        cdef bytes header = self.buckets.get(name)
        if header and kv_load_u64(header):
            walk.open_page(kv_load_u64(header))
        elif header:  # a small bucket's only page follows its header
            walk.open_inline(header[BOLT_BUCKET_BYTES:])
        return walk

    def entries(self, bytes name not None):
        """Returns a small bucket as {key: value}."""
        return {key: value for key, value, _ in self.walk(name)}


cdef class BucketWalk:
    """An iterator over one bucket."""

    def __cinit__(self, BoltReader file not None):
        self.file = file
        self.depth = -1

    def __dealloc__(self):
        cdef int i
        for i in range(DEPTH_MAX):
            kv_buf_free(&self.steps[i].page)
        kv_buf_free(&self.previous_key)

    cdef int raise_corruption(self) except -1 with gil:
        raise CorruptionError(
            "this page of the database is corrupt",
            self.file.path,
            self.page_number * self.file.page_bytes,
        )

    cdef int report_progress(self) except -1 with gil:
        size = self.file.page_bytes
        self.file.progress(self.stage, self.pages_read * size, self.file.pages * size)

    cdef int read_pages(self, kv_buf *buf, uint64_t first, uint64_t count) except -1 nogil:
        """Fills `buf` until it holds `count` pages, starting at page `first`."""
        cdef size_t size = count * self.file.page_bytes
        cdef ssize_t done
        if not kv_buf_need(buf, size - buf.n):
            with gil:
                raise MemoryError
        while buf.n < size:
            done = pread(
                self.file.fd, buf.p + buf.n, size - buf.n, first * self.file.page_bytes + buf.n
            )
            if done > 0:
                buf.n += done
            elif done == 0 or errno != EINTR:
                self.raise_corruption()

    cdef int open_page(self, uint64_t number) except -1 nogil:
        """Reads a page and descends into it."""
        cdef uint64_t pages = self.file.pages
        self.page_number = number
        if self.depth + 1 == DEPTH_MAX or number < BOLT_META_PAGES or number >= pages:
            self.raise_corruption()
        cdef PathPage *step = &self.steps[self.depth + 1]
        kv_buf_clear(&step.page)
        # Only the first page's header says how many overflow pages follow it.
        self.read_pages(&step.page, number, 1)
        cdef const PageHeader *page = <const PageHeader *>step.page.p
        cdef uint64_t count = 1 + <uint64_t>page.overflow
        self.pages_read += count
        # A walk that reads more pages than the file has must have visited one twice (invariant 2).
        if page.number != number or count > pages - number or self.pages_read > pages:
            self.raise_corruption()
        self.read_pages(&step.page, number, count)
        # Report whenever `pages_read` reaches or passes a multiple of REPORT_PAGES.
        if self.stage is not None and self.pages_read % REPORT_PAGES < count:
            self.report_progress()
        self.enter(step)

    cdef int open_inline(self, bytes page) except -1:
        """Starts at the only page of a small bucket."""
        append_bytes(&self.steps[0].page, <const uint8_t *>page, len(page))
        self.enter(&self.steps[0])

    cdef int enter(self, PathPage *step) except -1 nogil:
        """Checks a whole page (invariant 1) and makes it the deepest step."""
        cdef const PageHeader *page = <const PageHeader *>step.page.p
        cdef uint64_t i, end
        if step.page.n < BOLT_HEAD_BYTES:
            self.raise_corruption()
        if step.page.n < BOLT_HEAD_BYTES * (1 + <size_t>page.count):
            self.raise_corruption()
        # An empty bucket has an empty leaf, but a branch always has a child.
        if page.kind != BOLT_LEAF and (page.kind != BOLT_BRANCH or page.count == 0):
            self.raise_corruption()
        cdef const LeafEntry *leaf = <const LeafEntry *>(page + 1)
        cdef const BranchEntry *branch = <const BranchEntry *>(page + 1)
        for i in range(page.count):
            if page.kind == BOLT_LEAF:
                end = <uint64_t>leaf[i].offset + leaf[i].key_bytes + leaf[i].value_bytes
            else:
                end = <uint64_t>branch[i].offset + branch[i].key_bytes
            # `end` counts from the entry's own header, which follows the page's and i others.
            if BOLT_HEAD_BYTES * (1 + i) + end > step.page.n:
                self.raise_corruption()
        step.at = 0
        self.depth += 1

    cdef bint next(self, kv_slice *key, kv_slice *value) except -1 nogil:
        """Reads the next entry, or returns False at the end.

        The slices are valid until the next call.
        """
        cdef kv_buf *previous = &self.previous_key
        while self.depth >= 0:
            step = &self.steps[self.depth]
            page = <const PageHeader *>step.page.p
            if step.at == page.count:
                self.depth -= 1  # the page is finished, so continue in its parent
                continue
            # The entry headers of branches and leaves have the same size, so this finds either.
            entry = <const LeafEntry *>(page + 1) + step.at
            step.at += 1
            if page.kind == BOLT_BRANCH:
                self.open_page((<const BranchEntry *>entry).child)
                continue
            self.flags = entry.flags
            key[0] = kv_slice(<const uint8_t *>entry + entry.offset, entry.key_bytes)
            value[0] = kv_slice(key.p + key.n, entry.value_bytes)
            # This also refuses an empty key, as bbolt does. A zeroed entry has one.
            if kv_slice_cmp(kv_slice(previous.p, previous.n), key[0]) >= 0:
                self.raise_corruption()
            kv_buf_clear(previous)
            append_bytes(previous, key.p, key.n)
            return True
        return False

    def __iter__(self):
        return self

    def __next__(self):
        cdef kv_slice key, value
        if not self.next(&key, &value):
            raise StopIteration
        return bytes_of(key), bytes_of(value), self.flags
