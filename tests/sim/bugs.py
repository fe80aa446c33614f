"""Bugs put in on purpose: the simulator must catch each. A table says which check caught which.

Where a bug needs a rarer order of events than seeds bring by chance, faults come together in that
order (`traps`). The directed scenarios of tests/raft catch them, too.

`python -m tests.sim.bugs` prints bug, seeds needed, and the first words of the check.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from kvnode._core.auth import users as auth
from kvnode._core.consensus.applyfeed import ApplierLink, ApplyFeed
from kvnode._core.consensus.entrypath import EntryPath
from kvnode._core.raft.log import RaftLog
from kvnode._core.raft.ready import Ready
from kvnode._core.shared.counters import COMMIT, SOLE
from kvnode._core.storage.storetxn import TREE_AUTH, TREE_SESSIONS
from kvnode.base.codes import USER_NODE, Code, Kind
from kvnode.base.ids import Index
from kvnode.net import senders
from kvnode.net.frames import ONE, PAIR, Frame
from kvnode.net.link import Message as LinkMessage
from kvnode.net.peers import Chunk, starts_of
from kvnode.net.senders import Senders
from kvnode.proto.rpc_pb2 import WatchResponse
from kvnode.raft import election, reads, state
from kvnode.raft.config import NodeConfig
from kvnode.raft.configuration import ConfigurationChange
from kvnode.raft.node import Node
from kvnode.raft.pace import Pace
from kvnode.raft.state import Raft
from kvnode.raft.types import Entry, Message, Role, Snapshot
from kvnode.server.consensus import consensus
from kvnode.server.consensus.consensus import Consensus
from kvnode.server.consensus.snapshots import SnapshotTransfers
from kvnode.server.consensus.transfer import Outcome, Receiver, Response, Sender
from kvnode.state.members import MemberTable
from kvnode.storage.log.log import Log
from tests.ext.memstore import MemStore
from tests.raft import test_seeded_bugs as raft_bugs
from tests.raft.test_seeded_bugs import override, put_in
from tests.sim import applier as appliers
from tests.sim import faults, folder, maps, watchers
from tests.sim.gateway import Gateway, Reply
from tests.sim.simulation import Simulation
from tests.sim.users import Users
from tests.sim.world import SECOND

Patch = pytest.MonkeyPatch
SEEDS_MAX = 300


def vote_not_persisted(patch: Patch) -> None:
    keep = Log.save_hard_state

    def save(log: Log, term: int, vote: int, commit: int) -> None:
        keep(log, term, log.state.vote if log.state.term == term else 0, commit)

    patch.setattr(Log, "save_hard_state", save)


def term_not_persisted(patch: Patch) -> None:
    keep = Log.save_hard_state
    patch.setattr(Log, "save_hard_state",
                  lambda log, term, vote, commit: keep(log, log.state.term or 1, vote, commit))


def applied_before_commit(patch: Patch) -> None:
    patch.setattr(Node, "released", property(lambda node: node.log.persisted))


def configuration_lost_on_restart(patch: Patch) -> None:
    keep = Log.save_configuration

    def save(log: Log, configuration: bytes, index: int) -> None:
        if index <= 1:
            keep(log, configuration, index)

    patch.setattr(Log, "save_configuration", save)


def without(tree: int) -> Callable[[bytes], MemStore]:
    """`folder.map_of` that leaves out one tree."""
    keep = folder.map_of

    def bare(data: bytes) -> MemStore:
        store = keep(data)
        with store.begin_write() as txn:
            for key, _ in list(txn.items(tree)):
                txn.delete(tree, key)
            txn.commit()
        return store

    return bare


def sessions_forgotten_in_a_snapshot(patch: Patch) -> None:
    patch.setattr(folder, "map_of", without(TREE_SESSIONS))


def window_switched_off(patch: Patch) -> None:
    keep = appliers.CheckedMachine
    patch.setattr(appliers, "CheckedMachine", lambda *args: keep(*args, window=False))


def replaced_entry_applied(patch: Patch) -> None:
    """What went ahead to the applier counts as sent, though other entries replaced it."""
    keep = ApplyFeed.append

    def append(ahead: ApplyFeed, entries: list[Entry], small: bool) -> Sequence[list[Entry]]:
        sent = ahead.sent_index
        batches = keep(ahead, entries, small)
        ahead.sent_index = sent
        return batches

    put_in(patch, consensus, ApplyFeed, append=append)


def another_applier_taken_for_the_one_before(patch: Patch) -> None:
    """Who greets is not sent again what the one before had and did not apply."""
    keep = ApplyFeed.begin

    def begin(ahead: ApplyFeed, index: int) -> None:
        keep(ahead, max(index, ahead.sent_index))

    put_in(patch, consensus, ApplyFeed, begin=begin)


def border_beyond_the_commit(patch: Patch) -> None:
    """A small entry goes with its border while it is being synced."""
    keep = ApplyFeed.take
    put_in(patch, consensus, ApplyFeed, take=lambda ahead, log, committed, room: keep(
        ahead, log, log.last_index if ahead.fresh else committed, room))


def withheld_in_name_only(name: str, module: object) -> Callable[[Patch], None]:
    def bug(patch: Patch) -> None:
        keep = getattr(module, name)

        def trusting(r: Raft, *rest: object) -> object:
            withheld, r.withheld = r.withheld, False
            result = keep(r, *rest)
            r.withheld = withheld
            return result

        if module is Raft:
            override(patch, name, trusting)
        else:
            patch.setattr(module, name, trusting)

    return bug


quarantined_votes = withheld_in_name_only("on_vote_request", election)
quarantined_votes.__name__ = "quarantined_votes"
quarantined_acknowledges = withheld_in_name_only("on_append", Raft)
quarantined_acknowledges.__name__ = "quarantined_acknowledges"
quarantined_leads = withheld_in_name_only("promotable", Raft)
quarantined_leads.__name__ = "quarantined_leads"


def quarantine_forgotten_at_a_start(patch: Patch) -> None:
    """The stand-in's HELLO is taken for a sound applier's."""
    keep = Node.withhold
    patch.setattr(Node, "withhold", lambda node, withheld: keep(
        node, withheld and node.now > 0))


def older_copy_not_refused(patch: Patch) -> None:
    """Nobody looks at how often a frame's sender was started."""
    patch.setattr(Senders, "banished", lambda known, header: None)


