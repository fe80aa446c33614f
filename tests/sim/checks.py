"""The simulator's safety checks.

At every step:
 - Each term has at most one leader, and it has every entry that was applied in an earlier term.
 - All members apply the same entry at an index, and reach the same state hash.
 - An entry is durable on a member before that member acknowledges or applies it.
 - An applied entry is durable on a majority of the voters (`majorities`).
 - A read index includes every entry that any member had applied when it was requested.
 - A restart preserves the durable entries, term and vote.

At the end, the applied entries are replayed through the reference model (tests/oracle). A write's
response must equal the model's for its (session, sequence), and a read's must equal the model's at
its revision. A write that a gateway has refused must not be in the log. No response may be older
than one that arrived before its request started. With revisions as the order, this is an exact
check of linearizability. `watchers` compares watch events with the same history.
"""

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any

from kvnode._core.state.machine import Machine
from kvnode.base.codes import USER_NODE, Code, Kind
from kvnode.base.integer_types import MemberID
from kvnode.base.limits import REQUEST_WORK_MAX
from kvnode.net.members import decode_members
from kvnode.net.peers.peer_frames import Started, starts_of
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as pb
from kvnode.raft.codec import encode_message
from kvnode.raft.configuration import decode_change
from kvnode.raft.errors import LogCompactedError
from kvnode.raft.quorum import VoteResult, tally
from kvnode.raft.ready import Ready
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
from tests.ext.codec_probe import parse_batch
from tests.oracle.mvcc import Refused
from tests.oracle.requests import (
    Alarm,
    Group,
    GroupResult,
    LeaseCheckpoint,
    LeaseRevoke,
    Range,
    Request,
    SessionOpen,
    Txn,
    UserChange,
    header,
)
from tests.oracle.state_machine import StateMachine
from tests.sim import watchers
from tests.sim.effects import Effect
from tests.sim.majorities import Majorities
from tests.sim.world import Crashed
from tests.support.checkers import invariants

if TYPE_CHECKING:
    from tests.sim.clients import Operation
    from tests.sim.member import Member
    from tests.sim.simulation import Simulation

RESPONSES: dict[Kind, Any] = {
    Kind.PUT: pb.PutResponse,
    Kind.RANGE: pb.RangeResponse,
    Kind.TXN: pb.TxnResponse,
    Kind.DELETE_RANGE: pb.DeleteRangeResponse,
}
HEADER_ONLY = pb.CompactionResponse  # decodes the header of any other response


def plain(kind: Kind, body: bytes) -> Any:
    """Decodes a response and clears the member ID, cluster ID and term in its header."""
    message = RESPONSES.get(kind, HEADER_ONLY).FromString(body)
    revision = message.header.revision
    message.header.Clear()
    message.header.revision = revision
    return message


