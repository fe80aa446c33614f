"""The rules of a live migration, without disk, network or clock.

All members must change from etcd to kvnode at the same entry, and the two stores must never both
take writes, even if any program dies at any moment. That needs a two-phase commit. Its participants
are the migrators.

The programs put their messages into etcd's Raft log. `Attempt` is what its committed entries say,
so all programs agree on its phase. `MemberStage` is the stage that one migrator has stored on its
own disk. `next_step` combines the two.

A cutover attempt begins with the fence. Every field called `fence` holds the index of that entry,
and so names the attempt. For example:

    index  entry                  phase   each migrator then
    100    Fence                  FENCED  makes entries 1 to 99 durable, and stores READY
    101    a put, which fails     FENCED
    102-4  Vote(100), from each   FENCED
    105    Go(100)                GO      stores GO, stops etcd, reads on, and stores SWITCHED
    106    Abort(100), too late   GO

Some entries get past the fence, such as one that adds a user. Such an entry is a fence violation,
and so is one that clears the fence. etcd may then have data that kvnode lacks.

A member can miss the decision: its etcd crashes after entry 104, and the others stop theirs after
105. The operator then copies the others' stages to it, as evidence.

Invariants, which tests/unit/live_migration/test_model.py checks in every order of events:
  1. An attempt ends in GO or in ABORTED, whichever the WAL has first. GO needs an equal vote of
     every member.
  2. A program clears a fence only in the phase ABORTED. Each attempt has its own fence, so a
     delayed request can't clear a later one.
  3. A member cuts over only if its stopped etcd's WAL has no fence violation, committed or not. A
     committed entry is in the logs of a majority. So kvnode gets a quorum only if etcd has
     acknowledged no change after the fence. No evidence overrides this, because it can be old: the
     members that had cut over may have started their etcd again, and committed that entry.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import Enum, StrEnum, auto

# --- what the WAL says ----------------------------------------------------------------------------


@dataclass(frozen=True)
class Fence:
    """Raises the CORRUPT alarm with this member ID."""

    alarm: int


@dataclass(frozen=True)
class Lift:
    """Clears that alarm. `alarm disarm` sends this too."""

    alarm: int


@dataclass(frozen=True)
class UnfencedChange:
    """An entry that passes the fence, such as a new user. kvnode would lack it."""

    what: str


@dataclass(frozen=True)
class Vote:
    """A migrator has durably applied all entries before the index `fence`, with this result."""

    fence: int
    member: int
    revision: int
    state_hash: str


@dataclass(frozen=True)
class Go:
    """Proposes to replace etcd."""

    fence: int


@dataclass(frozen=True)
class Abort:
    """Proposes to keep etcd."""

    fence: int
    why: str


@dataclass(frozen=True)
class Informed:
    """A migrator has stored the decision to go, and no longer needs etcd's quorum."""

    fence: int
    member: int


class Phase(Enum):
    OPEN = auto()  # there is no fence
    FENCED = auto()  # the votes are being collected
    ABORTED = auto()  # until all fences are cleared
    GO = auto()  # forever


@dataclass(frozen=True)
class Attempt:
    """The state of the migration after some entry of etcd's WAL."""

    members: frozenset[int]
    phase: Phase = Phase.OPEN
    alarms: frozenset[int] = frozenset()
    """The member IDs in the alarms of all raised fences. They have to be cleared after an abort."""
    fence: int = 0
    """The index of the entry that began the latest attempt."""
    votes: frozenset[Vote] = frozenset()
    informed: frozenset[int] = frozenset()
    violation: str = ""
    """Describes the first fence violation. It is empty if there is none."""
    why_aborted: str = ""

    @property
    def missing(self) -> frozenset[int]:
        """The members that have not voted."""
        return self.members - {vote.member for vote in self.votes}

    @property
    def hashes(self) -> set[str]:
        return {vote.state_hash for vote in self.votes}

    def after(self, index: int, message: object) -> Attempt:
        """Returns the state after the entry `index`. Other kinds of messages change nothing.

        A pattern such as `Go(self.fence)` matches only a message of the current attempt. So a
        delayed message of an earlier attempt changes nothing either.
        """
        match self.phase, message:
            case Phase.OPEN, Fence(alarm):
                return Attempt(self.members, Phase.FENCED, frozenset({alarm}), index)
            case Phase.FENCED | Phase.ABORTED, Fence(alarm) if alarm not in self.alarms:
                # Two coordinators ran at once. etcd takes writes again only when both alarms are
                # gone.
                return replace(self._aborted("two attempts met"), alarms=self.alarms | {alarm})
            case _, Lift(alarm) if alarm in self.alarms:
                lifted = replace(
                    self._violated("the fence was lifted"), alarms=self.alarms - {alarm}
                )
                is_over = lifted.phase is Phase.ABORTED and not lifted.alarms
                return replace(lifted, phase=Phase.OPEN) if is_over else lifted
            case _, UnfencedChange(what):
                return self._violated(f"{what} after the fence")
            case Phase.FENCED, Vote(self.fence) as vote:
                return replace(self, votes=self.votes | {vote})
            case Phase.FENCED, Go(self.fence) if not self.missing and len(self.hashes) == 1:
                return replace(self, phase=Phase.GO)
            case _, Abort(self.fence, why):
                return self._aborted(why)
            case Phase.GO, Informed(self.fence, member):
                return replace(self, informed=self.informed | {member})
        return self

    def _aborted(self, why: str) -> Attempt:
        if self.phase is not Phase.FENCED:
            return self
        return replace(self, phase=Phase.ABORTED, why_aborted=why)

    def _violated(self, violation: str) -> Attempt:
        """A violation aborts an undecided attempt. After a go it can only be noted, because
        some members may have stopped their etcd already. Invariant 3 then keeps the data safe."""
        return replace(self._aborted(violation), violation=self.violation or violation)

    def has_aborted(self, fence: int) -> bool:
        """Returns whether the attempt that began at this index has been aborted.

        A later attempt proves that too, because none can begin after a go.
        """
        is_over = self.phase in (Phase.OPEN, Phase.ABORTED)
        return self.fence > fence or (self.fence == fence and is_over)

    def violation_since(self, fence: int) -> str:
        """Returns why a member with this WAL must not cut over, or ""."""
        return self.violation if self.fence == fence else "the fence is gone"


