"""C types for heartbeats.py."""

cimport cython

from kvnode.raft cimport replication
from kvnode.raft.progress cimport Progress
from kvnode.raft.state cimport Raft
from kvnode.raft.types cimport Message

cdef str REPLICATE, SNAPSHOT

@cython.locals(progress=Progress)
cpdef on_heartbeat_response(Raft r, Message message)
cdef _raise_match(Raft r, Message message, Progress progress)
cpdef on_heartbeat(Raft r, Message message)
cpdef on_snapshot(Raft r, Message message)
