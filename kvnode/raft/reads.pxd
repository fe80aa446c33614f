"""C types for reads.py."""

cimport cython

from kvnode.raft.progress cimport Progress
from kvnode.raft.state cimport RaftState, ReadRound
from kvnode.raft.types cimport Message

cdef object LEADER

cpdef advance(RaftState r)
cpdef bint may_answer(RaftState r)
@cython.locals(progress=Progress)
cpdef start_round(RaftState r, bint narrow)
@cython.locals(progress=Progress)
cpdef on_round_response(RaftState r, Message message)
@cython.locals(round_=ReadRound)
cpdef finish_rounds(RaftState r)
cdef _answer(RaftState r, index, list contexts, list remote)
cdef _forward(RaftState r)
cdef _send_batch(RaftState r, number, list contexts)
cpdef on_read_index(RaftState r, Message message)
cpdef bint request_is_quorum(RaftState r, Message request)
cpdef on_read_index_response(RaftState r, Message message)
