# distutils: language = c++
"""Sorts more keys than fit into memory, with a temporary file. A key keeps only its newest value.

It is an external merge sort. Rows collect in memory, and are appended to the file in runs of about
RUN_BYTES. The last run never leaves memory. At the end, each run is sorted in place, and all are
merged. For example, the runs (b=1, a=2) and (b=3) yield a=2 and b=3.

Sorting a run before it is written would save a pass. But an import also needs each key's previous
value while it adds rows. A KeyTable finds that by its offset, so no row may move before the end.

    row    u32 length of the row, u32 length of the key, the key, the value

The key and the value are each padded to a multiple of 8 bytes.

Invariants:
1. Sorting writes each row at most twice, and reads it at most twice.
2. A KeySorter holds three runs in memory, and READ_BYTES or one row for each of the others.
3. A KeyTable also takes 16 to 32 bytes for each key, and 48 while it grows.
"""

import os

from libc.errno cimport EINTR, EIO, errno
from libc.stdlib cimport calloc, free
from libc.string cimport memcpy, memset
from libcpp cimport bool
from libcpp.algorithm cimport make_heap, pop_heap, push_heap, stable_sort
from posix.unistd cimport pread

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_buf_free, kv_buf_grow, kv_slice_cmp
from kvnode._core.bytes.slices cimport append_bytes, empty_buf
from kvnode.etcd_snapshot.bolt_format cimport fnv1a

RUN_BYTES = 15 << 20

cdef enum:
    READ_BYTES = 64 << 10
    SLOTS_MIN = 1 << 10

ctypedef struct Row:
    uint32_t size
    uint32_t key_bytes

ctypedef const Row *RowPointer

ctypedef struct Run:
    uint64_t start  # the offset of `rows` in the file
    uint64_t end
    kv_buf rows  # the part that is in memory
    size_t at  # of the current row in `rows`


cdef inline size_t padded(size_t size) noexcept nogil:
    return (size + 7) // 8 * 8


cdef inline size_t row_bytes(size_t key_bytes, size_t value_bytes) noexcept nogil:
    return sizeof(Row) + padded(key_bytes) + padded(value_bytes)


cdef inline kv_slice key_of(const Row *row) noexcept nogil:
    return kv_slice(<const uint8_t *>(row + 1), row.key_bytes)


cdef inline uint8_t *value_of(const Row *row) noexcept nogil:
    return <uint8_t *>(row + 1) + padded(row.key_bytes)


cdef inline const Row *current_row(const Run *run) noexcept nogil:
    return <const Row *>(run.rows.p + run.at)


cdef bool has_lower_key(RowPointer a, RowPointer b) noexcept nogil:
    return kv_slice_cmp(key_of(a), key_of(b)) < 0


cdef bool is_merged_later(const Run &a, const Run &b) noexcept nogil:
    """Puts the lowest key on top of the heap. For equal keys, the older run comes first."""
    cdef int order = kv_slice_cmp(key_of(current_row(&a)), key_of(current_row(&b)))
    return order > 0 or (order == 0 and a.end > b.end)


cdef uint8_t *extend(kv_buf *buf, size_t size) except NULL nogil:
    cdef uint8_t *added = kv_buf_grow(buf, size)
    if added == NULL:
        with gil:
            raise MemoryError
    return added


cdef int read_into(kv_buf *buf, int fd, uint64_t offset, size_t size) except -1 nogil:
    """Replaces the buffer's content by a part of the file."""
    cdef size_t done = 0
    cdef ssize_t count
    cdef int error
    kv_buf_clear(buf)
    extend(buf, size)
    while done < size:
        count = pread(fd, buf.p + done, size - done, offset + done)
        if count > 0:
            done += count
        elif count == 0 or errno != EINTR:
            error = errno if count else EIO
            with gil:
                raise OSError(error, os.strerror(error))


