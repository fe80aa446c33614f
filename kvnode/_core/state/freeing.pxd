"""Declarations of freeing.pyx."""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.state.requests cimport Exec

cdef enum:
    RECORD_BYTES = 64          # what a record counts for in a debt, apart from its key and value

# Returns whether anything is left to free up to `limit`.
cdef bint freeing_pending(const Exec *x, uint64_t limit) noexcept nogil

# Examines about `budget` records in the transaction x.w.txn and deletes the versions they replaced.
# The caller stores the position (x.cursor_*, x.freed) and commits. Returns the number deleted,
# and adds the bytes of the examined records to *examined.
cdef int64_t free_slice(Exec *x, uint64_t limit, uint64_t budget,
                        uint64_t *examined) except -1 nogil
