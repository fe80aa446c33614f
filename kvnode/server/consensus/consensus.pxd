"""C types for consensus.py."""

cimport cython

from kvnode.raft.node cimport Node
from kvnode.raft.ready cimport Ready
from kvnode.raft.types cimport Message
from kvnode.server.consensus.delay cimport Delay
from kvnode.server.consensus.entry_path cimport EntryPath
from kvnode.server.consensus.member_links cimport MemberLinks
from kvnode.server.consensus.proposals cimport Proposals

cdef int APPEND, PROPOSE, SNAPSHOT, _PROPOSE_FRAME, _READ_INDEX
cdef object LEADER, WAITING, _READ_INDEX_OK, _decode_request, _encode_reply, decode_message

cdef class Consensus:
    cdef public Node node
    cdef public Proposals proposals
    cdef public EntryPath entries
    cdef public MemberLinks members
    cdef public Delay commit_delay, round_delay
    cdef public object member, loop, server, wal, counters, gateways, leader, had_leader, space
    cdef public object applier, handover, snapshots, disk, liveness, retention, leases, starts
    cdef public object upgrade, membership, integrity, ticks, ticks_per_heartbeat

    @cython.locals(kind=int)
    cpdef on_message(self, message)
    @cython.locals(message=Message)
    cpdef on_raft_message(self, frame)
    cpdef propose(self)
    @cython.locals(ready=Ready)
    cpdef take_readies(self)
    cpdef answer_reads(self, list states)