def maybe_decision(attempt: Attempt, revision: int) -> Go | Abort | None:
    """Returns the coordinator's proposal once all have voted. `revision` is the fenced etcd's."""
    if attempt.missing:
        return None
    if len(attempt.hashes) > 1:
        return Abort(attempt.fence, "the migrators have different state hashes")
    if any(vote.revision != revision for vote in attempt.votes):
        return Abort(attempt.fence, f"the migrators are not at etcd's revision {revision}")
    return Go(attempt.fence)


# --- what a migrator does -------------------------------------------------------------------------


class Stage(StrEnum):
    FOLLOWING = auto()  # it applies etcd's entries as they are committed
    READY = auto()  # it may have voted, so it applies nothing until it knows of an abort
    GO = auto()  # it knows of the decision to go, but its etcd may still run
    REFUSED = auto()  # its WAL forbids a cutover, or too many others have refused; this is final
    SWITCHED = auto()  # the waiting node may serve
    # "started" is reserved: older data directories contain it.


@dataclass(frozen=True)
class MemberStage:
    """The stage that a member's migrator has stored, and the attempt that it belongs to."""

    member: int
    stage: Stage = Stage.FOLLOWING
    fence: int = 0
    """Its attempt. While it is FOLLOWING, all attempts up to this index were aborted."""


class StoreToServe(StrEnum):
    """Which store has to serve. `kvnode migrate --status` shows it as the verdict."""

    ETCD = auto()
    KVNODE = auto()
    UNDECIDED = auto()


class Step(Enum):
    """What a migrator can do next."""

    FOLLOW = auto()
    PREPARE = auto()  # make the directory durable, then store READY
    VOTE = auto()  # and propose an abort if no decision comes
    RESUME = auto()  # store FOLLOWING
    LIFT = auto()  # ask etcd to clear the alarms of an aborted attempt
    ACCEPT = auto()  # store GO
    REFUSE = auto()  # store REFUSED, and leave etcd running
    CUT_OVER = auto()  # stop etcd, read the rest of its WAL, then store SWITCHED or REFUSED
    END = auto()  # there is nothing more that this migrator can do


def _count_members(own: MemberStage, evidence: Collection[MemberStage], *stages: Stage) -> int:
    """Counts the members that are known to have reached one of these stages in `own`'s attempt."""
    reports = [report for report in (own, *evidence) if report.fence == own.fence]
    return len({report.member for report in reports if report.stage in stages})


def verdict(own: MemberStage, attempt: Attempt, evidence: Collection[MemberStage]) -> StoreToServe:
    """Returns which store has to serve, as far as one machine can tell from its WAL and evidence.

    KVNODE is not final until a majority has cut over. If half of the members find a fence violation
    and refuse, it turns into ETCD.
    """
    if own.stage is Stage.FOLLOWING:
        # A go needs this member's vote, and this directory has given none. So etcd serves, unless
        # a migrator on another directory has voted for the same member.
        return StoreToServe.KVNODE if attempt.phase is Phase.GO else StoreToServe.ETCD
    # A member that follows beyond this fence has seen an abort which this machine's WAL may lack.
    is_aborted = attempt.has_aborted(own.fence) or any(
        report.stage is Stage.FOLLOWING and report.fence >= own.fence for report in evidence
    )
    # A member that has refused never cuts over. If two of three have refused, or two of four, the
    # rest are no majority. So kvnode has never had a quorum, and never will.
    if is_aborted or 2 * _count_members(own, evidence, Stage.REFUSED) >= len(attempt.members):
        return StoreToServe.ETCD
    if own.stage is Stage.REFUSED or attempt.violation:
        # The fence violation may be only in this WAL, or the WAL may merely be corrupt. The others
        # can then have cut over, and the operator has to replace this member.
        return StoreToServe.UNDECIDED
    if attempt.phase is Phase.GO or _count_members(own, evidence, Stage.GO, Stage.SWITCHED):
        return StoreToServe.KVNODE
    return StoreToServe.UNDECIDED


def next_step(own: MemberStage, attempt: Attempt, evidence: Collection[MemberStage]) -> Step:
    """Returns what a migrator does next. A step may be repeated, or be cut short at any point."""
    may_cut_over = verdict(own, attempt, evidence) is StoreToServe.KVNODE
    match own.stage:
        case Stage.FOLLOWING:
            return _WHILE_FOLLOWING[attempt.phase]
        case Stage.READY if attempt.has_aborted(own.fence):
            return Step.RESUME
        case Stage.READY:
            # A go is stored even if a fence violation follows it. The next step then refuses.
            return Step.ACCEPT if may_cut_over or attempt.phase is Phase.GO else Step.VOTE
        case Stage.GO:
            return Step.CUT_OVER if may_cut_over else Step.REFUSE
    return Step.END


_WHILE_FOLLOWING = {
    Phase.OPEN: Step.FOLLOW,
    Phase.FENCED: Step.PREPARE,
    Phase.ABORTED: Step.LIFT,
    Phase.GO: Step.END,  # another directory has voted for this member
}
