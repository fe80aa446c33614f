"""C types for applier_link.py."""

cimport cython
from libc.stdint cimport uint64_t

cdef dict armed
cdef object _FEED, _FEED_HEAD, entry_parts

cdef class ApplierLink:
    cdef public object peer, pid, floor
    cdef public bint quarantined
    cdef bint _paused
    cdef public Py_ssize_t queued_bytes_max
    cdef public uint64_t sent_index, sent_commit
    cdef public list deferred
    cdef uint64_t _sent_term
    cdef Py_ssize_t _unapplied_bytes, _unapplied_max
    cdef object _server, _loop, _unapplied

    cpdef on_applied(self, uint64_t index)
    cpdef bint can_feed(self)
    cdef bint _has_space(self)
    cpdef rewind(self, uint64_t first)
    cpdef offer(self, list entries, bint small)
    cdef _send_uncommitted(self, list entries)
    @cython.locals(end=uint64_t)
    cpdef feed(self, log, uint64_t committed)
    @cython.locals(term=object)
    cdef _send_up_to(self, log, uint64_t end, uint64_t committed, entries)
    @cython.locals(parts=list, size=Py_ssize_t)
    cdef _send_feed(self, entries, commit=*, term=*)
