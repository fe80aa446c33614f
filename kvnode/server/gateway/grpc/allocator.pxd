"""nghttp2's allocator: malloc, except that a large new buffer takes no memory until it is used.

Each session has a frame buffer of 16 KiB. Only its start is used, because DATA frames bypass it.
If malloc hands out pages that were used before, each connection would keep 12 KiB for nothing.
"""

from libc.stdint cimport uintptr_t
from libc.stdlib cimport calloc, free, malloc, realloc
from posix.mman cimport MADV_DONTNEED, madvise

from kvnode.net.nghttp2 cimport nghttp2_mem

cdef extern from "<unistd.h>":
    int getpagesize() noexcept


cdef inline void *allocate(size_t size, void *user) noexcept:
    return malloc(size)


cdef inline void *allocate_zeroed(size_t count, size_t size, void *user) noexcept:
    return calloc(count, size)


cdef inline void deallocate(void *block, void *user) noexcept:
    free(block)


cdef inline void *reallocate(void *old, size_t size, void *user) noexcept:
    cdef bint is_new = old == NULL
    cdef void *block = realloc(old, size)
    cdef uintptr_t page = getpagesize()
    # Only the pages that lie wholly inside the block may be given back to the kernel.
    cdef uintptr_t start = (<uintptr_t> block + page - 1) // page * page
    cdef uintptr_t end = (<uintptr_t> block + size) // page * page
    if is_new and block != NULL and start < end:
        madvise(<void *> start, end - start, MADV_DONTNEED)
    return block


cdef inline nghttp2_mem sparing_allocator() noexcept:
    return nghttp2_mem(
        mem_user_data=NULL,
        malloc=allocate,
        free=deallocate,
        calloc=allocate_zeroed,
        realloc=reallocate,
    )
