"""Deliberate bugs that the simulator must catch. Each one changes the code of the product.

Some bugs need an order of events that random faults rarely produce. `fault_scenarios` arranges
those orders, and the scenarios in tests/unit/raft do the same for Raft alone. `OPTIONS` aims the
faults at a bug.

`python -m tests.sim.bugs` prints each bug, the number of seeds it took, and the check that failed.
"""

import os
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from kvnode._core.auth import users as auth
from kvnode._core.mvcc.meta_values import put_applied
from kvnode._core.shared.counters import COMMIT, SOLE
from kvnode._core.storage.memtable import Memtable
from kvnode._core.storage.store_txn import StoreError
from kvnode.base import typed_modules
from kvnode.base.codes import Kind
from kvnode.base.integer_types import Index
from kvnode.base.trees import TREE_AUTH, TREE_META, TREE_SESSIONS
from kvnode.net.frames import Frame, ReadIndex, ReadIndexOk
from kvnode.net.link import LinkMessage
from kvnode.net.peers.peer_frames import Chunk, Started, is_older_copy
from kvnode.net.peers.sender_check import SenderCheck
from kvnode.raft import election, reads, replication
from kvnode.raft.configuration import ConfigurationChange
from kvnode.raft.log import RaftLog
from kvnode.raft.node import RaftNode
from kvnode.raft.ready import Ready
from kvnode.raft.state import RaftState
from kvnode.raft.types import Message, Role, Snapshot
from kvnode.server.applier.applier import Applier
from kvnode.server.applier.pending_entries import EncodedEntry
from kvnode.server.applier.state_writer import StateWriter
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.catch_up.incoming_snapshots import IncomingSnapshots, _InstallPhase
from kvnode.server.consensus.catch_up.snapshot_transfer import (
    AddressedAck,
    ChunkReceiver,
    ChunkSender,
    TransferOutcome,
)
from kvnode.server.consensus.consensus import Consensus
from kvnode.server.consensus.entry_path import EntryPath
from kvnode.server.consensus.safeguards import stale_copy_detector
from kvnode.server.gateway.admission.admission import Admission
from kvnode.server.gateway.member import paths
from kvnode.server.gateway.reads.linearizable_reads import LinearizableReads
from kvnode.state.members import MemberTable
from kvnode.storage.flusher import Flusher
from kvnode.storage.memtable_registry import MemtableRegistry
from kvnode.storage.wal.log import Log
from tests.sim import (
    databases,
    faults,
    gateway_bugs,
    gc_bugs,
    lease_bugs,
    planned_bugs,
    proposal_bugs,
    readers,
)
from tests.sim.seeds import aim
from tests.sim.simulation import Simulation
from tests.sim.wakeup_bugs import WAKEUP_BUGS
from tests.support import compiled
from tests.support.faults.repeating import forget_sessions
from tests.unit.raft import seeded_bugs as raft_bugs

Patch = pytest.MonkeyPatch
SEEDS_MAX = 300


def vote_not_persisted(patch: Patch) -> None:
    original = Log.save_hard_state

    def save(log: Log, term: int, vote: int, commit: int) -> None:
        original(log, term, log.state.vote if log.state.term == term else 0, commit)

    patch.setattr(Log, "save_hard_state", save)


def term_not_persisted(patch: Patch) -> None:
    original = Log.save_hard_state
    patch.setattr(
        Log,
        "save_hard_state",
        lambda log, term, vote, commit: original(log, log.state.term or 1, vote, commit),
    )


def applied_before_commit(patch: Patch) -> None:
    original = ApplierLink.feed
    patch.setattr(
        ApplierLink, "feed", lambda link, log, committed: original(link, log, log.durable_index)
    )


def configuration_lost_on_restart(patch: Patch) -> None:
    original = Log.save_configuration

    def save(log: Log, configuration: bytes, index: int) -> None:
        if index <= 1:
            original(log, configuration, index)

    patch.setattr(Log, "save_configuration", save)