def copy_started_as_often_not_refused(patch: Patch) -> None:
    """Only who was started less often is refused."""
    patch.setattr(senders, "is_older_copy", lambda incarnation, known: (
        starts_of(incarnation) < starts_of(known)))


def starts_lost_in_the_table(patch: Patch) -> None:
    """What a member publishes of its starts does not reach the table."""
    keep = MemberTable.apply

    def apply(table: MemberTable, change: ConfigurationChange) -> MemberTable:
        moved = keep(table, change)
        return MemberTable.of(
            row._replace(starts=table.members[row.id].starts if row.id in table.members else 0)
            for row in moved.members.values())._replace(removed=moved.removed)

    patch.setattr(MemberTable, "apply", apply)


def no_pre_vote_check(patch: Patch) -> None:
    """Nobody is asked before a term begins."""
    patch.setattr(election, "_pre_campaign", lambda r: election.campaign(r, transfer=False))


def read_joins_an_older_round(patch: Patch) -> None:
    keep = reads.begin_round

    def begin_round(r: Raft) -> None:
        waiting = r.reads
        if waiting.rounds and (waiting.waiting or waiting.remote):
            waiting.rounds[-1].contexts += waiting.waiting
            waiting.rounds[-1].remote += waiting.remote
            waiting.waiting, waiting.remote = [], []
            return
        keep(r)

    patch.setattr(reads, "begin_round", begin_round)


def word_without_the_commit_index(patch: Patch) -> None:
    """A sole voter's gateway reads what is applied, not up to what was committed before."""
    keep = Gateway.read

    def read(
        gateway: Gateway, body: bytes, serializable: bool, reply: Reply, user: int = USER_NODE
    ) -> None:
        sole = bool(gateway.member.words.get(COMMIT) & SOLE)
        keep(gateway, body, serializable or sole, reply, user)

    patch.setattr(Gateway, "read", read)


def word_cleared_late(patch: Patch) -> None:
    """The word stays while a change of members is appended, until it is committed."""
    def sole_voter(node: Node) -> bool:
        return (node.sole and node.role == Role.LEADER
                and node.log.committed >= node.term_first_index)

    patch.setattr(Node, "sole_voter", property(sole_voter))


def lease_by_the_timer_alone(patch: Patch) -> None:
    """A process that stood still answers before its timer tells it so."""
    patch.setattr(Pace, "before_reads", lambda pace, node, now_us: None)


def lease_with_wild_clocks(patch: Patch) -> None:
    """Clocks that keep no common pace: beyond what lease reads assume."""
    patch.setattr(Simulation, "draw_rate",
                  lambda sim, wild=False: sim.world.random.choice([0.4, 1.0, 2.0]))


def lease_survives_a_transfer(patch: Patch) -> None:
    def holds(r: Raft) -> bool:
        return r.config.read_lease and r.now < r.reads.lease_until

    patch.setattr(reads, "lease_holds", holds)


def no_guard_after_a_restart(patch: Patch) -> None:
    """A member forgets with its memory that a leader counts on its silence."""
    keep = Raft.__init__

    def init(r: Raft, config: NodeConfig) -> None:
        keep(r, config)
        r.guard_until = 0

    patch.setattr(Raft, "__init__", init)


