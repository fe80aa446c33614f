"""Elections: campaigning, voting, counting votes and stepping down.

A candidate's own vote counts only once it is durable (R3), so even a sole voter becomes leader only
in the `on_persisted` after `campaign`. With pre-vote, a member first checks whether it could win,
so a partitioned member never raises the others' terms. A member that has had contact with its
leader within the last election timeout ignores vote and pre-vote requests, unless the leader itself
requested the election.

On a slow disk, a vote may take longer than the election timeout. So a member does not campaign
while it fsyncs a vote, and a candidate still counts the votes that arrive during its next pre-vote.

A configuration takes effect when it is committed, so a candidate that has missed a commit may be
unable to win. For example, it may wait forever for the vote of a demoted member with a longer log.
Vote requests and rejections therefore name a committed entry. A receiver that has this entry in
its log raises its commit index.

R1, R3 and R5 are invariants in `state`. A member in quarantine has a corrupt database, and neither
campaigns nor votes.
"""

from collections.abc import Sequence
from dataclasses import replace

from kvnode.base.integer_types import MemberID, Term
from kvnode.raft import replication, transitions, types
from kvnode.raft.events import Cause
from kvnode.raft.quorum import VoteResult, majority_value, tally
from kvnode.raft.state import RaftState
from kvnode.raft.types import CANDIDATE, FOLLOWER, LEADER, NO_MEMBER, PRE_CANDIDATE, Message

STAGGER_TICKS = 2  # between the early campaigns of two voters
RECONNECT_TICKS = 6  # a leader tries to reconnect within half a second


def on_timeout(r: RaftState) -> None:
    """Handle the election timeout of a member that does not lead."""
    if r.leader != NO_MEMBER:
        r.add_event(Cause.LEADER_SILENT, r.leader)
    elif r.role != FOLLOWER:
        votes = r.votes if r.role == CANDIDATE else r.pre_votes
        r.add_event(Cause.VOTES_MISSING, *_voters_without(r, votes))
    if r.promotable():
        r.election_elapsed = 0
        maybe_campaign(r)
    else:
        r.leader = NO_MEMBER  # this member can't campaign, but its leader is gone


def _voters_without(r: RaftState, votes: dict[MemberID, bool]) -> list[MemberID]:
    """Return the voters whose vote is negative or missing."""
    return [voter for voter in r.configuration.voters if not votes.get(voter)]


def maybe_campaign(r: RaftState) -> bool:
    """Start an election. Return False if this member is the leader or may not campaign now."""
    if r.role == LEADER or not r.promotable():
        return False
    if r.leader == NO_MEMBER and r.vote != NO_MEMBER and not r.vote_is_durable():
        return False
    if r.role == FOLLOWER and not r.sole:
        r.add_event(Cause.NO_LEADER)
    if r.config.pre_vote and not r.sole:
        _pre_campaign(r)
    else:
        campaign(r, transfer=False)
    return True


def _pre_campaign(r: RaftState) -> None:
    transitions.become_pre_candidate(r)
    r.messages += _vote_requests(r, types.PRE_VOTE, Term(r.term + 1), context=0)
    _count_pre_vote(r, r.id, granted=True)


def campaign(r: RaftState, transfer: bool) -> None:
    """Request votes in a new term, as soon as the term and this member's vote are durable (R5)."""
    transitions.become_candidate(r)
    context = types.CONTEXT_TRANSFER if transfer else 0
    r.messages_after_persist += _vote_requests(r, types.VOTE, r.term, context)


def _vote_requests(r: RaftState, kind: int, term: Term, context: int) -> list[Message]:
    request = Message(
        kind,
        to=NO_MEMBER,
        sender=r.id,
        term=term,
        index=r.log.last_index,
        log_term=r.log.last_term,
        commit=r.log.committed,
        context=context,
        commit_term=r.log.term(r.log.committed),
    )
    return [replace(request, to=voter) for voter in r.configuration.voters if voter != r.id]


