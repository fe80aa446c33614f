"""The base class of the event loop and its event sources. See event_loop.pyx."""

cdef class Poller:
    cdef readonly object poll  # select.epoll
    cdef int poll_fd

    cdef bint has_pending(self) except -1
