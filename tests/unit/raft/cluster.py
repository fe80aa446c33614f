"""An in-memory Raft cluster, driven step by step from one seed.

Messages can be lost, duplicated, reordered or blocked in one or both directions. Readies become
durable late, independently of messages. A crash can happen between any two steps and loses all
state that is not durable. Configurations change, and log compaction forces snapshots.

The cluster checks these properties:
 - Each term has at most one leader (election safety).
 - An entry is durable on a member before that member acknowledges or applies it.
 - All members apply the same entry at an index (state machine safety).
 - Two logs with the same term at an index also agree at all earlier indexes (log matching).
 - A read's index is at least the highest index that any member had applied when the read started.
"""

from collections import deque
from random import Random

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.raft.config import RaftConfig
from kvnode.raft.configuration import Configuration
from kvnode.raft.errors import LogCompactedError, ProposalRefusedError
from kvnode.raft.node import RaftNode
from kvnode.raft.ready import Ready
from kvnode.raft.transitions import requeue_reads
from kvnode.raft.types import (
    APPEND_RESPONSE,
    SNAPSHOT,
    CommittedSpan,
    Entry,
    Message,
    Role,
    Snapshot,
)
from tests.unit.raft.memory import MemoryStorage


class SafetyError(AssertionError):
    """One of Raft's safety properties was violated."""


class Member:
    """A Raft node with its storage, its pending writes and its applied index."""

    def __init__(self, member: MemberID, configuration: Configuration, **options: object) -> None:
        self.id = member
        self.storage = MemoryStorage(configuration)
        self.options = options
        self.applied = 0  # in memory
        self.checkpoint = 0  # the applied index that survives a crash
        self.writing: deque[Ready] = deque()
        self.to_apply: deque[object] = deque()
        self.up = False
        self.starts = 0
        self.node: RaftNode

    def start(self, seed: int) -> None:
        storage = self.storage
        self.applied = self.checkpoint = max(self.checkpoint, storage.snapshot_index)
        self.starts += 1
        self.node = RaftNode(
            RaftConfig(
                id=self.id,
                random=Random(f"{seed}/{self.id}/{self.starts}"),
                storage=storage,
                configuration=storage.configuration,
                configuration_index=storage.configuration_index,
                hard_state=storage.hard_state,
                snapshot_index=storage.snapshot_index,
                snapshot_term=storage.snapshot_term,
                applied=Index(self.applied),
                **self.options,  # type: ignore[arg-type]
            )
        )
        self.node.set_successors(self.successors)
        self.up = True

    def successors(self) -> list[MemberID]:
        """Stands in for the leader's knowledge of its members' health."""
        progress, voters = self.node.progress, self.node.configuration.voters
        others = [voter for voter in sorted(voters) if voter in progress]
        return sorted(others, key=lambda voter: -progress[voter].match)

    def crash(self, durable: int) -> None:
        """Stops the member. The first `durable` pending writes reach the disk unacknowledged."""
        for ready in list(self.writing)[:durable]:
            self.storage.persist(ready)
        self.writing.clear()
        self.to_apply.clear()
        self.up = False


