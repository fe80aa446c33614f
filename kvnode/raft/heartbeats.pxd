"""C types for heartbeats.py."""

cimport cython

from kvnode.raft cimport replication
from kvnode.raft.progress cimport Progress
from kvnode.raft.state cimport RaftState
from kvnode.raft.types cimport Message

cdef str REPLICATE, SNAPSHOT

@cython.locals(progress=Progress)
cpdef on_heartbeat_response(RaftState r, Message message)
cdef _raise_match(RaftState r, Message message, Progress progress)
cpdef on_heartbeat(RaftState r, Message message)
cpdef on_snapshot(RaftState r, Message message)
