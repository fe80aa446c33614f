"""C types for gateway.py."""

from kvnode.server.gateway.database_view cimport DatabaseView
from kvnode.server.gateway.turns cimport TurnScheduler

cdef dict armed
cdef object QUARANTINE, WAITING
cdef int _READ_INDEX_OK, _RESULTS

cdef class Gateway:
    cdef public TurnScheduler turns
    cdef public DatabaseView view
    cdef public object counters, cluster, paths, watches, ports, readiness, on_session_lost
    cdef public bint quarantined, applier_ready, waiting, will_flush

    cpdef bint has_waiting_clients(self)
    cdef _set_waiting(self, bint waiting)
    cdef _send_writes(self)
    cdef _serve_from_database(self)
    cdef _send_responses(self)
    cpdef update_quarantine(self)
    cdef _on_results(self, results)
    cpdef on_database_changed(self)
