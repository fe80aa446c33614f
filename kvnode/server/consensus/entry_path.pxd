"""C types for entry_path.py."""

cimport cython
from libc.stdint cimport uint64_t

from kvnode._core.shared.counters cimport SharedCounters
from kvnode.raft.node cimport RaftNode
from kvnode.raft.ready cimport Ready
from kvnode.raft.types cimport Message
from kvnode.server.consensus.applier_link cimport ApplierLink
from kvnode.server.consensus.proposals cimport Proposals
from kvnode.storage.wal.log cimport Log

cdef dict armed
cdef uint64_t SOLE
cdef int APPLIED, COMMIT, STORED_MAX
cdef object encode_message, merge

cdef class EntryPath:
    cdef public list in_flight
    cdef public uint64_t durable_number
    cdef public Py_ssize_t small_bytes
    cdef RaftNode _node
    cdef Log _wal
    cdef ApplierLink _applier
    cdef set _unreachable
    cdef bint _syncs_quickly
    cdef SharedCounters _counters
    cdef object _loop, _send_to, _wall_us

    @cython.locals(batches=list)
    cpdef list propose(self, Proposals proposals, format)
    cpdef forward(self, Proposals proposals)
    cpdef handle(self, Ready ready)
    cpdef feed_applier(self)
    @cython.locals(message=Message)
    cpdef send(self, list messages)
    cpdef write(self, Ready ready, bint small)
