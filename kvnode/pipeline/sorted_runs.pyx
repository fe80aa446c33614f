"""Sorts and merges encoded items by key, without a Python object for each item.

A sorted run is stored in blocks, and no item spans two blocks. Each item is encoded like this:

    offset  size  content
    0       4     K, the size of the key, little-endian
    4       4     N, the size of the item
    8       K     the key
    8 + K   N     the item, whose encoding doesn't matter here

The key "a" with the item c0 is 01000000 01000000 61 c0. Blocks come only from a `BlockWriter` of
this process, so their sizes are not checked again.

Invariant: items with equal keys reach the writer in the order in which they were added.
"""

cimport cython
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport qsort

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_free,
    kv_buf_grow,
    kv_load_u32,
    kv_put_bytes,
    kv_put_u32,
    kv_slice,
    kv_slice_cmp,
)
from kvnode._core.bytes.slices cimport append_bytes, bytes_of, empty_buf, slice_of

cdef extern from *:
    void prefetch "__builtin_prefetch"(const void *address) noexcept nogil

cdef enum:
    HEADER_BYTES = 8
    CACHE_LINE_BYTES = 64
    PREFETCH_DISTANCE = 8  # in items

cdef struct SortEntry:
    uint64_t abbreviation  # of the key. It decides most comparisons without a cache miss.
    const uint8_t *frame

cdef struct Cursor:
    const uint8_t *frame
    const uint8_t *block_end
    Py_ssize_t run


cdef inline kv_slice key_in(const uint8_t *frame) noexcept nogil:
    return kv_slice(frame + HEADER_BYTES, kv_load_u32(frame))


cdef inline kv_slice item_in(const uint8_t *frame) noexcept nogil:
    return kv_slice(frame + HEADER_BYTES + kv_load_u32(frame), kv_load_u32(frame + 4))


cdef inline const uint8_t *frame_after(const uint8_t *frame) noexcept nogil:
    cdef kv_slice item = item_in(frame)
    return item.p + item.n


cdef int append_frame(kv_buf *buf, kv_slice key, kv_slice item) except -1:
    kv_put_u32(buf, <uint32_t> key.n)
    kv_put_u32(buf, <uint32_t> item.n)
    kv_put_bytes(buf, key.p, key.n)
    return append_bytes(buf, item.p, item.n)


@cython.final
cdef class BlockWriter:
    """Takes items in the order of their keys, keeps one for each key, and cuts them into blocks.

    write: gets a block and the number of its items. Only a block of one item exceeds `block_bytes`,
        or one in which `choose` has returned a larger item.
    choose: gets two encoded items of one key, the earlier one first, and returns the one to keep.
    with_frames: False leaves out all but the items.
    """

    cdef object write, choose
    cdef size_t block_bytes
    cdef bint with_frames
    cdef kv_buf block, last_key
    cdef size_t item_count  # in `block`
    cdef size_t last_start, last_item_bytes
    cdef readonly size_t taken  # the number of items so far, with those that were dropped

    def __init__(self, write, choose, size_t block_bytes, bint with_frames):
        self.write = write
        self.choose = choose
        self.block_bytes = block_bytes
        self.with_frames = with_frames

    def __dealloc__(self):
        kv_buf_free(&self.block)
        kv_buf_free(&self.last_key)

    cdef int take(self, const uint8_t *frame) except -1:
        cdef kv_slice key = key_in(frame), item = item_in(frame)
        cdef bytes chosen
        self.taken += 1
        # A block is written only when another key has come, so the last item is still here.
        if self.item_count and kv_slice_cmp(key, kv_slice(self.last_key.p, self.last_key.n)) == 0:
            chosen = self.choose(self.last_item(), bytes_of(item))
            self.block.n = self.last_start
            return self.append(key, slice_of(chosen))
        if self.block.n + item.n > self.block_bytes:
            self.flush()
        self.last_key.n = 0
        append_bytes(&self.last_key, key.p, key.n)
        self.item_count += 1
        return self.append(key, item)

    cdef bytes last_item(self):
        cdef size_t size = self.last_item_bytes
        return bytes_of(kv_slice(self.block.p + self.block.n - size, size))

    cdef int append(self, kv_slice key, kv_slice item) except -1:
        self.last_start = self.block.n
        self.last_item_bytes = item.n
        if self.with_frames:
            return append_frame(&self.block, key, item)
        return append_bytes(&self.block, item.p, item.n)

    cdef int flush(self) except -1:
        if self.item_count:
            self.write(bytes_of(kv_slice(self.block.p, self.block.n)), self.item_count)
        self.block.n = 0
        self.item_count = 0
        return 0


# --- sorting --------------------------------------------------------------------------------------


