"""Declarations of freeing.pyx."""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.state.requests cimport Exec

# Returns whether anything is left to free up to `limit`.
cdef bint freeing_pending(const Exec *x, uint64_t limit) noexcept nogil

# Examines about `budget` records in the transaction x.w.txn and deletes the versions they replaced.
# The caller stores the position (x.cursor_*, x.freed) and commits. Returns the number deleted.
cdef int64_t free_slice(Exec *x, uint64_t limit, uint64_t budget) except -1 nogil
