"""C types for linearizable_reads.py."""

from kvnode.server.gateway.database_view cimport DatabaseView
from kvnode.server.gateway.turns cimport TurnScheduler

cdef object COMMIT, TERM, _READ_INDEX, _encode_request, _decode_reply

cdef class LinearizableReads:  # in the order of the dataclass
    cdef public object queue
    cdef public DatabaseView view
    cdef public object counters, consensus, cluster
    cdef public TurnScheduler turns
    cdef public object index, waiting_since, request_number
    cdef public bint requested

    cpdef serve(self)
    cdef _advance(self)
    cpdef on_read_index(self, payload)