def lose_in_snapshots(patch: Patch, tree: int, prefix: bytes = b"") -> None:
    """Makes the applier drop the keys with `prefix` in one tree when it installs a snapshot."""
    original = Applier.install

    def install(applier: Applier, position: bytes) -> None:
        generation = applier.database.generation
        original(applier, position)
        if applier.database.generation != generation:
            with applier.database.store.begin_write() as txn:
                for key in [key for key, _ in txn.items(tree) if key.startswith(prefix)]:
                    txn.delete(tree, key)
                txn.commit()
            applier.state.load()

    patch.setattr(Applier, "install", install)


def sessions_forgotten_in_a_snapshot(patch: Patch) -> None:
    lose_in_snapshots(patch, TREE_SESSIONS)


def stored_bytes_forgotten_in_a_snapshot(patch: Patch) -> None:
    lose_in_snapshots(patch, TREE_META, b"stored")


def window_switched_off(patch: Patch) -> None:
    forget_sessions(patch.setattr)


def replaced_entry_applied(patch: Patch) -> None:
    """Entries sent early to the applier still count as sent after they have been replaced."""
    original = ApplierLink.rewind

    def rewind(link: ApplierLink, first: int) -> None:
        sent = link.sent_index
        original(link, first)
        link.sent_index = sent

    patch.setattr(ApplierLink, "rewind", rewind)


def new_applier_treated_as_previous(patch: Patch) -> None:
    """A new applier does not get the entries that the previous one received but never applied."""
    original = ApplierLink.resume_after

    def resume_after(link: ApplierLink, index: int) -> None:
        original(link, max(index, link.sent_index))

    patch.setattr(ApplierLink, "resume_after", resume_after)


def commit_index_too_high(patch: Patch) -> None:
    """A small entry is sent to the applier as committed while it is still being fsynced."""
    original = ApplierLink.feed
    patch.setattr(
        ApplierLink,
        "feed",
        lambda link, log, committed: original(
            link, log, log.last_index if link.deferred else committed
        ),
    )


def ignore_quarantine_in(title: str, name: str, module: object) -> Callable[[Patch], None]:
    def bug(patch: Patch) -> None:
        original = getattr(module, name)

        def trusting(r: RaftState, *rest: object) -> object:
            in_quarantine, r.in_quarantine = r.in_quarantine, False
            result = original(r, *rest)
            r.in_quarantine = in_quarantine
            return result

        patch.setattr(module, name, trusting)

    bug.__name__ = bug.__qualname__ = title
    return bug


quarantined_votes = ignore_quarantine_in("quarantined_votes", "on_vote_request", election)
quarantined_acknowledges = ignore_quarantine_in(
    "quarantined_acknowledges", "on_append", replication
)
quarantined_leads = ignore_quarantine_in("quarantined_leads", "promotable", RaftState)


def quarantine_lost_on_restart(patch: Patch) -> None:
    """At startup, the HELLO of a quarantined applier is treated as that of a healthy one."""
    original = RaftNode.set_quarantine
    patch.setattr(
        RaftNode,
        "set_quarantine",
        lambda node, in_quarantine: original(node, in_quarantine and node.now > 0),
    )


class AnyStart(Started, layout="QB*"):
    def includes(self, known: int) -> bool:
        return True


class HigherCount(Started, layout="QB*"):
    def includes(self, known: int) -> bool:
        return not is_older_copy(self.incarnation, known)


def older_copy_not_refused(patch: Patch) -> None:
    """The starts of a frame's sender are not checked."""
    patch.setattr(stale_copy_detector, "Started", AnyStart)
    patch.setattr(SenderCheck, "fatal_refusal", lambda known, header: None)


def higher_start_count_not_refused(patch: Patch) -> None:
    """A copy is accepted once it has been started more often than the original."""
    patch.setattr(stale_copy_detector, "Started", HigherCount)


def start_counts_not_recorded(patch: Patch) -> None:
    """The start count that a member publishes does not reach the member table."""
    original = MemberTable.apply

    def apply(table: MemberTable, change: ConfigurationChange) -> MemberTable:
        moved = original(table, change)
        stale = MemberTable.of(
            row._replace(
                incarnation=table.members[row.id].incarnation if row.id in table.members else 0
            )
            for row in moved.members.values()
        )
        return moved._replace(members=stale.members)

    patch.setattr(MemberTable, "apply", apply)