def refuse_vote(r: RaftState, message: Message) -> None:
    """Reject a vote request, reporting this member's term and commit index."""
    kind = types.PRE_VOTE_RESPONSE if message.type == types.PRE_VOTE else types.VOTE_RESPONSE
    commit = r.log.committed
    r.send_to(message.sender, kind, reject=True, commit=commit, commit_term=r.log.term(commit))


def on_vote_durable(r: RaftState) -> None:
    """Count a candidate's own vote once it is on disk."""
    if r.role == CANDIDATE and r.own_vote_is_durable():
        _count_vote(r, r.id, granted=True)


def on_vote_request(r: RaftState, message: Message) -> None:
    """Handle a VOTE for this term, or a PRE_VOTE for this term or a later one.

    Learners vote too. A learner may not know yet that it was promoted, and no leader may be
    electable without its vote.
    """
    replication.learn_commit(r, message)
    is_pre_vote = message.type == types.PRE_VOTE
    may_vote = (
        r.vote == message.sender
        or (r.vote == NO_MEMBER and r.leader == NO_MEMBER)
        or (is_pre_vote and message.term > r.term)
    )
    up_to_date = r.log.is_up_to_date(message.index, message.log_term)
    if may_vote and not up_to_date:
        r.add_event(Cause.LOG_BEHIND, message.sender)
    if r.in_quarantine or not may_vote or not up_to_date:
        refuse_vote(r, message)
        lost_its_leader = r.leader_exited and r.role == FOLLOWER and r.leader == NO_MEMBER
        if is_pre_vote and not up_to_date and lost_its_leader:
            maybe_campaign(r)  # this member has the better log, so it doesn't wait for others
    elif is_pre_vote:
        # Echo the request's term, because the candidate ignores responses to other campaigns.
        r.send(Message(types.PRE_VOTE_RESPONSE, message.sender, r.id, message.term))
        if r.leader_exited:
            _defer_to(r, message)
    else:
        assert r.vote in (NO_MEMBER, message.sender), "R1: one vote per term"
        r.vote = message.sender
        r.election_elapsed = 0
        r.send_after_persist(Message(types.VOTE_RESPONSE, message.sender, r.id, message.term))


def _defer_to(r: RaftState, request: Message) -> None:
    """Leave the early election to the sender of a granted pre-vote, so that votes don't split.

    Of two pre-candidates with equal logs, the lower id continues. The election timer keeps running.
    """
    same_log = (request.index, request.log_term) == (r.log.last_index, r.log.last_term)
    if r.leader or (r.role == PRE_CANDIDATE and same_log and r.id < request.sender):
        return
    timer = r.election_elapsed, r.random_election_ticks
    # This clears `leader_exited`, so a member defers only once.
    transitions.become_follower(r, r.term, NO_MEMBER)
    r.election_elapsed, r.random_election_ticks = timer


def on_vote_response(r: RaftState, message: Message) -> None:
    """Count a vote if it belongs to the current campaign."""
    replication.learn_commit(r, message)
    granted = not message.reject
    if message.type == types.PRE_VOTE_RESPONSE:
        if r.role == PRE_CANDIDATE and (message.reject or message.term == r.term + 1):
            _count_pre_vote(r, message.sender, granted)
    # A pre-candidate has its own vote in `votes` only if its campaign has timed out undecided.
    elif r.role == CANDIDATE or r.id in r.votes:
        _count_vote(r, message.sender, granted)


def _count_pre_vote(r: RaftState, member: MemberID, granted: bool) -> None:
    r.pre_votes.setdefault(member, granted)
    result = tally(r.configuration.voters, r.pre_votes)
    if result == VoteResult.LOST:
        _lose(r, r.pre_votes)
    elif result == VoteResult.WON:
        campaign(r, transfer=False)


def _count_vote(r: RaftState, member: MemberID, granted: bool) -> None:
    r.votes.setdefault(member, granted)
    result = tally(r.configuration.voters, r.votes)
    if result == VoteResult.LOST:
        _lose(r, r.votes)
    elif result == VoteResult.WON and r.own_vote_is_durable():
        transitions.become_leader(r)


