"""Deliberate bugs in Raft, which its tests and the simulator must catch."""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

from kvnode._core.raft.log import RaftLog
from kvnode.base.ids import Index, MemberID
from kvnode.raft import election, membership, reads, state
from kvnode.raft.state import Raft
from kvnode.raft.types import Role

Patch = pytest.MonkeyPatch


def patch_class(patch: Patch, module: ModuleType, kind: type, **methods: Any) -> None:
    """Replaces the compiled class `kind` in `module` with a subclass that has these methods."""
    patch.setattr(module, kind.__name__, type(kind.__name__, (kind,), methods))


def override(patch: Patch, name: str, method: Callable[..., Any]) -> None:
    """Overrides a method of `Raft` that compiled code calls.

    Compiled code looks a method up again only if the object's own class has changed, so this also
    sets an attribute on every subclass.
    """
    patch.setattr(Raft, name, method)
    kinds = [Raft]
    for kind in kinds:
        kinds += kind.__subclasses__()
        patch.setattr(kind, "changed", name, raising=False)


def responses_sent_before_the_sync(patch: Patch) -> None:
    override(patch, "send_after_persist", lambda r, message: r.messages.append(message))


def applied_before_durable(patch: Patch) -> None:
    original = RaftLog.take_appliable

    def take(log: RaftLog) -> object:
        durable = log.persisted
        log.persisted = log.last_index
        span = original(log)
        log.persisted = durable
        return span

    patch_class(patch, state, RaftLog, take_appliable=take)


def old_term_committed(patch: Patch) -> None:
    def maybe_commit(r: Raft) -> None:
        r.term_first_index = Index(0)
        while r.role == Role.LEADER:
            configuration = r.configuration
            index = r.log.persisted if r.sole else min(
                r.reached(configuration.voters), r.reached(configuration.outgoing))
            if index <= r.log.committed:
                return
            r.commit_to(index)

    override(patch, "maybe_commit", maybe_commit)


def vote_for_an_older_log(patch: Patch) -> None:
    patch_class(patch, state, RaftLog, is_up_to_date=lambda log, index, term: True)


def two_votes_per_term(patch: Patch) -> None:
    original = election.on_vote_request

    def on_vote_request(r: Raft, message: object) -> None:
        r.vote = MemberID(0)
        r.leader = MemberID(0) if r.role != Role.LEADER else r.leader
        original(r, message)   # type: ignore[arg-type]

    patch.setattr(election, "on_vote_request", on_vote_request)


def one_vote_short(patch: Patch) -> None:
    original = election._count

    def count(r: Raft, member: MemberID, granted: bool) -> None:
        for other in r.configuration.voters:
            if other != r.id and len(r.configuration.voters) > 2:
                r.votes[other] = True
                break
        original(r, member, granted)

    patch.setattr(election, "_count", count)


def read_before_the_term_commits(patch: Patch) -> None:
    patch.setattr(Raft, "term_committed", lambda r: True)


def lease_never_expires(patch: Patch) -> None:
    def holds(r: Raft) -> bool:
        return r.config.read_lease and r.reads.lease_until > 0

    patch.setattr(reads, "lease_holds", holds)


def conflict_not_truncated(patch: Patch) -> None:
    original = RaftLog.append_from

    def append_from(log: RaftLog, entries: object) -> None:
        new = [entry for entry in entries if entry.index > log.last_index]  # type: ignore[attr-defined]
        if new:
            original(log, new)

    patch_class(patch, state, RaftLog, append_from=append_from)


def two_changes_in_flight(patch: Patch) -> None:
    original = membership.propose

    def propose(r: Raft, change: object) -> object:
        r.pending_configuration_index = Index(0)
        return original(r, change)   # type: ignore[arg-type]

    patch.setattr(membership, "propose", propose)


def no_joint_quorum(patch: Patch) -> None:
    counted = Raft.reached
    override(patch, "reached", lambda r, voters: counted(
        r, voters if voters is r.configuration.voters else ()))
    for module in (reads, election):
        for name in ("joint_value", "joint_votes"):
            if hasattr(module, name):
                original = getattr(module, name)
                patch.setattr(module, name, lambda v, o, x, original=original: original(v, (), x))