cdef int sort_rows(kv_buf *rows) except -1 nogil:
    """Rows with the same key keep their order."""
    cdef kv_buf order = empty_buf()
    cdef kv_buf sorted_rows = empty_buf()
    cdef RowPointer row
    cdef size_t at = 0
    try:
        while at < rows.n:
            row = <RowPointer>(rows.p + at)
            append_bytes(&order, &row, sizeof(RowPointer))
            at += row.size
        stable_sort(<RowPointer *>order.p, <RowPointer *>(order.p + order.n), &has_lower_key)
        for at in range(order.n // sizeof(RowPointer)):
            row = (<RowPointer *>order.p)[at]
            append_bytes(&sorted_rows, row, row.size)
        rows[0], sorted_rows = sorted_rows, rows[0]
    finally:
        kv_buf_free(&order)
        kv_buf_free(&sorted_rows)


cdef bint load_row(Run *run, int fd) except -1 nogil:
    """Reads the current row, unless all of it is in memory. Returns False at the run's end."""
    cdef size_t loaded, needed
    while run.start + run.at < run.end:
        loaded = run.rows.n - run.at
        # Sizes are multiples of 8, so if any of the row is in memory, its header is.
        needed = current_row(run).size if loaded else sizeof(Row)
        if needed <= loaded:
            return True
        # Read again from the row's start. A row above READ_BYTES may take two reads, because only
        # the first one reveals its size.
        run.start += run.at
        run.at = 0
        needed = max(needed, <size_t>READ_BYTES)
        read_into(&run.rows, fd, run.start, min(needed, run.end - run.start))
    return False


cdef class KeySorter:
    """Call `add` for all keys, `sort` once, and then `next`. Errors: OSError, MemoryError.

    `file` must be empty, and stay open. Every value has `value_bytes`.
    """

    def __cinit__(self, file, size_t value_bytes):
        self.file = file
        self.fd = file.fileno()
        self.value_bytes = value_bytes
        self.run_bytes = RUN_BYTES

    def __dealloc__(self):
        cdef size_t at
        for at in range(self.runs.n // sizeof(Run)):
            kv_buf_free(&(<Run *>self.runs.p)[at].rows)
        kv_buf_free(&self.runs)
        kv_buf_free(&self.newest)
        kv_buf_free(&self.row)

    cdef int add(self, kv_slice key, const void *value) except -1 nogil:
        """Appends a row to `newest`. If `value` is NULL, it gets zeros."""
        cdef size_t size = row_bytes(key.n, self.value_bytes)
        if self.newest.n >= self.run_bytes:
            self.spill()
        cdef Row *row = <Row *>memset(extend(&self.newest, size), 0, size)
        row.size = size
        row.key_bytes = key.n
        if key.n:
            memcpy(row + 1, key.p, key.n)
        if value != NULL:
            memcpy(value_of(row), value, self.value_bytes)

    cdef int spill(self) except -1 nogil:
        """Moves the rows in memory to the file, as one unsorted run."""
        cdef Run run = Run(self.file_bytes, self.file_bytes + self.newest.n, empty_buf(), 0)
        self.write(&self.newest, run.start)
        append_bytes(&self.runs, &run, sizeof(Run))
        self.file_bytes = run.end
        kv_buf_clear(&self.newest)

    cdef int write(self, const kv_buf *rows, uint64_t offset) except -1 with gil:
        cdef size_t done = 0
        while done < rows.n:
            done += os.pwrite(self.fd, rows.p[done:min(rows.n, done + READ_BYTES)], offset + done)

    cdef int sort(self) except -1 nogil:
        cdef size_t at
        cdef Run *run
        for at in range(self.runs.n // sizeof(Run)):
            run = <Run *>self.runs.p + at
            read_into(&self.row, self.fd, run.start, run.end - run.start)
            sort_rows(&self.row)
            self.write(&self.row, run.start)
            load_row(run, self.fd)
        kv_buf_free(&self.row)
        if self.newest.n:
            # The last run is never written. Its offsets only rank it as the newest in the merge.
            sort_rows(&self.newest)
            run = <Run *>extend(&self.runs, sizeof(Run))
            run[0] = Run(self.file_bytes, self.file_bytes + self.newest.n, self.newest, 0)
            self.newest = empty_buf()
        make_heap(<Run *>self.runs.p, <Run *>(self.runs.p + self.runs.n), &is_merged_later)

    cdef bint next(self, kv_slice *key, void *value) except -1 nogil:
        """Takes all rows of the lowest key, or returns False at the end.

        The rows come oldest first, so the newest value remains. The key is valid until the next
        call.
        """
        cdef Run *heap = <Run *>self.runs.p
        cdef Run *last
        cdef bint has_key = False
        while self.runs.n and (not has_key or kv_slice_cmp(key_of(current_row(heap)), key[0]) == 0):
            has_key = True
            # Copy the row, because advancing its run may overwrite it.
            kv_buf_clear(&self.row)
            append_bytes(&self.row, current_row(heap), current_row(heap).size)
            key[0] = key_of(<Row *>self.row.p)
            memcpy(value, value_of(<Row *>self.row.p), self.value_bytes)
            # pop_heap moves the top run to `last`. It returns to the heap if it has another row.
            last = <Run *>(self.runs.p + self.runs.n) - 1
            pop_heap(heap, last + 1, &is_merged_later)
            last.at += self.row.n
            if load_row(last, self.fd):
                push_heap(heap, last + 1, &is_merged_later)
            else:
                kv_buf_free(&last.rows)
                self.runs.n -= sizeof(Run)
        return has_key


cdef class KeyTable(KeySorter):
    """Also finds a key's value, through a hash table. Call `value_to_change` instead of `add`."""

    def __dealloc__(self):
        free(self.slots)

    cdef void *value_to_change(self, kv_slice key) except NULL nogil:
        """Returns the key's value, which may be changed until the next call. A new one is zero."""
        cdef uint64_t wide_hash = fnv1a(key.p, key.n)
        cdef uint32_t hash = <uint32_t>(wide_hash ^ wide_hash >> 32)
        cdef size_t size = row_bytes(key.n, self.value_bytes)
        cdef const Row *row
        cdef void *value = NULL
        # The table uses linear probing, and is kept at most three quarters full.
        if 4 * self.key_count >= 3 * self.slot_count:
            self.grow()
        cdef size_t at = hash % self.slot_count
        while self.slots[at].offset_plus_one:
            if self.slots[at].hash == hash:
                # This may read from the file. Only a row of `size` bytes can have this key.
                row = <const Row *>self.row_at(self.slots[at].offset_plus_one - 1, size)
                if row.key_bytes == key.n and kv_slice_cmp(key_of(row), key) == 0:
                    value = value_of(row)
                    break
            at = (at + 1) % self.slot_count
        if self.slots[at].offset_plus_one > self.file_bytes:  # the row is still in memory
            return value
        # The key is new, or its row is in the file. Append a copy instead of changing the file.
        # The merge will prefer that newer row.
        self.key_count += value == NULL
        self.slots[at] = Slot(self.file_bytes + self.newest.n + 1, hash)
        self.add(key, value)
        return value_of(<Row *>(self.newest.p + self.newest.n - size))

    cdef const uint8_t *row_at(self, uint64_t offset, size_t size) except NULL nogil:
        """Returns a row, or at least its first `size` bytes."""
        if offset >= self.file_bytes:
            return self.newest.p + (offset - self.file_bytes)
        read_into(&self.row, self.fd, offset, min(size, self.file_bytes - offset))
        return self.row.p

    cdef int grow(self) except -1 nogil:
        cdef size_t old, at
        cdef size_t count = max(2 * self.slot_count, <size_t>SLOTS_MIN)
        cdef Slot *slots = <Slot *>calloc(count, sizeof(Slot))
        if slots == NULL:
            with gil:
                raise MemoryError
        for old in range(self.slot_count):
            if self.slots[old].offset_plus_one:
                at = self.slots[old].hash % count
                while slots[at].offset_plus_one:
                    at = (at + 1) % count
                slots[at] = self.slots[old]
        free(self.slots)
        self.slots = slots
        self.slot_count = count
