"""C types for ready.py."""

from libc.stdint cimport uint64_t

from kvnode.raft.log cimport PendingWrite
from kvnode.raft.state cimport RaftState

cdef class Ready:  # in the order of the dataclass
    cdef public list entries
    cdef public Py_ssize_t entry_bytes
    cdef public object committed
    cdef public list messages, messages_after_persist, read_states, snapshot_requests
    cdef public object soft_state, hard_state, configuration, snapshot, election_events
    cdef public bint needs_persist
    cdef public uint64_t number

cpdef Ready maybe_take(RaftState r)
cdef bint _may_have_work(RaftState r)
cdef _add_changed_state(RaftState r, Ready ready)
