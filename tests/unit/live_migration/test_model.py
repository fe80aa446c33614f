"""Visits every state that the rules of a live migration can reach, and checks their invariants.

A step of the model is one durable action, and no program remembers anything else. So a kill is the
same as a pause, which may last for ever. Each step may see any older part of the log. Other clients
may set or lift the fence, change users, and propose any decision at any time, which covers delayed
messages too.
"""

from collections.abc import Iterator
from dataclasses import replace
from itertools import combinations
from typing import NamedTuple

import pytest

from kvnode.live_migration import protocol
from kvnode.live_migration.protocol import (
    Abort,
    Attempt,
    Fence,
    Go,
    Lift,
    MemberStage,
    Phase,
    Stage,
    Step,
    StoreToServe,
    UnfencedChange,
    Vote,
)

STORED = {
    Step.RESUME: Stage.FOLLOWING,
    Step.ACCEPT: Stage.GO,
    Step.REFUSE: Stage.REFUSED,
}


class Machine(NamedTuple):
    member_stage: MemberStage
    has_violation: bool = (
        False  # its etcd has helped to commit a fence violation after the go decision
    )
    stopped_at: int | None = None  # the length of the log when its etcd stopped


class World(NamedTuple):
    log: tuple[Attempt, ...]  # the last state of each phase, and the one before the violation
    machines: tuple[Machine, ...]
    was_told_etcd: bool = False  # about the attempt that went on

    def changed(self, machine: Machine) -> World:
        at = machine.member_stage.member
        return self._replace(machines=(*self.machines[:at], machine, *self.machines[at + 1 :]))


