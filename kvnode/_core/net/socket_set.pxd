"""Many ZeroMQ sockets behind one descriptor. See socket_set.pyx."""

from kvnode._core.net.event_loop cimport Poller

cdef class SocketSet(Poller):
    cdef dict sockets  # by descriptor
    cdef public bint woken  # one of the other descriptors was readable; the owner clears it

    cpdef list read(self)