class Checks:
    """The checks of one run, and the state that they track."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.leaders: dict[int, MemberID] = {}
        self.entries: dict[int, Entry] = {}
        self.majorities = Majorities(sim)
        self.last_applied = 0
        self.applied_in: dict[int, int] = {}  # the highest index applied in each term
        self.hashes: dict[int, int] = {}
        self.requests: dict[tuple[int, bytes], Request] = {}
        self.open_attempts: Counter[tuple[int, int, int]] = Counter()
        """The attempts that were not refused, by gateway, session and sequence."""
        self.logged_attempts: dict[tuple[int, int, int], set[int]] = defaultdict(set)  # slots
        self.acknowledged: dict[int, tuple[int, int, int]] = {}
        self.promised: dict[int, dict[int, int]] = defaultdict(dict)
        self.published: dict[int, list[tuple[int, int]]] = defaultdict(list)  # index, starts
        self.may_send: dict[MemberID, set[bytes]] = {}  # queued before a quarantine
        self.held_upto: dict[MemberID, int] = {}
        self.pre_votes: dict[tuple[MemberID, int], set[MemberID]] = defaultdict(set)
        self.violations: list[str] = []

    def fail(self, text: str) -> None:
        raise self.sim.violated(text)

    def record(self, request: Request) -> None:
        """Records a client's request, so that the replay can look it up from a log entry."""
        self.requests[request.kind, request.encode()] = request

    # --- at every step --------------------------------------------------------------------------

    def on_read_index(self, member: Member, index: int, applied_at_request: int) -> None:
        """A stale index rarely shows in a response, because the member has often applied more."""
        if index < applied_at_request:
            self.fail(
                f"{member.id} got the read index {index} after entry {applied_at_request} "
                "was applied"
            )

    def on_role(self, member: Member) -> None:
        node = member.node
        if node.role != Role.LEADER:
            return
        self.sim.world.count(Effect.ELECTION)
        if node.in_quarantine:
            self.fail(f"{member.id} is leader of term {node.term} while quarantined")
        known = self.leaders.setdefault(node.term, member.id)
        if known != member.id:
            self.fail(f"term {node.term}: both {known} and {member.id} are leader")
        # A candidate can learn late that it has won, and lack entries committed in a newer term. It
        # only needs the entries that were applied in earlier terms.
        needed = max((i for term, i in self.applied_in.items() if term < node.term), default=0)
        if needed:
            entry = self.entries[needed]
            if node.log.last_index < entry.index:
                self.fail(f"leader {member.id} lacks entry {entry.index}, which was applied")
            try:
                term = node.log.term(entry.index)
            except LogCompactedError:  # a snapshot covers the entry
                return
            if term != entry.term:
                self.fail(f"entry {entry.index} of leader {member.id} differs from the applied one")

    def on_ready(self, member: Member, ready: Ready) -> None:
        """Checks role changes and campaigns.

        A campaign is checked here because the configuration can change before its messages are
        sent.
        """
        self.majorities.on_ready(member, ready)
        if ready.configuration is not None:
            self.sim.add_members(member.node.configuration)
        if ready.soft_state is not None:
            self.on_role(member)
        for message in ready.messages_after_persist:
            if message.type == VOTE:
                self.check_campaign(member, message)

    def on_quarantine(self, member: Member) -> None:
        """Records the messages and entries from before a quarantine, which remain valid."""
        node = member.node
        queued = [*node.messages, *node.messages_after_persist]
        for ready, _, _ in member.consensus.entries.in_flight:
            queued += ready.messages_after_persist
        self.may_send[member.id] = {encode_message(message) for message in queued}
        self.held_upto[member.id] = node.log.last_index

    def on_message(self, member: Member, message: Message, raw: bytes) -> None:
        """Checks that an outgoing message promises nothing that is not yet durable."""
        if member.older:
            return  # `on_frame` checks that other members refuse a stale copy
        if (member.in_quarantine or member.node.in_quarantine) and raw not in self.may_send[
            member.id
        ]:
            self.check_quarantined_sender(member, message)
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
                self.fail(
                    f"{member.id} acknowledges {message.index}, but has synced only "
                    f"{member.wal.durable_index}"
                )
        elif kind == VOTE_RESPONSE:
            if member.stale:
                self.stale(member)
            given = self.promised[member.id].setdefault(term, message.to)
            if given != message.to:
                self.fail(f"{member.id} votes for {given} and {message.to} in term {term}")

    def check_quarantined_sender(self, member: Member, message: Message) -> None:
        """Checks that a quarantined member does not campaign, vote or acknowledge new entries."""
        kind = message.type
        if kind in (VOTE, PRE_VOTE):
            self.fail(f"{member.id} campaigns in quarantine")
        if message.reject:
            return
        if kind in (VOTE_RESPONSE, PRE_VOTE_RESPONSE):
            self.fail(f"{member.id} votes for {message.to} in quarantine")
        upto = max(self.held_upto[member.id], member.wal.state.snapshot_index)
        if kind == APPEND_RESPONSE and message.index > upto:
            self.fail(f"{member.id} acknowledges {message.index} in quarantine, beyond {upto}")

    def on_frame(self, member: Member, source: Member, count: int, is_raft: bool) -> None:
        """Checks a Raft message or a start that `member` has accepted.

        A member must refuse a stale copy of a data directory once it has applied a later start of
        that directory. Before then it can't detect the copy, so the simulator removes the copy.
        """
        if not source.older or source.incarnation != count:
            return
        known = max(
            (n for index, n in self.published[source.id] if index <= member.machine.applied_index),
            default=0,
        )
        if not Started(count, False, source.history).includes(known):
            self.fail(
                f"{member.id} accepts a frame from start {starts_of(count)} of {source.id}, "
                f"although it has applied a different start {starts_of(known)}"
            )
        if is_raft:
            raise Crashed(lambda: self.sim.on_stale(source, "undetected"))

    def stale(self, member: Member) -> None:
        """Removes a member with an undetectable old disk before it votes or acknowledges."""
        raise Crashed(lambda: self.sim.on_stale(member, "undetected"))

    def check_campaign(self, member: Member, message: Message) -> None:
        """Checks that, with pre-vote, a term starts only after a quorum agrees or on a transfer."""
        node = member.node
        if member.older:
            return
        if member.stale:
            self.stale(member)  # a candidate votes for itself
        if not node.config.pre_vote or message.context == CONTEXT_TRANSFER:
            return
        would = dict.fromkeys({*self.pre_votes[member.id, message.term], member.id}, True)
        if tally(node.configuration.voters, would) != VoteResult.WON:
            self.fail(
                f"{member.id} starts term {message.term} with pre-votes from {sorted(would)} only"
            )

    def on_apply(self, member: Member, entry: Entry) -> None:
        if entry.index > member.wal.durable_index:
            self.fail(
                f"{member.id} applies {entry.index}, but has synced only {member.wal.durable_index}"
            )
        known = self.entries.get(entry.index)
        if known is None:
            known = self.entries[entry.index] = entry
            self.majorities.on_first_apply(entry)
            if entry.type == ENTRY_CONFIGURATION:
                for row in decode_members(decode_change(entry.data).context):
                    self.published[row.id].append((entry.index, row.incarnation))
            elif entry.type == ENTRY_NORMAL and entry.data:
                self.sim.leases.on_first_apply(entry)
        if known != entry:
            self.fail(f"{member.id} applies a different entry {entry.index} than other members")
        self.last_applied = max(self.last_applied, entry.index)
        term = member.node.term
        if self.applied_in.get(term, 0) < entry.index:
            self.applied_in[term] = entry.index

    def on_state(self, member: Member, machine: Machine) -> None:
        self.sim.revision = max(self.sim.revision, machine.revision)
        machine.check()
        self.check_storage_invariants()
        known = self.hashes.setdefault(machine.applied_index, machine.state_hash)
        if known != machine.state_hash:
            self.fail(f"{member.id} has a different state at {machine.applied_index} than others")

    def check_storage_invariants(self) -> None:
        if self.violations:
            self.fail(invariants.describe(self.violations))

    def on_crash(self, member: Member) -> None:
        """Records the index, term and vote that the member must still have after a restart."""
        node = member.node
        self.acknowledged[member.id] = (
            member.wal.durable_index,
            node.durable_term,
            node.durable_vote,
        )

    def on_start(self, member: Member) -> None:
        if member.in_quarantine:
            self.may_send[member.id] = set()
            self.held_upto[member.id] = member.wal.last_index
        index, term, vote = self.acknowledged.get(member.id, (0, 0, 0))
        if member.stale:
            return
        if index > member.machine.applied_index:
            self.sim.world.count(Effect.WAL_REPLAY)
        others = [other for other in self.sim.members.values() if other is not member]
        if index and others and not any(other.up for other in others):
            self.sim.world.count(Effect.CLUSTER_RESTART)
        state = member.wal.state
        if state.term < term:
            self.fail(f"{member.id} starts in term {state.term}, but had reached term {term}")
        if state.term == term and vote and state.vote != vote:
            self.fail(f"{member.id} starts without its vote for {vote} in term {term}")
        if max(member.wal.last_index, member.machine.applied_index) < index:
            self.fail(
                f"{member.id} starts with {member.wal.last_index} entries, but {index} were durable"
            )

    def log_matching(self) -> None:
        """Checks that two logs with the same term at an index also agree at all earlier indexes."""
        members = [m for m in self.sim.members.values() if m.up]
        for at, member in enumerate(members):
            for other in members[at + 1 :]:
                first = max(member.wal.first_index, other.wal.first_index)
                last = min(member.wal.last_index, other.wal.last_index)
                agree = False
                for index in range(last, first - 1, -1):
                    same = member.wal.term(index) == other.wal.term(index)
                    if agree and not same:
                        self.fail(
                            f"logs of {member.id} and {other.id} differ at {index} but agree "
                            "at a later index"
                        )
                    agree = agree or same

    # --- the history ----------------------------------------------------------------------------

    def on_response(self, operation: Operation, known: dict[bytes, bytes]) -> None:
        """Records a response's revision, and updates the counter values that the client knows."""
        if operation.code:
            return
        message = plain(Kind(operation.request.kind), operation.body)
        operation.revision = message.header.revision
        request = operation.request
        if isinstance(request, Txn) and request.failure and isinstance(request.failure[0], Range):
            key = request.compare[0].key
            if message.succeeded:
                known[key] = request.success[0].value  # type: ignore[union-attr]
            else:
                kvs = message.responses[0].response_range.kvs
                if kvs:
                    known[key] = kvs[0].value
                else:
                    known.pop(key, None)

    def real_time(self, history: list[Operation], place: str) -> None:
        """Checks that no response is older than one that arrived before its request started.

        `place` names the attribute to order by: `revision`, or `index`, which errors have too.
        """
        done = sorted(
            (o for o in history if o.end is not None and getattr(o, place)),
            key=lambda o: o.end or 0,
        )
        asked = sorted((o for o in done if not o.serializable), key=lambda o: o.start)
        newest = at = 0
        for operation in asked:
            while at < len(done) and (done[at].end or 0) < operation.start:
                if not done[at].serializable:
                    newest = max(newest, getattr(done[at], place))
                at += 1
            if getattr(operation, place) < newest:
                self.fail(
                    f"client {operation.client} started at {operation.start} and got {place} "
                    f"{getattr(operation, place)} from member {operation.member}; {newest} was "
                    "returned before that"
                )

    def replay(self, history: list[Operation]) -> None:
        """Executes the log in the model and compares every response with the model's."""
        writes: dict[tuple[int, int], Operation] = {}
        reads: dict[int, list[Operation]] = defaultdict(list)
        rights: dict[int, list[Operation]] = defaultdict(list)  # reads, by applied index
        for operation in history:
            if operation.sequence:
                writes[operation.session, operation.sequence] = operation
                continue
            if operation.end is None:
                continue
            rights[operation.index].append(operation)
            if not operation.code:
                reads[operation.revision].append(operation)
        model = StateMachine()
        model.mvcc.budget.work_max = REQUEST_WORK_MAX
        executed: set[tuple[int, int]] = set()
        for index in range(1, self.last_applied + 1):
            entry = self.entries.get(index)
            if entry is None:
                self.fail(f"entry {index} was never applied, but {self.last_applied} was")
                return
            self.check_at_index(model, rights.pop(index - 1, []))
            model.applied = index
            model.mvcc.term = entry.term
            if entry.type != ENTRY_NORMAL or not entry.data:
                continue
            model.mvcc.format = entry.data[0]
            for raw in parse_batch(entry.data):
                self.check_reads(model, reads.pop(model.mvcc.revision, []))
                result = model.group(self.group_of(raw))
                key = (raw["session"], raw["sequence"])
                if key in writes and key not in executed and result.state == 0:
                    executed.add(key)
                    writes[key].index = index
                    if writes[key].is_abandoned:
                        self.sim.world.count(Effect.ABANDONED_WRITE)
                    self.check_write(writes[key], result)
            if index in self.hashes and self.hashes[index] != model.mvcc.hash:
                self.fail(f"the members' state at {index} differs from the model's")
        self.check_reads(model, reads.pop(model.mvcc.revision, []))
        self.check_at_index(model, rights.pop(self.last_applied, []))
        if reads:
            self.fail(f"reads at revisions that never existed: {sorted(reads)}")
        for watcher in self.sim.watchers:
            watchers.check(watcher, model.mvcc, model.mvcc.revision if self.sim.converged else 0)
        missing = {key for key, write in writes.items() if write.end is not None} - executed
        if missing:
            self.fail(f"writes acknowledged but never executed: {sorted(missing)[:5]}")

    def group_of(self, raw: dict[str, Any]) -> Group:
        """Returns the model's form of a group in the log. No gateway may have refused it."""
        attempt = (raw["incarnation"], raw["session"], raw["sequence"])
        self.logged_attempts[attempt].add(raw["slot"])
        if raw["flags"] and len(self.logged_attempts[attempt]) > self.open_attempts[attempt]:
            self.fail(
                f"member {raw['member']} refused write {raw['sequence']} of session "
                f"{raw['session']}, but it is in the log"
            )
        requests = [self.request_of(kind, body) for kind, body in raw["requests"]]
        return Group(**{**raw, "requests": requests}, client=bool(raw["flags"]))

    def request_of(self, kind: int, body: bytes) -> Request:
        """Returns the model's form of a request that a client or a member proposed."""
        if kind == Kind.AUTOMATIC_ALARM:
            asked = pb.AlarmRequest.FromString(body)
            if asked.alarm == pb.NOSPACE:
                raises = asked.action == asked.ACTIVATE
                self.sim.world.count(Effect.NOSPACE_RAISED if raises else Effect.NOSPACE_CLEARED)
            return Alarm(asked.action, asked.memberID, asked.alarm, Kind.AUTOMATIC_ALARM)
        if kind == Kind.LEASE_REVOKE:
            revoke = pb.LeaseRevokeRequest.FromString(body)
            return LeaseRevoke(revoke.ID, revoke.granted_before)
        if kind == Kind.LEASE_CHECKPOINT:
            message = pb.LeaseCheckpointRequest.FromString(body)
            points = tuple((point.ID, point.remaining_TTL) for point in message.checkpoints)
            return LeaseCheckpoint(points, message.granted_before)
        if kind == Kind.SESSION_OPEN:
            opening = kvnodepb.SessionOpen.FromString(body)
            return SessionOpen(opening.session, opening.gateway)
        return UserChange(Kind.TOKENS, body) if kind == Kind.TOKENS else self.requests[kind, body]

    def check_write(self, operation: Operation, result: GroupResult) -> None:
        code, kind, body = result.results[0]
        if operation.end is None or operation.code == Code.APPLIED:
            return
        if code != operation.code:
            self.fail(
                f"a write by user {operation.user} returned {Code(operation.code).name}, "
                f"not {Code(code).name}: {operation.request}"
            )
        if code == 0 and plain(Kind(kind), body) != plain(Kind(kind), operation.body):
            self.fail(
                f"{operation.request} of client {operation.client} returned "
                f"{plain(Kind(kind), operation.body)}, not {plain(Kind(kind), body)}"
            )

    def check_at_index(self, model: StateMachine, operations: list[Operation]) -> None:
        """Checks that each read has the revision of its index, and was allowed or refused
        according to the permissions there."""
        for operation in operations:
            if not operation.code and operation.revision != model.mvcc.revision:
                self.fail(
                    f"a read at index {operation.index} of {operation.member} has revision "
                    f"{operation.revision}, not {model.mvcc.revision}"
                )
            code = Code.OK
            if operation.user != USER_NODE:
                code = model.users.may(operation.user, operation.request)
            if operation.code != code:
                self.fail(
                    f"a read by user {operation.user} returned "
                    f"{Code(operation.code).name}, not {code.name}: {operation.request}"
                )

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
                self.fail(
                    f"{request} at {revision} of client {operation.client} returned "
                    f"{plain(Kind.RANGE, operation.body)}, not {plain(Kind.RANGE, body)}"
                )
