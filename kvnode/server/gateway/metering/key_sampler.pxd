"""Samples the keys of requests. See key_sampler.pyx."""

cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice

cdef enum:
    BYTES_PER_CHANCE = 1024


@cython.final
cdef class KeySampler:
    cdef list samples
    cdef int64_t stride  # one of this many chances is taken
    cdef int64_t chances_left  # until the next sample
    cdef uint64_t taken  # in this period, including those without a key
    cdef uint64_t random  # the state of the random number generator

    # Offers a request of `size` bytes that has `items`, or with no items its response.
    cdef inline int offer(self, int kind, kv_slice body, uint64_t items, uint64_t size) except -1:
        cdef int64_t chances = (items or 1) + size // BYTES_PER_CHANCE
        self.chances_left -= chances
        return self.take(kind, body, items, size, chances) if self.chances_left <= 0 else 0

    cdef int take(self, int kind, kv_slice body, uint64_t items, uint64_t size, int64_t n) except -1
    cdef uint64_t next_random(self) noexcept
    cdef kv_slice any_field(self, kv_slice message, uint32_t first, uint32_t last) noexcept
    cdef tuple any_key(self, int kind, kv_slice body)
