"""Linearizable reads without log entries: heartbeat rounds and forwarding.

All reads that arrive before the next Ready share one round. Every heartbeat carries the number of
its round. A response to round n shows that the member knew no newer leader when that round started.
A quorum of such responses proves that no write above the round's commit index had been acknowledged
by then. A follower sends the leader one number for a whole batch of reads, and resends it until an
index comes back.

Reads start a quorum-only round (`narrow`). If one of the followers that it asks is silent, the
caller soon starts a round that asks all members (`RaftNode.send_heartbeats`), as every tick does. A
quorum for that round also confirms the earlier ones.

Invariants:
 D1 A round covers only reads that arrived before it started.
 D2 Batch numbers are never reused, so a late response can't match the wrong batch. After a restart
    they continue from a random value.
 D3 Which members a round asks never affects safety: it always needs a quorum of the current voters.
 R7 A leader answers reads only after it has committed an entry of its own term (see `state`).
    Until then, its commit index may lack writes that its predecessor has acknowledged.
"""

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.base.tuples import new_tuple
from kvnode.raft import types
from kvnode.raft.errors import LogCompactedError, MessageError
from kvnode.raft.quorum import majority_value
from kvnode.raft.state import RaftState, ReadRound
from kvnode.raft.types import LEADER, NO_MEMBER, Message, ReadState


def advance(r: RaftState) -> None:
    """Answer the waiting reads, start a round for them, or forward them. Runs for each Ready."""
    reads = r.reads
    if r.role == LEADER:
        if (reads.waiting or reads.remote) and may_answer(r):
            if r.sole:
                _answer(r, r.log.committed, reads.waiting, reads.remote)
                reads.waiting = []
                reads.remote = []
            else:
                start_round(r, narrow=bool(reads.quickest))
    elif r.leader != NO_MEMBER:
        _forward(r)


def may_answer(r: RaftState) -> bool:
    """Return whether this leader may take its commit index as a read index (R7)."""
    return r.term_committed() and not r.muted


def start_round(r: RaftState, narrow: bool) -> None:
    """Send heartbeats with a new number and bind the waiting reads to it."""
    reads = r.reads
    reads.number += 1
    reads.narrow = narrow
    if r.term_committed() and (reads.waiting or reads.remote):
        commit = r.log.committed
        assert r.log.term(commit) == r.term, "R7: no entry of this term is committed"
        reads.rounds.append(ReadRound(reads.number, commit, reads.waiting, reads.remote))
        reads.waiting = []
        reads.remote = []
    for member, progress in r.progress.items():
        if narrow and member not in reads.quickest:
            continue
        # Beyond `match`, the follower may lack entries, or hold different ones from an earlier
        # leader. A higher commit index would tell it to commit those.
        commit = Index(min(progress.match, r.log.committed))
        try:
            commit_term = r.log.term(commit)
        except LogCompactedError:
            commit, commit_term = Index(0), Term(0)  # this member will get a snapshot
        r.send(
            Message(
                types.HEARTBEAT,
                member,
                r.id,
                r.term,
                commit=commit,
                context=reads.number,
                commit_term=commit_term,
            )
        )
        progress.on_commit_sent(commit)


def on_round_response(r: RaftState, message: Message) -> None:
    """Count a heartbeat response."""
    reads = r.reads
    progress = r.progress[message.sender]
    if message.context <= progress.acked_round:
        return
    if message.context > reads.number:
        raise MessageError(f"D1: {message.sender} responded to future round {message.context}")
    progress.on_round_response(message.context)
    finish_rounds(r)


def finish_rounds(r: RaftState) -> None:
    """Answer the reads of every round that has a quorum of the current voters."""
    reads = r.reads
    if reads.confirmed == reads.number:
        return
    reached = majority_value(
        [
            reads.number if voter == r.id else r.progress[voter].acked_round
            for voter in r.configuration.voters
        ]
    )
    if reached <= reads.confirmed:
        return
    reads.confirmed = reached
    reads.quickest = [
        voter
        for voter in r.configuration.voters
        if voter != r.id and r.progress[voter].acked_round >= reached
    ]
    if reached == reads.number:
        reads.narrow = False
    while reads.rounds and reads.rounds[0].number <= reached:
        round_ = reads.rounds.popleft()
        _answer(r, round_.index, round_.contexts, round_.remote)


def _answer(
    r: RaftState, index: Index, contexts: list[object], remote: list[tuple[MemberID, int]]
) -> None:
    r.reads.answered += [new_tuple(ReadState, (context, index)) for context in contexts]
    for member, number in remote:
        r.send(
            Message(
                types.READ_INDEX_RESPONSE,
                member,
                r.id,
                r.term,
                index,
                commit=index,
                context=number,
                commit_term=r.term,
            )
        )


def _forward(r: RaftState) -> None:
    """Repeat the batches that the leader has not answered, and send it the new reads."""
    reads = r.reads
    for number, (sent_at, contexts) in reads.forwarded.items():
        if r.now - sent_at >= r.config.read_retry_ticks:
            _send_batch(r, number, contexts)
    if reads.waiting:
        _send_batch(r, reads.next_batch, reads.waiting)
        reads.next_batch += 1
        reads.waiting = []


def repeat_forwarded(r: RaftState) -> None:
    """On a follower with a leader, repeat all unanswered batches now, because they may be lost."""
    for number, (_, contexts) in r.reads.forwarded.items():
        _send_batch(r, number, contexts)


def _send_batch(r: RaftState, number: int, contexts: list[object]) -> None:
    r.reads.forwarded[number] = (r.now, contexts)
    r.send_to_leader(types.READ_INDEX, log_term=r.term, context=number)


def on_read_index(r: RaftState, message: Message) -> None:
    """On the leader, answer a follower's batch of reads, or queue it for the next round."""
    batch = (message.sender, message.context)
    if request_is_quorum(r, message) and may_answer(r):
        _answer(r, r.log.committed, contexts=[], remote=[batch])
    elif batch not in r.reads.remote and len(r.reads.remote) < r.config.reads_waiting_max:
        r.reads.remote.append(batch)


def request_is_quorum(r: RaftState, request: Message) -> bool:
    """Return whether a READ_INDEX proves as much as a round would, for its own batch only.

    The follower sent it after the reads had arrived, and the leader receives it later still. If
    both were in this term then, and are a majority, no newer leader preceded the reads.
    """
    voters = r.configuration.voters
    are_majority = len(voters) <= 3 and r.id in voters and request.sender in voters
    return are_majority and request.log_term == r.term


def on_read_index_response(r: RaftState, message: Message) -> None:
    """Answer a forwarded batch. An unknown batch has already been answered or requeued."""
    if batch := r.reads.forwarded.pop(message.context, None):
        _, contexts = batch
        _answer(r, message.index, contexts, remote=[])