class Cluster:
    """Members and the messages between them."""

    def __init__(self, members: int, seed: int, **options: object) -> None:
        self.seed = seed
        self.random = Random(seed)
        self.options = options
        self.members: dict[MemberID, Member] = {}
        self.network: list[Message] = []
        self.cut: set[tuple[MemberID, MemberID]] = set()
        self.history: dict[int, tuple[int, bytes]] = {}  # the term and data applied at each index
        self.leaders: dict[int, MemberID] = {}
        self.greatest_applied = 0
        self.reads: dict[object, int] = {}
        self.reads_answered = 0
        self.snapshots_installed = 0
        self.crashes = 0
        initial_members = Configuration(tuple(MemberID(i + 1) for i in range(members)))
        for member in initial_members.voters:
            self.add(member, initial_members)

    def add(self, member: MemberID, configuration: Configuration) -> None:
        self.members[member] = Member(member, configuration, **self.options)
        self.members[member].start(self.seed)

    # The work that a node leaves to its caller.

    def take_ready(self, member: Member) -> bool:
        ready = member.node.ready()
        if ready is None:
            return False
        for message in ready.messages:
            self.check_acknowledged(member, message)
        self.network.extend(ready.messages)
        if ready.needs_persist:
            member.writing.append(ready)
        else:
            assert not ready.messages_after_persist and not ready.entries
        if ready.snapshot is not None:
            member.to_apply.append((ready.number, ready.snapshot))
        if ready.committed is not None:
            member.to_apply.append(ready.committed)
        for context, index in ready.read_states:
            asked_at = self.reads.pop(context)
            self.reads_answered += 1
            if index < asked_at:
                raise SafetyError(f"read {context} got index {index} after {asked_at} was applied")
        for wanted in ready.snapshot_requests:
            self.make_snapshot(member, wanted)
        return True

    def make_snapshot(self, member: Member, wanted: MemberID) -> None:
        if member.applied and self.random.random() < 0.8:
            member.node.send_snapshot(wanted, member.node.snapshot_at(Index(member.applied)))
        else:
            member.node.report_snapshot(wanted, delivered=False)

    def persist_one(self, member: Member, acknowledge: bool = True) -> None:
        """Makes the oldest pending Ready durable."""
        ready = member.writing.popleft()
        member.storage.persist(ready)
        if ready.snapshot is not None:
            while isinstance(member.to_apply[0], CommittedSpan):
                member.to_apply.popleft()  # the snapshot has replaced these entries
        for message in ready.messages_after_persist:
            self.check_acknowledged(member, message)
        self.network.extend(ready.messages_after_persist)
        if acknowledge or not member.writing:
            member.node.on_persisted(ready.number)
            if ready.snapshot is not None:
                self.snapshots_installed += 1

    def apply_one(self, member: Member) -> None:
        work = member.to_apply[0]
        if isinstance(work, tuple) and isinstance(work[1], Snapshot):
            number, snapshot = work
            if any(ready.number <= number for ready in member.writing):
                return
            member.to_apply.popleft()
            member.applied = member.checkpoint = snapshot.index
            member.node.on_applied(snapshot.index)
            return
        member.to_apply.popleft()
        first, last, term = work  # type: ignore[misc]
        if first != member.applied + 1:
            raise SafetyError(f"{member.id} applies {first} after {member.applied}")
        if last > member.storage.last_index or member.storage.term(Index(last)) != term:
            raise SafetyError(f"{member.id} applies {last}, which is not durable in its log")
        for entry in member.storage.entries(Index(first), Index(last + 1), 1 << 60):
            known = self.history.setdefault(entry.index, (entry.term, entry.data))
            if known != (entry.term, entry.data):
                raise SafetyError(f"{member.id} applies a conflicting entry {entry.index}")
        member.applied = last
        self.greatest_applied = max(self.greatest_applied, last)
        member.node.on_applied(Index(last))

    def deliver(self, message: Message) -> None:
        member = self.members.get(message.to)
        if member is None or not member.up or (message.sender, message.to) in self.cut:
            self.report(message, delivered=False)
            return
        member.node.step(message)
        self.report(message, delivered=True)

    def report(self, message: Message, delivered: bool) -> None:
        """Reports whether a snapshot was delivered, as the real transport always does."""
        sender = self.members[message.sender]
        if message.type == SNAPSHOT and sender.up:
            sender.node.report_snapshot(message.to, delivered)

    def read(self, member: Member, context: object) -> None:
        self.reads[context] = self.greatest_applied
        member.node.read_index(context)

    def crash(self, member: Member, durable: int) -> None:
        self.crashes += 1
        requeue_reads(member.node.reads)  # moves all unanswered reads to `waiting`
        for context in member.node.reads.waiting:
            self.reads.pop(context, None)
        for state in member.node.reads.answered:
            self.reads.pop(state.context, None)
        member.crash(durable)

    # Checks.

    def check_acknowledged(self, member: Member, message: Message) -> None:
        """Checks that an entry acknowledged in the current term is on disk with the right term."""
        node, storage = member.node, member.storage
        if message.type != APPEND_RESPONSE or message.reject or message.term != node.term:
            return
        index = message.index
        if storage.hard_state.term < message.term or storage.last_index < index:
            raise SafetyError(f"{member.id} acknowledges {index}, which is not durable")
        known = storage.before[0] < index <= node.log.last_index
        if known and storage.term(index) != node.log.term(index):
            raise SafetyError(f"{member.id} acknowledges {index}, but stored a different entry")

    def check(self) -> None:
        for member in self.members.values():
            if member.up and member.node.role == Role.LEADER:
                known = self.leaders.setdefault(member.node.term, member.id)
                if known != member.id:
                    raise SafetyError(f"term {member.node.term} has leaders {known}, {member.id}")

    def check_counters(self) -> None:
        for member in self.members.values():
            if member.up:
                member.node.check()

    def check_logs(self) -> None:
        """Checks log matching for each pair of members, on the entries that both still have."""
        logs = [self._log_of(member) for member in self.members.values() if member.up]
        for i, log in enumerate(logs):
            for other in logs[i + 1 :]:
                common = [
                    index
                    for index in log.keys() & other.keys()
                    if log[index].term == other[index].term
                ]
                if not common:
                    continue
                for index in log.keys() & other.keys():
                    if index <= max(common) and log[index] != other[index]:
                        raise SafetyError(f"logs differ at {index} but agree at {max(common)}")

    @staticmethod
    def _log_of(member: Member) -> dict[int, Entry]:
        log = member.node.log
        first = member.storage.first_index
        entries: dict[int, Entry] = {}
        if first < log.tail_first:
            last = min(member.storage.last_index, log.tail_first - 1)
            if first <= last:
                for entry in member.storage.entries(first, Index(last + 1), 1 << 60):
                    entries[entry.index] = entry
        for entry in log.tail:
            entries[entry.index] = entry
        return entries

    # Running.

    def settle(self, member: Member) -> bool:
        """Does all of a member's pending work, and returns whether there was any."""
        busy = False
        while member.up:
            step = self.take_ready(member)
            if member.writing:
                self.persist_one(member)
                step = True
            if member.to_apply:
                self.apply_one(member)
                step = True
            if not step:
                return busy
            busy = True
        return busy

    def elect(self, member: MemberID) -> RaftNode:
        """Lets a member win the first election, and returns its node."""
        self.stabilize()
        node = self.members[member].node
        node.campaign()
        self.stabilize()
        return node

    def stabilize(self, rounds: int = 2000) -> None:
        """Delivers, persists and applies until all members are idle."""
        for _ in range(rounds):
            busy = False
            for member in list(self.members.values()):
                busy |= self.settle(member)
            messages, self.network = self.network, []
            for message in messages:
                self.deliver(message)
            self.check()
            if not busy and not messages:
                delayed = [self.end_delays(member) for member in self.members.values() if member.up]
                if not any(delayed):
                    return
        raise SafetyError("the cluster did not become idle")

    def end_delays(self, member: Member) -> bool:
        """Lets a few milliseconds pass, and returns whether the member has messages to send."""
        node = member.node
        if node.reads.narrow:
            node.send_heartbeats()
        return bool(node.messages)

    def leader(self) -> Member | None:
        """Returns the leader with the highest term, if there is one."""
        leaders = [
            member
            for member in self.members.values()
            if member.up and member.node.role == Role.LEADER
        ]
        return max(leaders, key=lambda member: member.node.term, default=None)

    def compact(self, member: Member, keep: int) -> None:
        if member.writing:
            return
        limit = min(member.checkpoint, member.storage.last_index) - keep
        if limit > member.storage.before[0]:
            member.storage.compact(limit)

    def propose(self, member: Member, data: bytes) -> tuple[Index, Term] | None:
        try:
            return member.node.propose(data)
        except ProposalRefusedError, LogCompactedError:
            return None
