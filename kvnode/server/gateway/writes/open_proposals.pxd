"""C types for open_proposals.py."""

from kvnode.server.gateway.context.turns cimport TurnScheduler

cdef dict armed
cdef object _PROPOSE, _encode_deadline

cdef class OpenProposal:  # in the order of the dataclass
    cdef public object batch, deadline, opened_at, sent_at, times_overdue
    cdef public bint clients_wait, repeated

cdef class OpenProposals:  # in the order of the dataclass
    cdef public object scheduler, proposer, grpc_writer, consensus, cluster
    cdef public TurnScheduler turns
    cdef public object log_folder
    cdef public dict open
    cdef public object progress_at, stuck, empty_number, maybe_lost, last_resent
    cdef public bint is_window_full, is_paused, is_stopped

    cpdef send_queued(self)
    cpdef on_results(self, results)
    cpdef bint is_full(self)
    cpdef forget_finished(self)
    cdef _send(self, number)