def snapshot_before_its_bytes(patch: Patch) -> None:
    """A leader's word follows the last piece at once, and is taken while the file still grows."""
    keep = Sender.take

    def take(sender: Sender, now: float) -> Chunk | None:
        chunk = keep(sender, now)
        if chunk is not None and chunk.offset + len(chunk.data) == sender.name.size:
            sender.outcome = Outcome.COMPLETE
        return chunk

    def may_step(transfers: SnapshotTransfers, message: Message) -> bool:
        transfers.claimed = message.snapshot is not None
        transfers.offered = message.snapshot
        return transfers.claimed

    patch.setattr(Sender, "take", take)
    patch.setattr(SnapshotTransfers, "may_step", may_step)


def piece_written_where_it_came(patch: Patch) -> None:
    """A receiver takes pieces in any order."""
    keep = Receiver.on_chunk

    def on_chunk(receiver: Receiver, sender: int, chunk: Chunk, now: float) -> list[Response]:
        return keep(receiver, sender, chunk._replace(offset=receiver._queued), now)

    patch.setattr(Receiver, "on_chunk", on_chunk)


def watch_response_lost(patch: Patch) -> None:
    keep = watchers.Watcher.on_response

    def on_response(watcher: watchers.Watcher, response: WatchResponse) -> None:
        if not (response.events and watcher.sim.world.chance(0.002)):
            keep(watcher, response)

    patch.setattr(watchers.Watcher, "on_response", on_response)


def watch_resumed_one_late(patch: Patch) -> None:
    keep = watchers.Watcher.request

    def request(watcher: watchers.Watcher) -> bytes:
        owed, watcher.next = watcher.next, watcher.next + (watcher.next > 0)
        body = keep(watcher)
        watcher.next = owed
        return body

    patch.setattr(watchers.Watcher, "request", request)


def log_cut_before_the_checkpoint_is_saved(patch: Patch) -> None:
    keep = maps.Checkpointer.save

    def save(checkpointer: maps.Checkpointer, state: MemStore) -> None:
        if checkpointer.process.sim.world.chance(0.5):
            keep(checkpointer, state)

    patch.setattr(maps.Checkpointer, "save", save)


def commit_index_ahead_of_the_log(patch: Patch) -> None:
    """A follower believes a heartbeat's commit index beyond what it is known to have."""
    keep = RaftLog.commit_to
    put_in(patch, state, RaftLog,
           commit_to=lambda log, index: keep(log, Index(max(index, log.last_index))))


def acknowledged_before_the_sync(patch: Patch) -> None:
    """What waits for a Ready's sync is sent when its write begins."""
    keep = EntryPath.write

    def write(entries: EntryPath, ready: Ready, small: bool) -> None:
        entries.send(ready.messages_after_persist)
        keep(entries, ready, small)

    put_in(patch, consensus, EntryPath, write=write)


def fed_while_a_snapshot_is_saved(patch: Patch) -> None:
    """The applier gets entries behind a snapshot before it is told to install it."""
    put_in(patch, consensus, ApplierLink, fed=lambda link: link.peer)


def barrier_without_a_round(patch: Patch) -> None:
    """Who asks for the commit index is told the one that this member knows."""
    keep = Consensus.on_message

    def on_message(asked: Consensus, message: LinkMessage) -> None:
        if message.kind == Frame.READ_BARRIER:
            number = ONE.unpack(message.payload)[0]
            index = asked.node.log.committed
            asked.server.send(message.peer, Frame.BARRIER_OK, PAIR.pack(number, index))
            return
        keep(asked, message)

    patch.setattr(Consensus, "on_message", on_message)


def installed_before_the_record_is_durable(patch: Patch) -> None:
    """A snapshot takes the map's place while the log may still forget that it did."""
    keep = SnapshotTransfers.save

    def save(transfers: SnapshotTransfers, number: int, snapshot: Snapshot) -> None:
        keep(transfers, number, snapshot)
        transfers.on_durable(number)

    patch.setattr(SnapshotTransfers, "save", save)
    # Between the two there is a moment only: members end there.
    patch.setattr(faults, "POINTS", [])
    patch.setattr(faults, "SNAPSHOT_POINTS", ["installed"])


def revoked_role_stays(patch: Patch) -> None:
    """`user revoke-role` is answered, and the user goes on having the role."""
    patch.setitem(auth.RULES, Kind.USER_REVOKE_ROLE, lambda change, asked: change.commit())


def login_survives_a_new_password(patch: Patch) -> None:
    """The user keeps the number, and so whoever was logged in."""
    keep = auth.Change.number
    patch.setattr(auth.Change, "number", lambda change, account: (
        None if account.number else keep(change, account)))


def users_forgotten_in_a_snapshot(patch: Patch) -> None:
    patch.setattr(folder, "map_of", without(TREE_AUTH))