def no_pre_vote_check(patch: Patch) -> None:
    """A member starts a new term without requesting pre-votes."""
    patch.setattr(election, "_pre_campaign", lambda r: election.campaign(r, transfer=False))


def read_joins_an_older_round(patch: Patch) -> None:
    original = reads.start_round

    def start_round(r: RaftState, narrow: bool) -> None:
        waiting = r.reads
        if waiting.rounds and (waiting.waiting or waiting.remote):
            waiting.rounds[-1].contexts += waiting.waiting
            waiting.rounds[-1].remote += waiting.remote
            waiting.waiting, waiting.remote = [], []
            return
        original(r, narrow)

    patch.setattr(reads, "start_round", start_round)


def sole_voter_reads_without_waiting(patch: Patch) -> None:
    """A sole voter's gateway reads without waiting for the commit index to be applied."""
    original = LinearizableReads.serve

    def serve(reading: LinearizableReads) -> None:
        if reading.counters.get(COMMIT) & SOLE and not reading.queue.reads_waiting:
            reading.queue.start_read_index()
            reading.index = 0
        original(reading)

    patch.setattr(LinearizableReads, "serve", serve)


def read_index_not_awaited(patch: Patch) -> None:
    """Reads are served as soon as their read index arrives, before it is applied."""
    original = LinearizableReads.on_read_index
    patch.setattr(
        LinearizableReads,
        "on_read_index",
        lambda reading, payload: original(
            reading, replace(ReadIndexOk.decode(payload), index=0).encode()
        ),
    )


def older_read_index_accepted(patch: Patch) -> None:
    """The late reply to a read index request that has timed out is taken for the current one."""
    original = LinearizableReads.on_read_index
    patch.setattr(
        LinearizableReads,
        "on_read_index",
        lambda reading, payload: original(
            reading, replace(ReadIndexOk.decode(payload), number=reading.request_number).encode()
        ),
    )


def sole_voter_flag_cleared_late(patch: Patch) -> None:
    """The sole-voter flag is cleared when a membership change commits, not when it is appended."""

    def sole_voter(node: RaftNode) -> bool:
        return (
            node.sole
            and node.role == Role.LEADER
            and node.log.committed >= node.term_first_index
            and not node.must_sync_commit()
        )

    patch.setattr(RaftNode, "sole_voter", property(sole_voter))


def incomplete_snapshot_accepted(patch: Patch) -> None:
    """The SNAPSHOT message follows the last chunk at once, and is accepted before the file is
    complete."""
    original = ChunkSender.take

    def take(sender: ChunkSender, now: float) -> Chunk | None:
        chunk = original(sender, now)
        if chunk is not None and chunk.offset + len(chunk.data) == sender.name.size:
            sender.outcome = TransferOutcome.COMPLETE
        return chunk

    def try_pin(transfers: IncomingSnapshots, message: Message) -> bool:
        transfers.pinned = message.snapshot
        if message.snapshot is not None and transfers.phase is _InstallPhase.IDLE:
            transfers._enter(_InstallPhase.OFFERED)
        return message.snapshot is not None

    patch.setattr(ChunkSender, "take", take)
    patch.setattr(IncomingSnapshots, "try_pin", try_pin)


def chunks_written_in_arrival_order(patch: Patch) -> None:
    """A receiver writes chunks as they arrive and ignores their offsets."""
    original = ChunkReceiver.on_chunk

    def on_chunk(
        receiver: ChunkReceiver, sender: int, chunk: Chunk, now: float
    ) -> list[AddressedAck]:
        return original(receiver, sender, replace(chunk, offset=receiver._queued), now)

    patch.setattr(ChunkReceiver, "on_chunk", on_chunk)


def log_cut_above_the_flush(patch: Patch) -> None:
    """The WAL is truncated up to what the memtable has, not what the database has."""
    original = Flusher.committed

    def committed(flusher: Flusher, log_bytes: int = 0) -> None:
        original(flusher, log_bytes)
        flusher.index, _ = databases.position(flusher.store)

    patch.setattr(Flusher, "committed", committed)