def commit(world: World, message: object) -> Iterator[World]:
    old = world.log[-1]
    new = old.after(old.fence + 1, message)
    new = replace(new, why_aborted="", violation=new.violation and "violation")
    if new.phase in (Phase.OPEN, Phase.ABORTED):
        new = replace(new, votes=frozenset(), violation="")
    is_violation = old.phase is Phase.GO and isinstance(message, Lift | UnfencedChange)
    if is_violation and any(machine.has_violation for machine in world.machines):
        return
    past = [replace(attempt, votes=frozenset()) for attempt in world.log]
    log = (*past, new) if is_violation or new.phase is not old.phase else (*past[:-1], new)
    running = [machine for machine in world.machines if machine.stopped_at is None]
    for majority in combinations(running, len(world.machines) // 2 + 1):
        after = world._replace(log=log)
        for witness in majority if is_violation else ():
            after = after.changed(witness._replace(has_violation=True))
        yield after


def other_clients(world: World, attempts: int) -> Iterator[World]:
    now = world.log[-1]
    messages: list[object] = [UnfencedChange("users changed"), *map(Lift, now.alarms)]
    for fence in range(1, now.fence + 1):
        messages += [Go(fence), Abort(fence, "")]
    if now.fence < attempts:
        messages.append(Fence(now.fence + 1))
    for message in messages:
        yield from commit(world, message)


def take(world: World, machine: Machine, step: Step, view: Attempt) -> Iterator[World]:
    own = machine.member_stage

    def store(stage: Stage, fence: int = own.fence) -> World:
        return world.changed(machine._replace(member_stage=MemberStage(own.member, stage, fence)))

    if step in STORED:
        yield store(STORED[step])
    elif step is Step.PREPARE:
        yield store(Stage.READY, view.fence)
    elif step is Step.VOTE:
        yield from commit(world, Vote(own.fence, own.member, 1, "hash"))
    elif step is Step.LIFT:
        assert world.log[-1].has_aborted(view.fence), "lifted a fence that is needed"
    elif step is Step.CUT_OVER and machine.stopped_at is None:
        assert world.log[-1].phase is Phase.GO, "stopped etcd without a decision"
        yield world.changed(machine._replace(stopped_at=len(world.log)))
    elif step is Step.CUT_OVER:
        rest = world.log[-1] if machine.has_violation else view
        yield store(Stage.REFUSED if rest.violation_since(own.fence) else Stage.SWITCHED)
        yield store(Stage.REFUSED)  # for an entry that will never be committed


def migrators(world: World) -> Iterator[World]:
    now = world.log[-1]
    for machine in world.machines:
        own = machine.member_stage
        others = [peer.member_stage for peer in world.machines if peer is not machine]
        steps = set()
        for view in world.log[: machine.stopped_at]:
            if view.fence < own.fence:
                continue
            for size in range(len(others) + 1):
                for evidence in combinations(others, size):
                    steps.add((protocol.next_step(own, view, evidence), view))
                    found = protocol.verdict(own, view, evidence)
                    assert found is not StoreToServe.KVNODE or now.phase is Phase.GO
                    if found is StoreToServe.ETCD and now.phase is Phase.GO:
                        yield world._replace(was_told_etcd=True)
        for step, view in steps:
            yield from take(world, machine, step, view)


def check(world: World, is_settled: bool) -> None:
    now = world.log[-1]
    member_stages = [machine.member_stage for machine in world.machines]
    switched = [
        member_stage for member_stage in member_stages if member_stage.stage is Stage.SWITCHED
    ]
    assert all(
        now.phase is Phase.GO and member_stage.fence == now.fence for member_stage in switched
    )
    assert not any(
        machine.has_violation and machine.member_stage in switched for machine in world.machines
    )
    if is_settled and now.phase is Phase.GO:
        assert {report.stage for report in member_stages} <= {Stage.SWITCHED, Stage.REFUSED}
    if 2 * len(switched) > len(member_stages):
        assert not any(machine.has_violation for machine in world.machines), (
            "both stores take writes"
        )
        assert not world.was_told_etcd, "the operator was told to use etcd"
    elif is_settled and now.phase is Phase.GO:
        assert {
            protocol.verdict(member_stage, now, member_stages) for member_stage in member_stages
        } == {StoreToServe.ETCD}


def search(size: int, attempts: int) -> set[World]:
    members = range(size)
    todo = [World((Attempt(frozenset(members)),), tuple(Machine(MemberStage(i)) for i in members))]
    seen = set(todo)
    while todo:
        world = todo.pop()
        moves = set(migrators(world)) - {world}
        check(world, is_settled=not moves)
        new = (moves | set(other_clients(world, attempts))) - seen
        seen |= new
        todo += new
    return seen


@pytest.mark.parametrize(
    ("size", "attempts"),
    [
        (1, 3),
        (2, 2),
        pytest.param(3, 2, marks=pytest.mark.slow(seconds=20)),
    ],
)
def test_every_order_of_events_is_safe_and_can_end(size: int, attempts: int) -> None:
    moved = tuple(MemberStage(member, Stage.SWITCHED, attempts) for member in range(size))
    assert moved in {
        tuple(machine.member_stage for machine in world.machines)
        for world in search(size, attempts)
    }


BUGS = {
    "the rest of the log is ignored": (Attempt, "violation_since", lambda *_: ""),
    "a go needs only one vote": (Attempt, "missing", frozenset()),
    "an abort follows a go": (Attempt, "_aborted", lambda a, _: replace(a, phase=Phase.ABORTED)),
    "a vote is taken back": (Attempt, "has_aborted", lambda a, _: not a.missing),
}


@pytest.mark.parametrize("bug", BUGS)
def test_the_search_finds_a_seeded_bug(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*BUGS[bug])
    with pytest.raises(AssertionError):
        search(2, 1)


@pytest.mark.parametrize(
    ("revision", "state_hash", "decision"), [(7, "a", Go), (7, "b", Abort), (6, "a", Abort)]
)
def test_a_go_needs_equal_votes_at_etcds_revision(
    revision: int, state_hash: str, decision: type
) -> None:
    attempt = Attempt(frozenset({1, 2})).after(5, Fence(9)).after(6, Vote(5, 1, 7, "a"))
    assert protocol.maybe_decision(attempt.after(7, Vote(4, 2, 7, "a")), 7) is None
    attempt = attempt.after(7, Vote(5, 2, revision, state_hash))
    assert type(protocol.maybe_decision(attempt, 7)) is decision
    assert (attempt.after(8, Go(5)).phase is Phase.GO) == (state_hash == "a")
