"""C types for entry_path.py."""

cimport cython
from libc.stdint cimport uint64_t

from kvnode.raft.node cimport RaftNode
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
    cdef uint64_t _last_index_without_writes, _held_commit
    cdef RaftNode _node
    cdef Log _wal
    cdef ApplierLink _applier
    cdef set _forwarders, _unreachable
    cdef bint _syncs_quickly
    cdef object _counters, _loop, _send_to, _wall_us

    cpdef on_forwarded(self, Message message, Proposals proposals)
    @cython.locals(batches=list)
    cpdef list propose(self, Proposals proposals, format)
    cpdef forward(self, Proposals proposals)
    cpdef handle(self, Ready ready, bint parts_wait)
    cpdef feed_applier(self, bint parts_wait)
    @cython.locals(seconds=double)
    cdef double _seconds_to_hold(self, uint64_t committed, bint is_writing)
    cdef bint _is_awaited(self, uint64_t committed, bint parts_wait)
    @cython.locals(message=Message)
    cpdef send(self, list messages)
    cpdef write(self, Ready ready, bint small)