def read_by_the_rights_of_before(patch: Patch) -> None:
    """A gateway goes on answering who was once allowed to read."""
    keep = Users.may_read
    allowed: set[tuple[Users, int, bytes]] = set()

    def may_read(users: Users, user: int, body: bytes) -> int:
        code = keep(users, user, body)
        if code == Code.OK:
            allowed.add((users, user, body))
        return Code.OK if (users, user, body) in allowed else code

    patch.setattr(Users, "may_read", may_read)


BUGS: list[Callable[[Patch], None]] = [
    acknowledged_before_the_sync,
    fed_while_a_snapshot_is_saved,
    barrier_without_a_round,
    installed_before_the_record_is_durable,
    vote_not_persisted,
    term_not_persisted,
    applied_before_commit,
    configuration_lost_on_restart,
    sessions_forgotten_in_a_snapshot,
    no_pre_vote_check,
    replaced_entry_applied,
    another_applier_taken_for_the_one_before,
    border_beyond_the_commit,
    quarantined_votes,
    quarantined_acknowledges,
    quarantined_leads,
    quarantine_forgotten_at_a_start,
    older_copy_not_refused,
    copy_started_as_often_not_refused,
    starts_lost_in_the_table,
    window_switched_off,
    log_cut_before_the_checkpoint_is_saved,
    commit_index_ahead_of_the_log,
    piece_written_where_it_came,
    watch_response_lost,
    watch_resumed_one_late,
    raft_bugs.promises_before_the_sync,
    raft_bugs.applied_before_durable,
    raft_bugs.old_term_committed,
    raft_bugs.vote_for_an_older_log,
    raft_bugs.two_votes_a_term,
    raft_bugs.one_vote_short,
    raft_bugs.read_before_the_term_commits,
    raft_bugs.conflict_not_truncated,
    word_without_the_commit_index,
    read_joins_an_older_round,
    snapshot_before_its_bytes,
    lease_by_the_timer_alone,
    lease_with_wild_clocks,
    lease_survives_a_transfer,
    no_guard_after_a_restart,
    raft_bugs.lease_never_ends,
    raft_bugs.two_changes_in_flight,
    raft_bugs.no_joint_quorum,
    revoked_role_stays,
    login_survives_a_new_password,
    users_forgotten_in_a_snapshot,
    read_by_the_rights_of_before,
]
# No history shows it, in however many seeds: a configuration takes force at its commit, and the
# word is stored before the commit index leaves, so until then nobody else can commit.
HARMLESS: list[Callable[[Patch], None]] = [word_cleared_late]
OPTIONS: dict[Callable[[Patch], None], dict[str, Any]] = {
    watch_response_lost: {"faulty_us": 20 * SECOND},    # found at a run's end
    watch_resumed_one_late: {"faulty_us": 20 * SECOND},
    word_without_the_commit_index: {"founders": 1},
    word_cleared_late: {"founders": 1},
    no_pre_vote_check: {"pre_vote": True},
    lease_by_the_timer_alone: {"read_lease": True},
    lease_with_wild_clocks: {"read_lease": True},
    lease_survives_a_transfer: {"read_lease": True},
    no_guard_after_a_restart: {"read_lease": True},
    raft_bugs.lease_never_ends: {"read_lease": True},
    revoked_role_stays: {"users": True, "faulty_us": 20 * SECOND},
    login_survives_a_new_password: {"users": True},
    users_forgotten_in_a_snapshot: {"users": True},
    read_by_the_rights_of_before: {"users": True},
}


def hunt(bug: Callable[[Patch], None], seeds: int = SEEDS_MAX) -> tuple[int, str] | None:
    """(seeds run, what the check said) with the bug put in; None if no seed caught it."""
    with pytest.MonkeyPatch.context() as patch:
        bug(patch)
        for seed in range(seeds):
            try:
                Simulation(seed, **OPTIONS.get(bug, {})).run()
            except Exception as error:
                text = str(error).splitlines()[0] if str(error) else ""
                return seed + 1, f"{type(error).__name__}: {text[:110]}"
    return None


def main() -> int:
    """Prints the table; 1 if a bug got away. Arguments: names of bugs (default: all but
    HARMLESS), and a number of seeds."""
    names = [word for word in sys.argv[1:] if not word.isdigit()]
    seeds_max = max([int(word) for word in sys.argv[1:] if word.isdigit()], default=SEEDS_MAX)
    away = 0
    for bug in [b for b in BUGS + HARMLESS if b.__name__ in names] if names else BUGS:
        found = hunt(bug, seeds_max)
        seeds, text = found or (seeds_max, "NOT CAUGHT")
        away += found is None
        print(f"| {bug.__name__.replace('_', ' ')} | {seeds} | {text} |", flush=True)
    return 1 if away else 0


if __name__ == "__main__":
    sys.exit(main())
