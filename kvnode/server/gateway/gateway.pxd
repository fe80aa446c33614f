"""C types for gateway.py."""

from kvnode.server.gateway.database_view cimport DatabaseView
from kvnode.server.gateway.requests.open_proposals cimport OpenProposals
from kvnode.server.gateway.requests.linearizable_reads cimport LinearizableReads
from kvnode.server.gateway.turns cimport TurnScheduler

cdef dict armed
cdef object QUARANTINE, WAITING
cdef int _READ_INDEX_OK, _RESULTS

cdef class Gateway:
    cdef public DatabaseView view
    cdef public OpenProposals proposals
    cdef public LinearizableReads reading
    cdef public TurnScheduler turns
    cdef public bint session_requested, quarantined, is_ready, stopping, failed, applier_ready
    cdef public bint leader_known, waiting, will_flush
    cdef public object start, loop, incarnation, counters, cluster, consensus, applier, last_leader
    cdef public object accounts, writers, compactions, admission, reads, batch_max, proposer
    cdef public object requests, availability, http2, hashes, users, member, services, keep_alives
    cdef public object watching, native, admin, http, stages, slow_log

    cpdef bint has_waiting_clients(self)
    cpdef set_waiting(self, bint waiting)
    cpdef serve_from_database(self)
    cpdef on_database_changed(self)
