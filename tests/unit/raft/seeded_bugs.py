"""Deliberate bugs in Raft, which its tests and the simulator must catch."""

from collections.abc import Callable
from functools import partial

import pytest

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.raft import election, heartbeats, membership, reads, replication
from kvnode.raft.configuration import Change
from kvnode.raft.log import RaftLog
from kvnode.raft.progress import Progress
from kvnode.raft.ready import Ready
from kvnode.raft.state import RaftState
from kvnode.raft.types import HardState, Message, Role
from tests.unit.raft.memory import MemoryStorage

Patch = pytest.MonkeyPatch


def responses_sent_before_the_sync(patch: Patch) -> None:
    patch.setattr(RaftState, "send_after_persist", lambda r, message: r.messages.append(message))


def applied_before_durable(patch: Patch) -> None:
    original = RaftLog.take_appliable

    def take(log: RaftLog) -> object:
        durable = log.persisted
        log.persisted = log.last_index
        span = original(log)
        log.persisted = durable
        return span

    patch.setattr(RaftLog, "take_appliable", take)


def old_term_committed(patch: Patch) -> None:
    def maybe_commit(r: RaftState) -> None:
        r.term_first_index = Index(0)
        while r.role == Role.LEADER:
            index = replication.durable_on_quorum(r)
            if index <= r.log.committed:
                return
            replication.commit_to(r, index)

    patch.setattr(replication, "maybe_commit", maybe_commit)


def vote_for_an_older_log(patch: Patch) -> None:
    patch.setattr(RaftLog, "is_up_to_date", lambda log, index, term: True)


def two_votes_per_term(patch: Patch) -> None:
    original = election.on_vote_request

    def on_vote_request(r: RaftState, message: object) -> None:
        r.vote = MemberID(0)
        r.leader = MemberID(0) if r.role != Role.LEADER else r.leader
        original(r, message)  # type: ignore[arg-type]

    patch.setattr(election, "on_vote_request", on_vote_request)


def one_vote_short(patch: Patch) -> None:
    def count(original: Callable[..., None], r: RaftState, member: MemberID, granted: bool) -> None:
        for other in r.configuration.voters:
            if other != r.id and len(r.configuration.voters) > 2:
                r.pre_votes[other] = r.votes[other] = True
                break
        original(r, member, granted)

    for name in ("_count_pre_vote", "_count_vote"):
        patch.setattr(election, name, partial(count, getattr(election, name)))


def read_before_the_term_commits(patch: Patch) -> None:
    patch.setattr(RaftState, "term_committed", lambda r: True)


def conflict_not_truncated(patch: Patch) -> None:
    original = RaftLog.append_from

    def append_from(log: RaftLog, entries: object) -> None:
        new = [entry for entry in entries if entry.index > log.last_index]  # type: ignore[attr-defined]
        if new:
            original(log, new)

    patch.setattr(RaftLog, "append_from", append_from)


def two_changes_in_flight(patch: Patch) -> None:
    original = membership.propose

    def propose(r: RaftState, change: Change, context: bytes) -> object:
        r.pending_configuration_index = Index(0)
        return original(r, change, context)

    patch.setattr(membership, "propose", propose)


def vote_not_persisted(patch: Patch) -> None:
    original = MemoryStorage.persist

    def persist(storage: MemoryStorage, ready: Ready) -> None:
        if ready.hard_state is not None:
            old = storage.hard_state
            vote = old.vote if ready.hard_state.term == old.term else MemberID(0)
            ready.hard_state = HardState(ready.hard_state.term, vote, ready.hard_state.commit)
        original(storage, ready)

    patch.setattr(MemoryStorage, "persist", persist)


def term_not_persisted(patch: Patch) -> None:
    original = MemoryStorage.persist

    def persist(storage: MemoryStorage, ready: Ready) -> None:
        old = storage.hard_state
        original(storage, ready)
        storage.hard_state = HardState(old.term or Term(1), old.vote, storage.hard_state.commit)

    patch.setattr(MemoryStorage, "persist", persist)


def votes_requested_before_the_sync(patch: Patch) -> None:
    original = election.campaign

    def campaign(r: RaftState, transfer: bool) -> None:
        original(r, transfer)
        r.messages += r.messages_after_persist
        r.messages_after_persist = []

    patch.setattr(election, "campaign", campaign)


