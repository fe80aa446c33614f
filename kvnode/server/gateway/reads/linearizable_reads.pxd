"""C types for linearizable_reads.py."""

from kvnode._core.shared.counters cimport SharedCounters
from kvnode.server.gateway.context.database_view cimport DatabaseView
from kvnode.server.gateway.context.turns cimport TurnScheduler

cdef int COMMIT, TERM
cdef object _READ_INDEX, _encode_request, _decode_reply

cdef class LinearizableReads:  # in the order of the dataclass
    cdef public object queue
    cdef public DatabaseView view
    cdef public SharedCounters counters
    cdef public object consensus, cluster
    cdef public TurnScheduler turns
    cdef public object index, waiting_since, request_number
    cdef public bint requested

    cpdef serve(self)
    cdef _advance(self)
    cpdef on_read_index(self, payload)
