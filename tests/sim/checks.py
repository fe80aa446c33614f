"""What must hold in a simulated cluster: at every step, and of the whole history at the end.

At every step: one leader a term; a leader has everything that anybody applied; what two members
apply at an index is the same; equal entries leave equal state hashes; what is acknowledged is
durable; what is applied is durable on the member; a start finds what was acknowledged.
At the end: the entries applied are replayed through the slow model (tests/oracle); every answer
that a client heard must be the model's for that (session, sequence) or, for a read, at that
revision; and real time must be respected: nothing is older than what was answered before it began.
With revisions as the order this is linearizability, checked exactly. What watchers were told is
held against the same history (`watchers`).
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from kvnode._core.raft.codec import encode_message
from kvnode._core.raft.ready import Ready
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.base.ids import MemberID
from kvnode.net.members import decode_members
from kvnode.net.peers import starts_of
from kvnode.proto import rpc_pb2 as pb
from kvnode.raft.configuration import decode_change
from kvnode.raft.quorum import VoteResult, joint_votes
from kvnode.raft.types import (
    APPEND_RESPONSE,
    CONTEXT_TRANSFER,
    ENTRY_CONFIGURATION,
    ENTRY_NORMAL,
    PRE_VOTE,
    PRE_VOTE_RESPONSE,
    VOTE,
    VOTE_RESPONSE,
    Entry,
    Message,
    Role,
)
from tests.ext.codecprobe import parse_batch
from tests.oracle.mvcc import Refused
from tests.oracle.requests import Alarm, Group, GroupResult, Range, Txn, header
from tests.oracle.statemachine import StateMachine
from tests.sim import watchers
from tests.sim.world import Crashed

if TYPE_CHECKING:
    from tests.sim.clients import Operation
    from tests.sim.member import Member
    from tests.sim.simulation import Simulation

RESPONSES: dict[Kind, Any] = {
    Kind.PUT: pb.PutResponse, Kind.RANGE: pb.RangeResponse, Kind.TXN: pb.TxnResponse,
    Kind.DELETE_RANGE: pb.DeleteRangeResponse,
}
HEADER_ALONE = pb.CompactionResponse      # as the others have it


def plain(kind: Kind, body: bytes) -> Any:
    """A response without what depends on who answered: member, cluster and term."""
    message = RESPONSES.get(kind, HEADER_ALONE).FromString(body)
    revision = message.header.revision
    message.header.Clear()
    message.header.revision = revision
    return message


class Checks:
    """One run's checks and what they remember."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.leaders: dict[int, int] = {}
        self.entries: dict[int, Entry] = {}
        self.last_applied = 0
        self.applied_in: dict[int, int] = {}   # term of the member that applied: newest index
        self.hashes: dict[int, int] = {}
        self.groups: dict[tuple[object, ...], Group] = {}
        self.acknowledged: dict[int, tuple[int, int, int]] = {}
        self.promised: dict[int, dict[int, int]] = defaultdict(dict)
        self.published: dict[int, list[tuple[int, int]]] = defaultdict(list)   # index, starts
        self.may_say: dict[MemberID, set[bytes]] = {}      # of members in quarantine
        self.held_upto: dict[MemberID, int] = {}
        self.pre_votes: dict[tuple[MemberID, int], set[MemberID]] = defaultdict(set)

    def fail(self, text: str) -> None:
        raise self.sim.violated(text)

    def know(self, group: Group) -> None:
        """Remembers what a proposal's bytes mean."""
        self.groups[self.name(group.session, group.sequence, group.requests[0].encode())] = group

    @staticmethod
    def name(session: int, sequence: int, body: bytes) -> tuple[object, ...]:
        return (session, sequence) if session else (0, body)

    # --- at every step --------------------------------------------------------------------------

    def on_role(self, member: Member) -> None:
        node = member.node
        if node.role != Role.LEADER:
            return
        self.sim.elections += 1
        if node.withheld:
            self.fail(f"{member.id} leads term {node.term} in quarantine")
        known = self.leaders.setdefault(node.term, member.id)
        if known != member.id:
            self.fail(f"term {node.term}: {known} and {member.id} lead")
        # A leader of an older term may learn of its election late, and lack what was committed in
        # a newer one: only what members of older terms applied must be there.
        needed = max((i for term, i in self.applied_in.items() if term < node.term), default=0)
        if needed:
            entry = self.entries[needed]
            if node.log.last_index < entry.index:
                self.fail(f"leader {member.id} lacks entry {entry.index}, which was applied")
            try:
                term = node.log.term(entry.index)
            except Exception:   # below a snapshot: it has it
                return
            if term != entry.term:
                self.fail(f"leader {member.id} has another entry {entry.index} than was applied")

    def on_ready(self, member: Member, ready: Ready) -> None:
        """A campaign is judged here: until its vote is durable the configuration may be another."""
        if ready.soft_state is not None:
            self.on_role(member)
        for message in ready.messages_after_persist:
            if message.type == VOTE:
                self.check_campaign(member, message)

    def on_withheld(self, member: Member) -> None:
        """What was promised before, durable or not yet, stays true."""
        node = member.node
        said = [*node.messages, *node.messages_after_persist]
        for writing in member.consensus.entries.in_flight:
            said += writing.messages
        self.may_say[member.id] = {encode_message(message) for message in said}
        self.held_upto[member.id] = node.log.last_index

    def on_message(self, member: Member, message: Message, raw: bytes) -> None:
        """A message leaves: it must not promise what is not durable."""
        if member.older:
            return   # who knows of it refuses its frames (`on_frame`)
        if (member.marked or member.node.withheld) and raw not in self.may_say[member.id]:
            self.check_withheld(member, message)
        self.check_promise(member, message)

    def check_promise(self, member: Member, message: Message) -> None:
        kind, term = message.type, message.term
        if kind == PRE_VOTE_RESPONSE and not message.reject:
            self.pre_votes[message.to, term].add(member.id)
        if message.reject or term != member.node.term:
            return
        if kind == APPEND_RESPONSE:
            if member.stale and message.index:
                self.stale(member)
            if (
                message.index > member.wal.durable_index
                and message.index > member.wal.state.snapshot_index
            ):
                self.fail(f"{member.id} acknowledges {message.index}, durable is "
                          f"{member.wal.durable_index}")
        elif kind == VOTE_RESPONSE:
            if member.stale:
                self.stale(member)
            given = self.promised[member.id].setdefault(term, message.to)
            if given != message.to:
                self.fail(f"{member.id} votes for {given} and {message.to} in term {term}")

    def check_withheld(self, member: Member, message: Message) -> None:
        """A member in quarantine neither campaigns nor votes nor acknowledges anything new."""
        kind = message.type
        if kind in (VOTE, PRE_VOTE):
            self.fail(f"{member.id} campaigns in quarantine")
        if message.reject:
            return
        if kind in (VOTE_RESPONSE, PRE_VOTE_RESPONSE):
            self.fail(f"{member.id} votes for {message.to} in quarantine")
        upto = max(self.held_upto[member.id], member.wal.state.snapshot_index)
        if kind == APPEND_RESPONSE and message.index > upto:
            self.fail(f"{member.id} acknowledges {message.index} in quarantine, it had {upto}")

    def on_frame(self, member: Member, source: Member, count: int) -> None:
        """A frame that is taken. An older copy of a directory is refused by whoever has applied
        that it was started again; who has not can't know, and its operator takes the copy away."""
        if not source.older or source.counted != count:
            return
        known = max((n for index, n in self.published[source.id]
                     if index <= member.machine.applied_index), default=0)
        if count != known and starts_of(count) <= starts_of(known):
            self.fail(f"{member.id} takes a frame of {source.id}, of its start {starts_of(count)}, "
                      f"though it has applied another start {starts_of(known)}")
        raise Crashed(lambda: self.sim.on_stale(source, "unfound"))

    def stale(self, member: Member) -> None:
        """What a member with an old disk promises ends it before the promise leaves: nothing that
        it knows could have told it."""
        raise Crashed(lambda: self.sim.on_stale(member, "unfound"))

    def check_campaign(self, member: Member, message: Message) -> None:
        """With pre-vote a term begins only where a quorum would vote, or a leader asked for it."""
        node = member.node
        if member.older or not node.config.pre_vote or message.context == CONTEXT_TRANSFER:
            return
        if member.stale:
            self.stale(member)
        would = dict.fromkeys({*self.pre_votes[member.id, message.term], member.id}, True)
        configuration = node.configuration
        won = joint_votes(configuration.voters, configuration.outgoing, would)
        if won != VoteResult.WON:
            self.fail(f"{member.id} begins term {message.term} with the pre-votes of "
                      f"{sorted(would)} only")

    def on_apply(self, member: Member, entry: Entry) -> None:
        if entry.index > member.wal.durable_index:
            self.fail(f"{member.id} applies {entry.index}, durable is {member.wal.durable_index}")
        known = self.entries.get(entry.index)
        if known is None:
            known = self.entries[entry.index] = entry
            if entry.type == ENTRY_CONFIGURATION:
                for row in decode_members(decode_change(entry.data).context):
                    self.published[row.id].append((entry.index, row.starts))
        if known != entry:
            self.fail(f"{member.id} applies another entry {entry.index} than others did")
        self.last_applied = max(self.last_applied, entry.index)
        term = member.node.term
        if self.applied_in.get(term, 0) < entry.index:
            self.applied_in[term] = entry.index

    def on_state(self, member: Member, machine: Machine) -> None:
        self.sim.revision = max(self.sim.revision, machine.revision)
        known = self.hashes.setdefault(machine.applied_index, machine.state_hash)
        if known != machine.state_hash:
            self.fail(f"{member.id} has another state at {machine.applied_index} than others")

    def on_crash(self, member: Member) -> None:
        """Remembers what this member had promised to hold."""
        node = member.node
        self.acknowledged[member.id] = (
            member.wal.durable_index, node.durable_term, node.durable_vote)

    def on_start(self, member: Member) -> None:
        if member.marked:
            self.may_say[member.id] = set()
            self.held_upto[member.id] = member.wal.last_index
        index, term, vote = self.acknowledged.get(member.id, (0, 0, 0))
        if member.stale:
            return
        state = member.wal.state
        if state.term < term:
            self.fail(f"{member.id} starts in term {state.term}, it was in {term}")
        if state.term == term and vote and state.vote != vote:
            self.fail(f"{member.id} starts without its vote for {vote} in term {term}")
        if max(member.wal.last_index, member.machine.applied_index) < index:
            self.fail(f"{member.id} starts with {member.wal.last_index} entries, {index} were "
                      "durable")

    def log_matching(self) -> None:
        """Two logs that agree in the term at an index agree in all before it."""
        members = [m for m in self.sim.members.values() if m.up]
        for at, one in enumerate(members):
            for other in members[at + 1 :]:
                first = max(one.wal.first_index, other.wal.first_index)
                last = min(one.wal.last_index, other.wal.last_index)
                agree = False
                for index in range(last, first - 1, -1):
                    same = one.wal.term(index) == other.wal.term(index)
                    if agree and not same:
                        self.fail(f"logs of {one.id} and {other.id} differ at {index} and agree "
                                  "above")
                    agree = agree or same

    # --- the history ----------------------------------------------------------------------------

    def on_answer(self, operation: Operation, known: dict[bytes, bytes]) -> None:
        """The answer's revision, and what the client learned of its counters."""
        if operation.code:
            return
        message = plain(Kind(operation.request.kind), operation.body)
        operation.revision = message.header.revision
        request = operation.request
        if isinstance(request, Txn) and request.failure and isinstance(request.failure[0], Range):
            key = request.compare[0].key
            if message.succeeded:
                known[key] = request.success[0].value   # type: ignore[union-attr]
            else:
                kvs = message.responses[0].response_range.kvs
                if kvs:
                    known[key] = kvs[0].value
                else:
                    known.pop(key, None)

    def real_time(self, history: list[Operation], place: str) -> None:
        """No answer shows less than what was answered before the question. place: the answers'
        `revision`, or the `index` where it was decided, which refusals have, too."""
        done = sorted((o for o in history if o.end is not None and getattr(o, place)),
                      key=lambda o: o.end or 0)
        asked = sorted((o for o in done if not o.serializable), key=lambda o: o.start)
        newest = at = 0
        for operation in asked:
            while at < len(done) and (done[at].end or 0) < operation.start:
                if not done[at].serializable:
                    newest = max(newest, getattr(done[at], place))
                at += 1
            if getattr(operation, place) < newest:
                self.fail(
                    f"client {operation.client} asked at {operation.start} and got {place} "
                    f"{getattr(operation, place)} from member {operation.member}; {newest} was "
                    "answered before"
                )

    def replay(self, history: list[Operation]) -> None:
        """The model executes the entries; every answer heard must be the model's."""
        answers: dict[tuple[int, int], Operation] = {}
        reads: dict[int, list[Operation]] = defaultdict(list)
        rights: dict[int, list[Operation]] = defaultdict(list)     # of reads, by index
        for operation in history:
            if operation.end is None:
                continue
            if operation.sequence:
                answers[operation.session, operation.sequence] = operation
                continue
            rights[operation.index].append(operation)
            if not operation.code:
                reads[operation.revision].append(operation)
        model = StateMachine()
        executed: set[tuple[int, int]] = set()
        for index in range(1, self.last_applied + 1):
            entry = self.entries.get(index)
            if entry is None:
                self.fail(f"entry {index} was never applied, {self.last_applied} was")
                return
            self.check_rights(model, rights.pop(index - 1, []))
            model.applied = index
            model.mvcc.term = entry.term
            if entry.type != ENTRY_NORMAL or not entry.data:
                continue
            for raw in parse_batch(entry.data):
                self.check_reads(model, reads.pop(model.mvcc.revision, []))
                group = replace(
                    self.group_of(raw),
                    member=raw["member"], incarnation=raw["incarnation"], slot=raw["slot"],
                    user=raw["user"],
                )
                result = model.group(group)
                key = (raw["session"], raw["sequence"])
                if key in answers and key not in executed and result.state == 0:
                    executed.add(key)
                    answers[key].index = index
                    self.check_write(answers[key], result)
            if index in self.hashes and self.hashes[index] != model.mvcc.hash:
                self.fail(f"the members' state at {index} is not the model's")
        self.check_reads(model, reads.pop(model.mvcc.revision, []))
        self.check_rights(model, rights.pop(self.last_applied, []))
        if reads:
            self.fail(f"reads at revisions that never were: {sorted(reads)}")
        for watcher in self.sim.watchers:
            watchers.check(watcher, model.mvcc, model.mvcc.revision if self.sim.rested else 0)
        missing = set(answers) - executed
        if missing:
            self.fail(f"acknowledged and never executed: {sorted(missing)[:5]}")

    def group_of(self, raw: dict[str, Any]) -> Group:
        """A client's, or what a member has proposed of its own."""
        kind, body = raw["requests"][0]
        if kind == Kind.QUARANTINE:
            asked = pb.AlarmRequest.FromString(body)
            return Group([Alarm(asked.action, asked.memberID, asked.alarm, Kind.QUARANTINE)])
        return self.groups[self.name(raw["session"], raw["sequence"], body)]

    def check_write(self, operation: Operation, result: GroupResult) -> None:
        code, kind, body = result.results[0]
        if operation.code == Code.APPLIED:
            return
        if code != operation.code:
            self.fail(f"a write of user {operation.user} was answered {Code(operation.code).name}, "
                      f"not {Code(code).name}: {operation.request}")
        if code == 0 and plain(Kind(kind), body) != plain(Kind(kind), operation.body):
            self.fail(f"{operation.request} of client {operation.client} was answered "
                      f"{plain(Kind(kind), operation.body)}, not {plain(Kind(kind), body)}")

    def check_rights(self, model: StateMachine, operations: list[Operation]) -> None:
        """Whether reads were permitted, or refused, by the users of the snapshot they came from."""
        for operation in operations:
            code = model.users.may(operation.user, operation.request)
            if operation.code != code:
                self.fail(f"a read of user {operation.user} was answered "
                          f"{Code(operation.code).name}, not {code.name}: {operation.request}")

    def check_reads(self, model: StateMachine, operations: list[Operation]) -> None:
        for operation in operations:
            request = operation.request
            assert isinstance(request, Range)
            revision = model.mvcc.revision
            try:
                body = model.mvcc.range(request, revision, header(revision))
            except Refused as refusal:
                self.fail(f"{request}: refused with {refusal}")
                return
            if plain(Kind.RANGE, body) != plain(Kind.RANGE, operation.body):
                self.fail(f"{request} at {revision} of client {operation.client} was answered "
                          f"{plain(Kind.RANGE, operation.body)}, not {plain(Kind.RANGE, body)}")