def _lose(r: RaftState, votes: dict[MemberID, bool]) -> None:
    r.add_event(Cause.VOTES_REJECTED, *(voter for voter in sorted(votes) if not votes[voter]))
    transitions.become_follower(r, r.term, NO_MEMBER)


def cause_of_new_term(r: RaftState, message: Message) -> Cause:
    """Return why this member has to enter the higher term of a message."""
    if message.type == types.VOTE and message.context == types.CONTEXT_TRANSFER:
        return Cause.OTHER_TAKING_OVER
    if r.role == LEADER:
        return Cause.DEPOSED
    return Cause.OTHER_ELECTION if message.type == types.VOTE else Cause.HIGHER_TERM


def report_gone(r: RaftState, member: MemberID) -> None:
    """Report that a member has exited. If it was the leader, skip the election timeout.

    A false report costs at most one election.
    """
    if r.role != FOLLOWER or r.leader != member:
        return
    r.add_event(Cause.LEADER_EXITED, member)
    request = r.ignored_pre_vote  # from a member that noticed the exit first
    transitions.become_follower(r, r.term, NO_MEMBER)
    r.leader_exited = True
    _campaign_staggered(r, without=member)
    if request is not None and r.role == FOLLOWER:
        on_vote_request(r, request)


def report_reached(r: RaftState, members: Sequence[MemberID]) -> bool:
    """Report the members that are reachable after startup. Call again until it returns True.

    A member without a leader campaigns early once it reaches a quorum. Members that have a leader
    don't grant the pre-vote, and a previous leader gets time to reconnect first.

    This is disabled without pre-vote, because the vote request alone would depose a leader.
    """
    if r.role != FOLLOWER or r.leader or not r.configuration.voters or not r.config.pre_vote:
        return True
    if tally(r.configuration.voters, dict.fromkeys([r.id, *members], True)) != VoteResult.WON:
        return False
    # A new or imported member has neither voted in its term, nor received an entry of that term.
    had_leader = r.term > 1 and (r.vote != NO_MEMBER or r.log.last_term == r.term)
    _campaign_staggered(r, without=NO_MEMBER, after_ticks=RECONNECT_TICKS if had_leader else 0)
    return True


def _campaign_staggered(r: RaftState, without: MemberID, after_ticks: int = 0) -> None:
    """Schedule an early campaign. Voters campaign in the order of their ids, a few ticks apart."""
    others = [voter for voter in r.configuration.voters if voter != without]
    if r.id not in others or not r.promotable():
        return
    due = after_ticks + STAGGER_TICKS * others.index(r.id)
    r.election_elapsed = 0
    # The voter that campaigns now tries again after all others have had their chance.
    timeout = due or STAGGER_TICKS * len(others)
    r.random_election_ticks = min(timeout, r.config.election_ticks)
    if due == 0:
        maybe_campaign(r)


def give_up_leadership(r: RaftState, cause: Cause) -> None:
    """Step down now, and ask the best successor to take over."""
    r.add_event(cause)
    if successors := r.successors():
        r.send_to(successors[0], types.TIMEOUT_NOW)
    transitions.become_follower(r, r.term, NO_MEMBER)


def maybe_step_down(r: RaftState) -> None:
    """Make a removed or demoted leader step down once a quorum knows of that change's commit.

    Until then, the others may still use the old configuration, in which they could need its vote.
    """
    known = majority_value([r.progress[voter].known_commit for voter in r.configuration.voters])
    if known >= r.configuration_index:
        give_up_leadership(r, Cause.REMOVED)


def check_quorum(r: RaftState) -> None:
    """Step down unless a majority has responded. Runs once per election timeout."""
    active = {member: progress.recent_active for member, progress in r.progress.items()}
    active[r.id] = True
    if tally(r.configuration.voters, active) != VoteResult.WON:
        r.add_event(Cause.QUORUM_LOST, *_voters_without(r, active))
        transitions.become_follower(r, r.term, NO_MEMBER)
        return
    for progress in r.progress.values():
        progress.on_quorum_check()
