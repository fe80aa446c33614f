"""C types for replication.py."""

cimport cython
from libc.stdint cimport uint64_t

from kvnode.raft.progress cimport Progress
from kvnode.raft.state cimport RaftState
from kvnode.raft.types cimport Message

cdef object APPEND, APPEND_RESPONSE, ENTRY_NORMAL, LEADER, data_bytes
cdef str PROBE, REPLICATE, SNAPSHOT
cdef uint64_t CONTEXT_COMMIT

cpdef append(RaftState r, data)
@cython.locals(progress=Progress, all_replicate=bint)
cpdef bint replicate(RaftState r)
cpdef bint send_append(RaftState r, member, Progress progress, uint64_t context=*)
@cython.locals(index=uint64_t, term=uint64_t)
cpdef check_append(Message message)
@cython.locals(last=uint64_t)
cpdef on_append(RaftState r, Message message)
cpdef acknowledge(RaftState r, leader, uint64_t index)
@cython.locals(progress=Progress)
cpdef on_append_response(RaftState r, Message message)
cpdef maybe_send_timeout_now(RaftState r)
cdef _on_rejection(RaftState r, Message message, Progress progress)
cpdef uint64_t durable_on_quorum(RaftState r)
cpdef maybe_commit(RaftState r)
cpdef commit_to(RaftState r, uint64_t index)
cpdef learn_commit(RaftState r, Message message)
cdef _enact_next_change(RaftState r)
@cython.locals(progress=Progress)
cpdef trim_tail(RaftState r)