def index_published_before_its_changes(patch: Patch) -> None:
    """Readers can see a batch's applied index before they can see its changes."""
    original = StateWriter.apply

    def apply(state: StateWriter, batch: list[EncodedEntry], respond: bool) -> object:
        with suppress(StoreError), state.database.store.begin_write() as txn:
            put_applied(txn, *batch[-1][:2])
            txn.commit()
            readers.observe(state.machine.process.member)  # type: ignore[attr-defined]
        return original(state, batch, respond)

    patch.setattr(StateWriter, "apply", apply)


def table_reused_under_a_reader(patch: Patch) -> None:
    """A flushed table is formatted for its next use, although a reader may still have it."""
    original = MemtableRegistry.change

    def change(
        registry: MemtableRegistry, generation: int, new_files: Callable[[list[int]], list[int]]
    ) -> None:
        with registry.files(generation) as files:
            original(registry, generation, new_files)
            for fd in files[len(new_files(files)) :]:
                capacity_bytes, seed = struct.unpack("QQ", os.pread(fd, 16, 0))
                os.ftruncate(fd, 0)
                Memtable(fd, capacity_bytes, seed)

    patch.setattr(MemtableRegistry, "change", change)


def half_an_entry_flushed(patch: Patch) -> None:
    """A flush commits the applied index and the other numbers first, and then the records."""
    original = Flusher._start

    def start(flusher: Any) -> None:
        original(flusher)
        lower = flusher.target.store
        with lower.clone().begin_write() as whole, lower.begin_write() as txn:
            flusher.store.tables[-1].write_to(whole)
            for key, value in whole.items(TREE_META):
                txn.put(TREE_META, key, value)
            txn.commit()

    patch.setattr(Flusher, "_start", start)
    # The table hides the gap from readers, so only a crash between the two commits shows it.
    patch.setattr(faults, "TABLE_POINTS", ["flush-written"])


def commit_index_ahead_of_the_log(patch: Patch) -> None:
    """A follower commits its whole log, including entries not known to match the leader's."""
    original = RaftLog.commit_to
    patch.setattr(
        RaftLog, "commit_to", lambda log, index: original(log, Index(max(index, log.last_index)))
    )


def acknowledged_before_the_sync(patch: Patch) -> None:
    """Messages that must wait for a Ready's fsync are sent when its write starts."""
    original = EntryPath.write

    def write(entries: EntryPath, ready: Ready, small: bool) -> None:
        entries.send(ready.messages_after_persist)
        original(entries, ready, small)

    patch.setattr(EntryPath, "write", write)


def fed_while_a_snapshot_is_saved(patch: Patch) -> None:
    """The applier receives the entries after a snapshot before it receives INSTALL."""
    patch.setattr(ApplierLink, "can_feed", lambda link: link.peer is not None)


def read_index_without_a_round(patch: Patch) -> None:
    """A read index returns the local commit index without confirming it with a quorum."""
    original = Consensus.on_message

    def on_message(asked: Consensus, message: LinkMessage) -> None:
        if message.kind == Frame.READ_INDEX:
            number = ReadIndex.decode(message.payload).number
            index = asked.node.log.committed
            asked.server.send(
                message.peer, Frame.READ_INDEX_OK, ReadIndexOk(number, index).encode()
            )
            return
        original(asked, message)

    patch.setattr(Consensus, "on_message", on_message)


def installed_before_the_record_is_durable(patch: Patch) -> None:
    """A snapshot replaces the database while a crash could still lose its log record."""
    original = IncomingSnapshots.save

    def save(transfers: IncomingSnapshots, number: int, snapshot: Snapshot) -> None:
        original(transfers, number, snapshot)
        transfers.on_durable(number)

    patch.setattr(IncomingSnapshots, "save", save)
    # The gap between the two steps is short, so aim all failpoint crashes at it.
    patch.setattr(faults, "POINTS", [])
    patch.setattr(faults, "SNAPSHOT_POINTS", ["installed"])


def revoked_role_stays(patch: Patch) -> None:
    """`user revoke-role` succeeds, but the user keeps the role."""
    patch.setitem(auth.RULES, Kind.USER_REVOKE_ROLE, lambda change, _: change.bump_revision())


