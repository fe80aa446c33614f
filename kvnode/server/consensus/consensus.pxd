"""C types for consensus.py."""

cimport cython

from kvnode.raft.node cimport Node
from kvnode.raft.ready cimport Ready
from kvnode.raft.types cimport Message as RaftMessage
from kvnode.server.consensus.entry_path cimport EntryPath
from kvnode.server.consensus.member_links cimport MemberLinks
from kvnode.server.consensus.proposals cimport Proposals

cdef int APPEND, PROPOSE, SNAPSHOT
cdef object LEADER, decode_message

cdef class Consensus:
    cdef readonly Node node
    cdef readonly Proposals proposals
    cdef readonly EntryPath entries
    cdef readonly MemberLinks members
    cdef readonly object member, loop, server, wal, counters, gateways, leader, had_leader, space
    cdef readonly object applier, handover, snapshots, disk, liveness, retention, leases, starts
    cdef readonly object upgrade, membership, integrity, ticks, ticks_per_heartbeat

    cpdef on_message(self, message)
    @cython.locals(message=RaftMessage)
    cpdef on_raft_message(self, frame)
    cdef propose(self)
    @cython.locals(ready=Ready)
    cdef take_readies(self)
    cdef answer_reads(self, list states)
