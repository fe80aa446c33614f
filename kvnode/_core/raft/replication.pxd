"""Log replication. See replication.pyx."""

from libc.stdint cimport uint64_t

from kvnode._core.raft.log cimport RaftLog
from kvnode._core.raft.progress cimport Progress
from kvnode._core.raft.ready cimport Ready

cdef enum:
    FOLLOWER = 0
    LEADER = 3

cdef class Replication:
    cdef readonly uint64_t id
    cdef public uint64_t term, vote
    cdef readonly uint64_t durable_term, durable_vote, durable_commit
    cdef int role_number                # `role` as a number
    cdef public uint64_t leader         # 0 if unknown
    cdef public uint64_t now            # ticks since the start
    cdef public uint64_t election_elapsed
    cdef readonly RaftLog log
    cdef public dict progress           # all other members, while leading
    cdef public object configuration
    cdef public uint64_t configuration_index
    cdef public bint sole               # no other member votes
    cdef public uint64_t pending_configuration_index
    cdef public uint64_t term_first_index   # the empty entry that this leader appended first
    cdef public uint64_t transferee
    cdef public bint quiet              # send no heartbeats or new entries
    cdef public bint withheld           # this member is in quarantine
    cdef list uncommitted               # (index, bytes)
    cdef readonly size_t uncommitted_bytes
    cdef readonly object reads
    cdef public list forwarding         # proposals queued for the leader
    cdef public list messages, messages_after_persist, snapshot_requests
    cdef size_t message_bytes_max, uncommitted_bytes_max, tail_bytes_max
    # The state as of the last Ready.
    cdef uint64_t ready_number, term_handed, vote_handed, commit_handed, configuration_handed
    cdef uint64_t leader_handed
    cdef int role_handed
    cdef object snapshot_handed

    cpdef send(self, message)
    cpdef send_after_persist(self, message)
    cpdef bint is_voter(self)
    cpdef bint send_append(self, member, Progress progress, int context=*) except -1
    cdef int replicate(self) except -1
    cpdef uint64_t reached(self, tuple voters) except? 0
    cpdef maybe_commit(self)
    cpdef commit_to(self, uint64_t index)
    cpdef on_append(self, message)
    cpdef acknowledge(self, leader, uint64_t index)
    cpdef on_append_response(self, message)
    cpdef on_leader_contact(self, uint64_t leader)
    cdef int trim(self) except -1
    cdef bint has_work(self)