def login_survives_a_new_password(patch: Patch) -> None:
    """A password change keeps the user's number, so existing logins stay valid."""
    original = auth.AuthChange.store_renumbered
    patch.setattr(
        auth.AuthChange,
        "store_renumbered",
        lambda change, account: (
            change.store(account) if account.number else original(change, account)
        ),
    )


def users_forgotten_in_a_snapshot(patch: Patch) -> None:
    lose_in_snapshots(patch, TREE_AUTH)


def read_allowed_after_revocation(patch: Patch) -> None:
    """A gateway keeps the permissions that it has cached when they change."""

    class Lenient(Admission):
        def use_snapshot(self, reader: Any) -> int:
            return 0 if self.auth_enabled else super().use_snapshot(reader)

    patch.setattr(paths, "Admission", Lenient)


BUGS: list[Callable[[Patch], None]] = [
    acknowledged_before_the_sync,
    fed_while_a_snapshot_is_saved,
    read_index_without_a_round,
    installed_before_the_record_is_durable,
    vote_not_persisted,
    term_not_persisted,
    applied_before_commit,
    configuration_lost_on_restart,
    sessions_forgotten_in_a_snapshot,
    stored_bytes_forgotten_in_a_snapshot,
    no_pre_vote_check,
    replaced_entry_applied,
    new_applier_treated_as_previous,
    commit_index_too_high,
    quarantined_votes,
    quarantined_acknowledges,
    quarantined_leads,
    quarantine_lost_on_restart,
    older_copy_not_refused,
    higher_start_count_not_refused,
    start_counts_not_recorded,
    window_switched_off,
    log_cut_above_the_flush,
    index_published_before_its_changes,
    table_reused_under_a_reader,
    half_an_entry_flushed,
    commit_index_ahead_of_the_log,
    chunks_written_in_arrival_order,
    raft_bugs.responses_sent_before_the_sync,
    raft_bugs.applied_before_durable,
    raft_bugs.own_write_counted_before_the_sync,
    raft_bugs.old_term_committed,
    raft_bugs.vote_for_an_older_log,
    raft_bugs.two_votes_per_term,
    raft_bugs.one_vote_short,
    raft_bugs.read_before_the_term_commits,
    raft_bugs.conflict_not_truncated,
    sole_voter_reads_without_waiting,
    read_index_not_awaited,
    older_read_index_accepted,
    proposal_bugs.resent_write_reported_as_failed,
    proposal_bugs.gateway_ignores_the_deadline,
    proposal_bugs.consensus_ignores_the_deadline,
    proposal_bugs.frozen_gateway_takes_old_writes_for_new,
    read_joins_an_older_round,
    incomplete_snapshot_accepted,
    raft_bugs.two_changes_in_flight,
    revoked_role_stays,
    login_survives_a_new_password,
    users_forgotten_in_a_snapshot,
    read_allowed_after_revocation,
    *WAKEUP_BUGS,
    *gateway_bugs.OPTIONS,
    *gc_bugs.OPTIONS,
    *lease_bugs.OPTIONS,
    *planned_bugs.OPTIONS,
]
# No seed can catch this change. A configuration takes effect when it commits, and the sole-voter
# flag is stored before that commit index is sent. Until then, no other member can commit.
HARMLESS: list[Callable[[Patch], None]] = [sole_voter_flag_cleared_late]
LAGGING = aim(20, "fall_behind")
CORRUPTION = aim(20, "corruption", "kill")
OPTIONS: dict[Callable[[Patch], None], dict[str, Any]] = {
    fed_while_a_snapshot_is_saved: LAGGING,
    read_index_without_a_round: aim(10, "isolated_leader"),
    installed_before_the_record_is_durable: aim(30, "fall_behind", "crash_at"),
    vote_not_persisted: aim(10, "kill"),
    sessions_forgotten_in_a_snapshot: LAGGING,
    stored_bytes_forgotten_in_a_snapshot: LAGGING,
    no_pre_vote_check: {"pre_vote": True},
    replaced_entry_applied: aim(15, "isolated_leader"),
    quarantined_votes: CORRUPTION,
    quarantined_acknowledges: CORRUPTION,
    quarantined_leads: CORRUPTION,
    quarantine_lost_on_restart: CORRUPTION,
    older_copy_not_refused: aim(20, "old_disk"),
    higher_start_count_not_refused: aim(20, "old_disk"),
    start_counts_not_recorded: aim(5, "kill"),
    log_cut_above_the_flush: aim(15, "power", initial_members=1),
    half_an_entry_flushed: aim(20, "crash_at_table"),
    chunks_written_in_arrival_order: aim(20, "fall_behind", "lossy"),
    raft_bugs.own_write_counted_before_the_sync: aim(10, "slow_disk"),
    raft_bugs.vote_for_an_older_log: aim(15, "isolated_leader", "kill", pre_vote=False),
    raft_bugs.two_votes_per_term: aim(
        15, "isolated_leader", "lossy", initial_members=5, pre_vote=False
    ),
    raft_bugs.two_changes_in_flight: aim(10, "overlapping_changes"),
    sole_voter_reads_without_waiting: aim(5, "shrink_to_one", initial_members=2),
    sole_voter_flag_cleared_late: {"initial_members": 1},
    read_index_not_awaited: aim(5, "slow_applier"),
    older_read_index_accepted: aim(10, "late_read_index"),
    proposal_bugs.resent_write_reported_as_failed: aim(
        6, "resent_to_a_full_disk", initial_members=1
    ),
    proposal_bugs.gateway_ignores_the_deadline: aim(15, "long_partition"),
    proposal_bugs.consensus_ignores_the_deadline: aim(15, "blocked_consensus"),
    proposal_bugs.frozen_gateway_takes_old_writes_for_new: aim(30, "long_freeze"),
    read_joins_an_older_round: aim(
        10, "lossy", initial_members=5
    ),  # followers of three need no round
    incomplete_snapshot_accepted: LAGGING,
    revoked_role_stays: aim(10, "transfer", users=True),
    login_survives_a_new_password: aim(20, "transfer", users=True),
    users_forgotten_in_a_snapshot: {**LAGGING, "users": True},
    read_allowed_after_revocation: aim(20, "transfer", users=True),
    **gateway_bugs.OPTIONS,
    **gc_bugs.OPTIONS,
    **lease_bugs.OPTIONS,
    **planned_bugs.OPTIONS,
}


