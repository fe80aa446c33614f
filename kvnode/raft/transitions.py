"""Changes of a member's role and of its configuration. No other module makes them.

The invariants R1 to R3 are listed in `state`.
"""

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.raft.configuration import Configuration
from kvnode.raft.progress import Progress
from kvnode.raft.state import OpenReads, RaftState
from kvnode.raft.types import CANDIDATE, ENTRY_NORMAL, FOLLOWER, LEADER, NO_MEMBER, PRE_CANDIDATE


def _reset(r: RaftState, term: Term) -> None:
    """Enter `term`, and forget everything that belongs to the previous role."""
    if term != r.term:
        assert term > r.term, f"R1: term {r.term} -> {term}"
        r.term = term
        r.vote = NO_MEMBER
    r.leader = NO_MEMBER
    r.leader_exited = False
    r.ignored_pre_vote = None
    r.election_elapsed = 0
    r.heartbeat_elapsed = 0
    draw_election_ticks(r)
    r.votes = {}
    r.progress = {}
    r.transferee = NO_MEMBER
    r.pending_configuration_index = Index(0)
    r.uncommitted.clear()
    r.uncommitted_bytes = 0
    requeue_reads(r.reads)


def requeue_reads(reads: OpenReads) -> None:
    """Requeue this member's reads for the next leader. Followers resend their own."""
    for round_ in reads.rounds:
        reads.waiting.extend(round_.contexts)
    reads.rounds.clear()
    reads.quickest = []
    reads.narrow = False
    reads.remote.clear()
    for _, contexts in reads.forwarded.values():
        reads.waiting.extend(contexts)
    reads.forwarded.clear()


def draw_election_ticks(r: RaftState) -> None:
    """Choose a new random election timeout."""
    ticks = r.config.election_ticks
    r.random_election_ticks = ticks + r.config.random.randrange(ticks)


def become_follower(r: RaftState, term: Term, leader: MemberID) -> None:
    _reset(r, term)
    r.role = FOLLOWER
    r.leader = leader


def become_pre_candidate(r: RaftState) -> None:
    """Start a pre-vote, which changes neither the term nor the vote."""
    assert r.role != LEADER, "R2: a leader does not campaign"
    r.role = PRE_CANDIDATE
    r.leader = NO_MEMBER
    r.pre_votes = {}


def become_candidate(r: RaftState) -> None:
    assert r.role != LEADER, "R2: a leader does not campaign"
    _reset(r, Term(r.term + 1))
    r.role = CANDIDATE
    r.vote = r.id


def become_leader(r: RaftState) -> None:
    assert r.role in (CANDIDATE, PRE_CANDIDATE), "R3: only a candidate wins"
    assert r.own_vote_is_durable(), "R3"
    _reset(r, r.term)
    r.role = LEADER
    r.leader = r.id
    track_members(r)
    # The uncommitted entries may include a configuration change, so wait for all of them.
    r.pending_configuration_index = r.log.last_index
    r.term_first_index = r.log.append_own(r.term, ENTRY_NORMAL, b"")


def track_members(r: RaftState) -> None:
    """Give the leader exactly one `Progress` for each other member of the configuration."""
    members = r.configuration.members()
    for member in r.progress.keys() - members:
        del r.progress[member]
    for member in members:
        if member != r.id and member not in r.progress:
            r.progress[member] = Progress(
                r.log.last_index + 1, r.config.window_messages_max, r.config.window_bytes_max
            )


def set_configuration(r: RaftState, configuration: Configuration, index: Index) -> None:
    """Put the configuration of the entry at `index` into effect."""
    if r.id in r.configuration.members():
        r.removed = r.id not in configuration.members()
    r.configuration = configuration
    r.configuration_index = index
    r.sole = configuration.voters == (r.id,)
    r.reads.quickest = []
