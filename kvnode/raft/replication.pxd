"""C types for replication.py."""

cimport cython
from libc.stdint cimport uint64_t

from kvnode.raft.progress cimport Progress
from kvnode.raft.state cimport Raft
from kvnode.raft.types cimport Message

cdef object APPEND, APPEND_RESPONSE, ENTRY_NORMAL, LEADER, data_bytes
cdef str PROBE, REPLICATE, SNAPSHOT
cdef uint64_t CONTEXT_COMMIT

cdef append(Raft r, data)
@cython.locals(progress=Progress, steady=bint)
cdef bint replicate(Raft r)
cdef bint send_append(Raft r, member, Progress progress, uint64_t context=*)
@cython.locals(index=uint64_t, term=uint64_t)
cdef check_append(Message message)
@cython.locals(last=uint64_t)
cdef on_append(Raft r, Message message)
cdef acknowledge(Raft r, leader, uint64_t index)
@cython.locals(progress=Progress)
cdef on_append_response(Raft r, Message message)
cdef _on_rejection(Raft r, Message message, Progress progress)
cdef uint64_t durable_on_quorum(Raft r)
cdef maybe_commit(Raft r)
cpdef commit_to(Raft r, uint64_t index)
cdef _enact_next_change(Raft r)
@cython.locals(progress=Progress)
cdef trim_tail(Raft r)