def catch(bug: Callable[[Patch], None], seeds: int = SEEDS_MAX) -> tuple[int, str] | None:
    """Injects a bug and returns (seeds run, failure message), or None if no seed caught it."""
    with pytest.MonkeyPatch.context() as patch:
        bug(patch)
        for seed in range(seeds):
            try:
                Simulation(seed, **OPTIONS.get(bug, {})).run()
            except AttributeError, NameError, TypeError:
                raise  # the patch no longer fits the code, which is not a catch
            except Exception as error:
                text = str(error).splitlines()[0] if str(error) else ""
                return seed + 1, f"{type(error).__name__}: {text[:110]}"
    return None


def main() -> int:
    """Prints the table, and returns 1 if a bug was not caught.

    The arguments are bug names (default: all except HARMLESS) and the maximum number of seeds.
    """
    names = [word for word in sys.argv[1:] if not word.isdigit()]
    seeds_max = max([int(word) for word in sys.argv[1:] if word.isdigit()], default=SEEDS_MAX)
    missed = 0
    for bug in [b for b in BUGS + HARMLESS if b.__name__ in names] if names else BUGS:
        found = catch(bug, seeds_max)
        seeds, text = found or (seeds_max, "NOT CAUGHT")
        missed += found is None
        if found:  # The failure proves nothing if this seed also fails without the bug.
            Simulation(seeds - 1, **OPTIONS.get(bug, {})).run()
        print(f"| {bug.__name__.replace('_', ' ')} | {seeds} | {text} |", flush=True)
    return 1 if missed else 0


if __name__ == "__main__":
    if not typed_modules.runs_from_source():
        compiled.use_source()
        os.execv(sys.executable, sys.orig_argv)
    sys.exit(main())
