"""C types for reads.py."""

cimport cython

from kvnode.raft.progress cimport Progress
from kvnode.raft.state cimport Raft, Round
from kvnode.raft.types cimport Message

cdef object LEADER

cpdef advance(Raft r)
cpdef bint may_answer(Raft r)
@cython.locals(progress=Progress)
cpdef start_round(Raft r, bint narrow)
@cython.locals(progress=Progress)
cpdef on_round_response(Raft r, Message message)
@cython.locals(round_=Round)
cpdef finish_rounds(Raft r)
cdef _answer(Raft r, index, list contexts, list remote)
cdef _forward(Raft r)
cdef _send_batch(Raft r, number, list contexts)
cpdef on_read_index(Raft r, Message message)
cpdef bint request_is_quorum(Raft r, Message request)
cpdef on_read_index_response(Raft r, Message message)
