"""C types for state.py."""

from libc.stdint cimport uint64_t

from kvnode.raft.log cimport RaftLog
from kvnode.raft.types cimport Message

cdef class ReadRound:  # in the order of the dataclass
    cdef public uint64_t number, index
    cdef public list contexts, remote

cdef class OpenReads:
    cdef public list waiting, remote, answered, quickest
    cdef public object rounds
    cdef public uint64_t number, confirmed, next_batch
    cdef public bint narrow
    cdef public dict forwarded

    cpdef Py_ssize_t open_count(self)

cdef class RaftState:
    cdef public RaftLog log
    cdef public OpenReads reads
    cdef public uint64_t id, term, vote, leader, transferee, pending_configuration_index
    cdef public Py_ssize_t election_elapsed, heartbeat_elapsed, random_election_ticks
    cdef public bint sole, removed, in_quarantine, leader_exited, muted
    cdef public object config, configuration, role, successors, ignored_pre_vote
    cdef public uint64_t durable_term, durable_vote, durable_commit, sole_since
    cdef public uint64_t configuration_index, term_first_index, now, ready_number
    cdef public Py_ssize_t uncommitted_bytes, forwarding_bytes
    cdef public dict progress, votes, pre_votes
    cdef public list forwarding, messages, messages_after_persist, snapshot_requests
    cdef public list election_events
    cdef public uint64_t term_handed, vote_handed, commit_handed, leader_handed
    cdef public uint64_t configuration_handed
    cdef public object role_handed, snapshot_handed, uncommitted

    cpdef send(self, Message message)
    cpdef send_after_persist(self, Message message)
    cpdef bint is_voter(self)
    cpdef bint must_sync_commit(self)
    cpdef bint leaves_one_voter(self)
    cpdef bint term_committed(self)