@cython.final
cdef class UnsortedRun:
    """Collects items in memory. `encode` returns the bytes of one."""

    cdef object encode
    cdef kv_buf frames
    cdef size_t item_count
    cdef size_t shared_bytes  # the length of the start that all keys have in common

    def __init__(self, encode):
        self.encode = encode

    def __dealloc__(self):
        kv_buf_free(&self.frames)

    @property
    def memory_bytes(self):
        """What the items take while they are sorted. qsort may copy the entries."""
        return self.frames.n + 2 * sizeof(SortEntry) * self.item_count

    def add(self, list items not None):
        """Each item has the attribute `key`, which is bytes."""
        cdef bytes key, encoded
        for item in items:
            key, encoded = item.key, self.encode(item)
            if key is None or encoded is None or max(len(key), len(encoded)) >> 32:
                raise ValueError("a key and an item must be bytes, and shorter than 4 GiB")
            append_frame(&self.frames, slice_of(key), slice_of(encoded))
            self.note_key(slice_of(key))
            self.item_count += 1

    cdef void note_key(self, kv_slice key) noexcept:
        cdef kv_slice first = key_in(self.frames.p)
        cdef size_t at = 0, end = min(self.shared_bytes, key.n) if self.item_count else key.n
        while at < end and key.p[at] == first.p[at]:
            at += 1
        self.shared_bytes = at

    def sort_into(self, BlockWriter writer not None):
        """Moves all items to the writer, in order."""
        if not self.item_count:
            return
        cdef kv_buf memory = empty_buf()
        cdef SortEntry *entries = <SortEntry *> kv_buf_grow(
            &memory, self.item_count * sizeof(SortEntry)
        )
        if entries == NULL:
            raise MemoryError
        cdef size_t i
        cdef const uint8_t *frame = self.frames.p
        try:
            for i in range(self.item_count):
                entries[i] = SortEntry(abbreviate(key_in(frame), self.shared_bytes), frame)
                frame = frame_after(frame)
            qsort(entries, self.item_count, sizeof(SortEntry), compare_entries)
            for i in range(self.item_count):
                # In their new order, the items are all over the memory.
                frame = entries[min(i + PREFETCH_DISTANCE, self.item_count - 1)].frame
                prefetch(frame)
                prefetch(frame + CACHE_LINE_BYTES)
                prefetch(frame + 2 * CACHE_LINE_BYTES)
                writer.take(entries[i].frame)
            writer.flush()
        finally:
            kv_buf_free(&memory)
            self.frames.n = 0  # the memory stays, which saves the next run its page faults
            self.item_count = 0


cdef inline uint64_t abbreviate(kv_slice key, size_t start) noexcept nogil:
    """Returns eight bytes of a key as a number. A smaller key never gets a larger number."""
    cdef uint64_t number = 0
    cdef size_t at
    for at in range(start, start + 8):
        number = number << 8 | (key.p[at] if at < key.n else 0)
    return number


cdef int compare_entries(const void *first, const void *second) noexcept nogil:
    cdef const SortEntry *a = <const SortEntry *> first
    cdef const SortEntry *b = <const SortEntry *> second
    if a.abbreviation != b.abbreviation:
        return -1 if a.abbreviation < b.abbreviation else 1
    # The addresses are in the order of arrival.
    return kv_slice_cmp(key_in(a.frame), key_in(b.frame)) or (-1 if a.frame < b.frame else 1)


# --- merging --------------------------------------------------------------------------------------


def merge(list runs not None, BlockWriter writer not None):
    """Passes the items of all sorted runs to the writer, in order. Each run yields its blocks."""
    cdef list blocks = [None] * len(runs)  # keeps the memory of each cursor alive
    cdef kv_buf memory = empty_buf()
    cdef Cursor *heap = <Cursor *> kv_buf_grow(&memory, (len(runs) + 1) * sizeof(Cursor))
    if heap == NULL:
        raise MemoryError
    cdef Py_ssize_t at, size = 0
    try:
        for at in range(len(runs)):
            heap[size].run = at
            size += read_block(&heap[size], runs, blocks)
        for at in reversed(range(size // 2)):
            sift_down(heap, size, at)
        while size:
            writer.take(heap[0].frame)
            heap[0].frame = frame_after(heap[0].frame)
            if heap[0].frame == heap[0].block_end and not read_block(&heap[0], runs, blocks):
                size -= 1
                heap[0] = heap[size]
            sift_down(heap, size, 0)
        writer.flush()
    finally:
        kv_buf_free(&memory)


cdef bint read_block(Cursor *cursor, list runs, list blocks) except -1:
    """Moves a cursor to the next block of its run. Returns whether there is one."""
    cdef bytes block = next(runs[cursor.run], None)
    blocks[cursor.run] = block
    if not block:
        return False
    cursor.frame = slice_of(block).p
    cursor.block_end = cursor.frame + len(block)
    return True


cdef void sift_down(Cursor *heap, Py_ssize_t size, Py_ssize_t at) noexcept nogil:
    """Restores the order of a binary min-heap in which only the cursor at `at` is too large."""
    cdef Py_ssize_t child = 2 * at + 1
    while child < size:
        if child + 1 < size and comes_first(&heap[child + 1], &heap[child]):
            child += 1
        if comes_first(&heap[at], &heap[child]):
            return
        heap[at], heap[child] = heap[child], heap[at]
        at = child
        child = 2 * at + 1


cdef inline bint comes_first(const Cursor *a, const Cursor *b) noexcept nogil:
    cdef int order = kv_slice_cmp(key_in(a.frame), key_in(b.frame))
    return order < 0 or (order == 0 and a.run < b.run)