def own_write_counted_before_the_sync(patch: Patch) -> None:
    original = replication.maybe_commit

    def maybe_commit(r: RaftState) -> None:
        durable = r.log.persisted
        r.log.persisted = r.log.handed
        original(r)
        r.log.persisted = durable

    patch.setattr(replication, "maybe_commit", maybe_commit)


def read_uses_an_older_round(patch: Patch) -> None:
    original = reads.start_round

    def start_round(r: RaftState, narrow: bool) -> None:
        r.reads.number -= 1 if r.reads.number > 1 and r.reads.waiting else 0
        original(r, narrow)

    patch.setattr(reads, "start_round", start_round)


def stale_write_acknowledged(patch: Patch) -> None:
    def lower(log: RaftLog, last: Index) -> None:
        log.handed = min(log.handed, last)
        log.persisted = min(log.persisted, last)

    patch.setattr(RaftLog, "lower_pending_writes", lower)


def configuration_lost_on_restart(patch: Patch) -> None:
    original = MemoryStorage.persist

    def persist(storage: MemoryStorage, ready: Ready) -> None:
        if ready.configuration is not None and ready.configuration[0] > 1:
            ready.configuration = None
        original(storage, ready)

    patch.setattr(MemoryStorage, "persist", persist)


def lost_append_never_sent_again(patch: Patch) -> None:
    patch.setattr(Progress, "maybe_decrease", lambda progress, rejected, probe_at: False)


def heartbeat_commits_by_index_alone(patch: Patch) -> None:
    original = heartbeats.on_heartbeat

    def on_heartbeat(r: RaftState, message: Message) -> None:
        if r.log.committed < message.commit <= r.log.last_index:
            replication.commit_to(r, message.commit)
        original(r, message)

    patch.setattr(heartbeats, "on_heartbeat", on_heartbeat)


def commit_waits_for_the_next_message(patch: Patch) -> None:
    patch.setattr(Progress, "lacks_commit", lambda progress, committed: False)


def narrow_round_never_widened(patch: Patch) -> None:
    original = reads.start_round

    def start_round(r: RaftState, narrow: bool) -> None:
        original(r, narrow)
        r.reads.narrow = False

    patch.setattr(reads, "start_round", start_round)


def round_counts_a_former_voter(patch: Patch) -> None:
    original = reads.finish_rounds

    def finish_rounds(r: RaftState) -> None:
        current = r.configuration
        r.configuration = current._replace(voters=current.members()[: len(current.voters)])
        original(r)
        r.configuration = current

    patch.setattr(reads, "finish_rounds", finish_rounds)


def request_of_a_former_voter_confirms(patch: Patch) -> None:
    patch.setattr(reads, "request_is_quorum", lambda r, request: len(r.configuration.voters) <= 3)


def request_confirms_among_five_voters(patch: Patch) -> None:
    patch.setattr(
        reads, "request_is_quorum", lambda r, request: request.sender in r.configuration.voters
    )


def request_confirms_other_reads(patch: Patch) -> None:
    original = reads.on_read_index

    def on_read_index(r: RaftState, message: Message) -> None:
        original(r, message)
        if reads.request_is_quorum(r, message) and reads.may_answer(r):
            reads._answer(r, r.log.committed, r.reads.waiting, [])
            r.reads.waiting = []

    patch.setattr(reads, "on_read_index", on_read_index)


BUGS: list[Callable[[Patch], None]] = [
    vote_not_persisted,
    term_not_persisted,
    responses_sent_before_the_sync,
    votes_requested_before_the_sync,
    own_write_counted_before_the_sync,
    applied_before_durable,
    old_term_committed,
    vote_for_an_older_log,
    two_votes_per_term,
    one_vote_short,
    read_uses_an_older_round,
    read_before_the_term_commits,
    conflict_not_truncated,
    stale_write_acknowledged,
    configuration_lost_on_restart,
    two_changes_in_flight,
    lost_append_never_sent_again,
    heartbeat_commits_by_index_alone,
    commit_waits_for_the_next_message,
    narrow_round_never_widened,
    round_counts_a_former_voter,
    request_of_a_former_voter_confirms,
    request_confirms_among_five_voters,
    request_confirms_other_reads,
]
