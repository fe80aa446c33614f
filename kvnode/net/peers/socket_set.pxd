"""Many ZeroMQ sockets behind one descriptor. See socket_set.pyx."""

from kvnode.net.event_loop cimport Poller

cdef class SocketSet(Poller):
    cdef list sockets  # of SocketIO
    cdef bint woken  # one of the other descriptors was readable

    cpdef list read(self)
    cpdef bint take_wakeup(self) noexcept
