"""C types for port.py."""

cimport cython
from libc.stdint cimport uint64_t

from kvnode.server.gateway.context.turns cimport TurnScheduler
from kvnode.server.gateway.writes.open_proposals cimport OpenProposals

cdef dict armed
cdef object monotonic_ns, work_done
cdef int DRAINS_MAX
cdef uint64_t QUEUE_SHARE

cdef class NativePort:
    cdef public TurnScheduler turns
    cdef public OpenProposals proposals
    cdef public bint serving, is_reassuring
    cdef public object loop, pump, curve, socket, accounts, sockets, connector, conns, messages
    cdef public object admin

    cpdef read_socket(self, bint pumped)
    @cython.locals(until=uint64_t, count=Py_ssize_t, is_overloaded=bint)
    cpdef drain(self, bint pumped)
    cpdef bint has_unread_clients(self)
