"""C types for consensus.py."""

cimport cython

from kvnode.net.peers.peer_header cimport ReceivedFrame
from kvnode.raft.node cimport RaftNode
from kvnode.raft.ready cimport Ready
from kvnode.raft.types cimport Message
from kvnode.server.consensus.entry_path cimport EntryPath
from kvnode.server.consensus.member_links cimport MemberLinks
from kvnode.server.consensus.proposals cimport Proposals

cdef int APPEND, PROPOSE, SNAPSHOT, TRANSFER_LEADER, _PROPOSE_FRAME, _READ_INDEX
cdef object LEADER, _READ_INDEX_OK, _decode_read_index, _encode_read_index_ok, decode_message

cdef class Consensus:
    cdef public RaftNode node
    cdef public Proposals proposals
    cdef public list arrived
    cdef public EntryPath entries
    cdef public MemberLinks members
    cdef public double widen_at
    cdef public object member, loop, server, wal, counters, gateways, leader, quota
    cdef public object applier, leadership_transfer, disk, stall_monitor, retention, leases
    cdef public object stale_copy_detector, election_log, health
    cdef public object incoming_snapshots, outgoing_snapshots
    cdef public object upgrade, membership, member_requests, integrity, load_queries
    cdef public object ticks, ticks_per_heartbeat

    @cython.locals(kind=int)
    cpdef on_message(self, message)
    @cython.locals(message=Message)
    cpdef on_raft_message(self, ReceivedFrame frame)
    cpdef admit_arrived(self)
    cpdef propose(self)
    @cython.locals(ready=Ready)
    cpdef take_readies(self)
    cpdef answer_reads(self, list states)
