"""C types for entry_path.py."""

cimport cython
from libc.stdint cimport uint64_t

from kvnode.raft.node cimport Node
from kvnode.raft.ready cimport Ready
from kvnode.raft.types cimport Message
from kvnode.server.consensus.applier_link cimport ApplierLink
from kvnode.server.consensus.proposals cimport Proposals
from kvnode.storage.log.log cimport Log

cdef dict armed
cdef uint64_t SOLE
cdef object APPLIED, COMMIT, WAITING, WRITING, encode_message, merge

cdef class EntryPath:
    cdef public list in_flight
    cdef public uint64_t durable_number
    cdef public Py_ssize_t small_bytes
    cdef public object format
    cdef public set forwarders
    cdef public bint helpers_wait
    cdef uint64_t _before_writes, _held_commit
    cdef Node _node
    cdef Log _wal
    cdef ApplierLink _applier
    cdef set _unreachable
    cdef bint _quick
    cdef object _counters, _loop, _send_to, _wall_us

    @cython.locals(batches=list)
    cpdef list propose(self, Proposals proposals)
    cpdef forward(self, Proposals proposals)
    cpdef handle(self, Ready ready)
    cpdef feed_applier(self)
    @cython.locals(seconds=double)
    cdef double _seconds_to_hold(self, uint64_t committed, bint is_writing)
    cdef bint _is_awaited(self, uint64_t committed)
    @cython.locals(message=Message)
    cpdef send(self, list messages)
    cpdef write(self, Ready ready, bint small)
