"""Injects bugs into Raft to show that the checks catch them.

Each bug is tried against the hand-written scenarios first, and then against random seeds. Any
failure counts: a safety property, a numbered invariant, or a cluster that does not converge.
`pytest -s` prints the scenario or seed that caught each bug, and the check that failed.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvnode._core.raft.log import RaftLog
from kvnode._core.raft.progress import Progress
from kvnode._core.raft.ready import Ready
from kvnode.base.errors import KvnodeError
from kvnode.base.ids import Index, MemberID, Term
from kvnode.raft import election, heartbeats, reads, state
from kvnode.raft.state import Raft
from kvnode.raft.types import HardState, Message
from tests.raft.fault_run import STEPS, FaultRun
from tests.raft.memory import MemoryStorage
from tests.raft.scenarios import SCENARIOS, play
from tests.raft.seeded_bugs import (
    Patch,
    applied_before_durable,
    conflict_not_truncated,
    lease_never_expires,
    no_joint_quorum,
    old_term_committed,
    one_vote_short,
    override,
    patch_class,
    read_before_the_term_commits,
    responses_sent_before_the_sync,
    two_changes_in_flight,
    two_votes_per_term,
    vote_for_an_older_log,
)

SEEDS = 100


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

    def campaign(r: Raft, transfer: bool) -> None:
        original(r, transfer)
        r.messages += r.messages_after_persist
        r.messages_after_persist = []

    patch.setattr(election, "campaign", campaign)


def own_write_counted_before_the_sync(patch: Patch) -> None:
    original = Raft.maybe_commit

    def maybe_commit(r: Raft) -> None:
        durable = r.log.persisted
        r.log.persisted = r.log.handed
        original(r)
        r.log.persisted = durable

    override(patch, "maybe_commit", maybe_commit)


def read_uses_an_older_round(patch: Patch) -> None:
    original = reads.start_round

    def start_round(r: Raft) -> None:
        r.reads.number -= 1 if r.reads.number > 1 and r.reads.waiting else 0
        original(r)

    patch.setattr(reads, "start_round", start_round)


def stale_write_acknowledged(patch: Patch) -> None:
    def lower(log: RaftLog, last: Index) -> None:
        log.handed = min(log.handed, last)
        log.persisted = min(log.persisted, last)

    patch_class(patch, state, RaftLog, lower_marks=lower)


def configuration_lost_on_restart(patch: Patch) -> None:
    original = MemoryStorage.persist

    def persist(storage: MemoryStorage, ready: Ready) -> None:
        if ready.configuration is not None and ready.configuration[0] > 1:
            ready.configuration = None
        original(storage, ready)

    patch.setattr(MemoryStorage, "persist", persist)


def lost_append_never_sent_again(patch: Patch) -> None:
    patch_class(patch, state, Progress, maybe_decrease=lambda progress, rejected, probe_at: False)


def heartbeat_commits_by_index_alone(patch: Patch) -> None:
    original = heartbeats.on_heartbeat

    def on_heartbeat(r: Raft, message: Message) -> None:
        if r.log.committed < message.commit <= r.log.last_index:
            r.commit_to(message.commit)
        original(r, message)

    patch.setattr(heartbeats, "on_heartbeat", on_heartbeat)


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
    lease_never_expires,
    conflict_not_truncated,
    stale_write_acknowledged,
    configuration_lost_on_restart,
    two_changes_in_flight,
    no_joint_quorum,
    lost_append_never_sent_again,
    heartbeat_commits_by_index_alone,
]


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.__name__)
def test_bug_is_caught(bug: Callable[[Patch], None]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        bug(patch)
        for name, lines in SCENARIOS.items():
            try:
                play(lines)
            except (AssertionError, KvnodeError) as error:
                print(f"\n{bug.__name__}: scenario {name}, {type(error).__name__}: {error}")
                return
        for seed in range(SEEDS):
            run = FaultRun(seed)
            try:
                for number in range(STEPS):
                    run.step()
                    if number % 50 == 0:
                        run.cluster.check_logs()
                run.converge()
            except Exception as error:
                text = str(error).splitlines()[0] if str(error) else ""
                print(f"\n{bug.__name__}: seed {seed}, {type(error).__name__}: {text[:70]}")
                return
    raise AssertionError(f"{bug.__name__} was not caught in {SEEDS} seeds")
