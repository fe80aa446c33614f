"""C types for expiry.py."""

from kvnode._core.shared.counters cimport SharedCounters
from kvnode.raft.node cimport RaftNode
from kvnode.server.consensus.leases.routing cimport LeaseRequest, LeaseRequests

cdef int APPLIED, LEASES
cdef object LEADER, _KEEP_ALIVE, _LEASES_FRAME, _encode_answer

cdef class LeaseKeeper:
    cdef public RaftNode node
    cdef public SharedCounters counters
    cdef public LeaseRequests requests
    cdef public dict proposed
    cdef public bint has_no_leases, is_stopping
    cdef public object read_database, loop, proposals, lessor, term, reported_index, table_index
    cdef public object dropped_at, configuration_index, committed_with_configuration, next_round
    cdef public object store, snapshot, load_at, listing, appended, gateway_count

    cdef _update_table(self)
    cdef bint _try_answer(self, LeaseRequest request) except -1
