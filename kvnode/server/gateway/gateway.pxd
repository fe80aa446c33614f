"""C types for gateway.py."""

cimport cython

from kvnode._core.shared.counters cimport SharedCounters
from kvnode.server.gateway.context.database_view cimport DatabaseView
from kvnode.server.gateway.context.turns cimport TurnScheduler
from kvnode.server.gateway.native.admin cimport NativeAdmin
from kvnode.server.gateway.native.port cimport NativePort
from kvnode.server.gateway.reads.linearizable_reads cimport LinearizableReads
from kvnode.server.gateway.writes.open_proposals cimport OpenProposals

cdef dict armed
cdef object _decode_head
cdef int QUARANTINE, WAITING, _HEAD, _READ_INDEX_OK, _RESULTS

cdef class Gateway:
    cdef public TurnScheduler turns
    cdef public DatabaseView view
    cdef public SharedCounters counters
    cdef LinearizableReads _reads
    cdef OpenProposals _proposals
    cdef NativePort _native
    cdef object _own_responses, _lease_calls, _compactions, _hashes
    cdef object _writers, _http2, _accounts, _scheduler
    cdef public object cluster, paths, watches, ports, readiness, on_session_lost, on_removed
    cdef public bint quarantined, applier_ready, waiting, will_flush

    cpdef pump(self)
    cpdef bint has_waiting_clients(self)
    cdef _set_waiting(self, bint waiting)
    @cython.locals(admin=NativeAdmin)
    cdef _send_writes(self)
    cdef _serve_from_database(self)
    cdef _send_responses(self)
    cpdef update_quarantine(self)
    cdef _on_results(self, results)
    cdef _on_head(self, head)
    cpdef on_database_changed(self)
