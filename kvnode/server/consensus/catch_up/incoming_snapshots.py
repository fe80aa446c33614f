"""Receives snapshots from the leader, and has the applier install them.

Raft sees only a SNAPSHOT message with the index and the term. The file arrives before it, in chunks
(`snapshot_transfer`), and is pinned for that message so that no other transfer replaces it. If Raft
accepts the message, its next Ready has a record for the WAL. The database is replaced only once
that record is durable. Otherwise a crash could leave a database that is ahead of its log.

    chunks -> COMPLETE -> the SNAPSHOT message (`try_pin`) -> Ready.snapshot (`save`) ->
    its record is durable (`on_durable`) -> INSTALL to the applier -> INSTALLED

Invariants:
  1. A SNAPSHOT message reaches Raft only after its file is complete, verified and durable. No other
     file replaces it until it is installed or Raft has declined it.
  2. The applier receives no entries between a snapshot's record and INSTALL.
"""

import logging
from enum import Enum, auto
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from kvnode._core.shared import connection_errors, metrics
from kvnode._core.shared.counters import APPLIED, SharedCounters
from kvnode.base.failpoint import hit
from kvnode.base.integer_types import Index
from kvnode.base.system import malloc
from kvnode.base.system.repeats import Repeats
from kvnode.net.frames import Frame, Install
from kvnode.net.peers.peer_frames import Chunk, PeerFrame
from kvnode.raft.configuration import encode_configuration
from kvnode.raft.node import RaftNode
from kvnode.raft.types import Message, Snapshot
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.catch_up.snapshot_transfer import (
    AddressedAck,
    ChunkReceiver,
)
from kvnode.server.consensus.catch_up.transfer_meters import TransferMeters
from kvnode.server.consensus.member_links import MemberLinks, decoding
from kvnode.storage.layout import generation_name
from kvnode.storage.snapshot.receive import (
    ChunkWritten,
    FileCompleted,
    FileFailed,
    FileOpened,
    IncomingThread,
)

if TYPE_CHECKING:
    from kvnode.server.loop import Loop
    from kvnode.storage.snapshot.folder import SnapshotFolder
    from kvnode.storage.wal.log import Log

log = logging.getLogger("consensus")


class _InstallPhase(Enum):
    """How far the installation of a received file has come.

    The usual order is IDLE, OFFERED, RECORDING, INSTALLING, and IDLE again. If Raft declines the
    file, OFFERED leads back to IDLE, or to INSTALLING if the file can repair a corrupt database.
    A process that finds an unfinished installation in the log goes from IDLE to INSTALLING.
    """

    IDLE = auto()  # nothing is being installed, so a file may be received
    OFFERED = auto()  # Raft has the SNAPSHOT message, and decides in this turn
    RECORDING = auto()  # the snapshot's record is in the WAL, but is not durable yet
    INSTALLING = auto()  # the applier has yet to send INSTALLED


class _LogRecord(NamedTuple):
    """A snapshot's record in the WAL."""

    ready_number: int
    snapshot_index: Index


class IncomingSnapshots:
    """Receives and installs one snapshot at a time."""

    def __init__(
        self,
        loop: Loop,
        node: RaftNode,
        wal: Log,
        members: MemberLinks,
        applier: ApplierLink,
        counters: SharedCounters,
        folder: SnapshotFolder,
    ) -> None:
        self.loop = loop
        self.node = node
        self.wal = wal
        self.members = members
        self.applier = applier
        self.counters = counters
        self.folder = folder

        self.thread: IncomingThread | None = None
        self.receiver: ChunkReceiver | None = None
        self.incoming_index = 0  # of the partial or complete file on disk, or 0
        self.phase = _InstallPhase.IDLE
        self.wants_turn = False
        self.accepts_repair = True
        self.pinned: Snapshot | None = None  # what this process has offered to Raft
        self.unsynced_record: _LogRecord | None = None  # set while RECORDING
        self.repeats = Repeats()  # the leader offers a refused file again every second
        self.meters = TransferMeters(
            loop.clock_us,
            running=metrics.SNAPSHOT_RECEIVING,
            successes=metrics.SNAPSHOTS_RECEIVED,
            failures=metrics.SNAPSHOT_RECEIVE_FAILURES,
            duration=metrics.SNAPSHOT_RECEIVE_TIME,
        )
        members.handlers[PeerFrame.CHUNK] = decoding(Chunk.decode, self.on_chunk)

    def open(self, applied: int) -> None:
        """Clean up after the previous process. `applied` is the database's index."""
        self.incoming_index = self.folder.clean_up(applied)

    def close(self) -> None:
        """Stop the receiving thread. A partly received file stays on disk."""
        if self.thread is not None:
            self.thread.close()

    def _enter(self, phase: _InstallPhase) -> None:
        self.phase = phase
        self.wants_turn = phase in (_InstallPhase.OFFERED, _InstallPhase.RECORDING)

    def on_tick(self) -> None:
        """Delete a file that is no longer useful."""
        is_overtaken = 0 < self.incoming_index <= self.counters.get(APPLIED)
        if is_overtaken and self.phase is _InstallPhase.IDLE and not self.applier.quarantined:
            self.discard()

    def on_chunk(self, member: int, chunk: Chunk) -> None:
        receiver = self.start_receiver()
        self.send_acks(receiver.on_chunk(member, chunk, self.loop.clock_us() / 1e6))
        if receiver.name is not None:
            self.incoming_index = receiver.name.index

    def start_receiver(self) -> ChunkReceiver:
        """Return the receiver, creating it and its disk thread on first use."""
        if self.receiver is None:
            self.thread = self.folder.incoming()
            self.receiver = ChunkReceiver(self.thread, self.is_wanted)
            self.loop.add(self.thread.fileno(), self.on_disk_events)
        return self.receiver

    def set_accepts_repair(self, accepts_repair: bool) -> None:
        """Say whether a snapshot is wanted in quarantine."""
        self.accepts_repair = accepts_repair

    def is_wanted(self, index: int) -> bool:
        """Return whether a snapshot at `index` should be received.

        No snapshot is wanted during an installation, even if that began before a restart. A new
        transfer would delete the file that is being installed.
        """
        if self.phase is not _InstallPhase.IDLE:
            return False
        if self.applier.quarantined:
            # Clients may have seen the state up to `floor`, and its revision must not go back.
            return self.accepts_repair and index >= self.applier.floor
        return index > self.node.released  # up to there, the applier can use the log

    def discard(self) -> None:
        """Delete a received or partial snapshot that the applied state has overtaken."""
        receiver = self.start_receiver()
        applied = self.counters.get(APPLIED)
        assert self.thread is not None
        self.incoming_index = 0
        receiver.release()
        self.meters.end_all(succeeded=False)
        self.thread.discard(max(applied, self.node.released))

    def on_disk_events(self) -> None:
        """Handle the results of the disk thread."""
        assert self.thread is not None and self.receiver is not None
        events = self.thread.poll()
        for event, following in pairwise([*events, None]):
            match event:
                case FileOpened(name, received, is_complete):
                    self.meters.end_all(succeeded=False)  # this file replaces any earlier one
                    if not is_complete:
                        self.meters.start(self.receiver.sender)
                    acks = self.receiver.on_opened(name, received, is_complete)
                    fields = {"index": name.index, "bytes": name.size, "here": received}
                    if self.repeats.should_log(event):
                        connection_errors.log.info("receiving a snapshot", extra={"fields": fields})
                case ChunkWritten(name, received):
                    acks = self.receiver.on_written(name, received)
                    if isinstance(following, ChunkWritten) and following.name == name:
                        continue  # the next acknowledgement covers this one
                case FileCompleted(name):
                    self.meters.end_all(succeeded=True)
                    acks = self.receiver.on_finished(name)
                    malloc.trim()  # returns the chunks' memory to the system
                    log.info(
                        "a snapshot was received, verified and fsynced",
                        extra={"fields": {"index": name.index, "bytes": name.size}},
                    )
                case FileFailed(name, why, lacks_space):
                    self.meters.end_all(succeeded=False)
                    acks = self.receiver.on_broken(name)
                    if self.repeats.should_log(why):
                        connection_errors.log.error("a snapshot could not be received: %s", why)
                    if lacks_space:
                        self.applier.send(Frame.FREE_SPACE, b"")  # for the next attempt
            self.send_acks(acks)

    def send_acks(self, acks: list[AddressedAck]) -> None:
        """Send CHUNK_ACK frames. If one is lost, the sender asks for the offset again."""
        for member, ack in acks:
            self.members.send(member, PeerFrame.CHUNK_ACK, ack.encode(), urgent=True)

    def try_pin(self, message: Message) -> bool:
        """Pin the file for a SNAPSHOT message. Return whether Raft may handle the message."""
        snapshot = message.snapshot
        receiver = self.receiver
        if snapshot is None or receiver is None or self.pinned is not None:
            return False
        if not receiver.holds(snapshot.index, snapshot.term):
            return False
        receiver.pin()
        self.pinned = snapshot
        if self.phase is _InstallPhase.IDLE:
            self._enter(_InstallPhase.OFFERED)
        return True

    def end_turn(self, durable_number: int) -> None:
        """Continue after all Readies of a turn. Those up to `durable_number` have been fsynced."""
        self.on_durable(durable_number)
        if self.phase is _InstallPhase.OFFERED:
            self.on_declined()

    def on_declined(self) -> None:
        """Handle a pinned file that Raft has declined.

        If the log is complete and only the state is corrupt, the file replaces just the state.
        Otherwise the message may be from a deposed leader, and the file is kept until the applied
        state overtakes it.
        """
        assert self.receiver is not None and self.pinned is not None
        if self.can_repair_with(self.pinned):
            self._enter(_InstallPhase.INSTALLING)
            hit("repair-install")
            self.applier.send(Frame.INSTALL, Install(self.pinned.index, self.pinned.term).encode())
        else:
            self._enter(_InstallPhase.IDLE)
            self.pinned = None
            self.receiver.unpin()

    def can_repair_with(self, snapshot: Snapshot) -> bool:
        """Return whether a quarantined applier runs, and the snapshot matches the committed log."""
        return (
            self.applier.quarantined
            and self.applier.peer is not None
            and self.applier.floor <= snapshot.index <= self.node.log.committed
            and self.node.log.matches(snapshot.index, snapshot.term)
        )

    def save(self, number: int, snapshot: Snapshot) -> None:
        """Write the record for the snapshot of Ready `number` to the WAL."""
        assert self.pinned is not None
        self.wal.save_snapshot(
            snapshot.index,
            snapshot.term,
            encode_configuration(snapshot.configuration),
            snapshot.configuration_index,
            generation_name(snapshot.index, snapshot.term),
        )
        self._enter(_InstallPhase.RECORDING)
        self.unsynced_record = _LogRecord(number, snapshot.index)
        self.applier.pause()
        hit("snapshot-saved")

    def on_durable(self, number: int) -> None:
        """Start the installation if the Readies up to `number` include the snapshot's record."""
        record = self.unsynced_record
        if record is None or record.ready_number > number:
            return
        self._enter(_InstallPhase.INSTALLING)
        self.unsynced_record = None
        self.applier.unpause()
        hit("snapshot-durable")
        # With 0, the applier counts as lacking the snapshot, so INSTALL is sent.
        self.resume_applier(applied=0)
        self.applier.resume_after(record.snapshot_index)

    def resume_applier(self, applied: int) -> int:
        """Send INSTALL if the applier lacks the WAL's snapshot. Return the index it resumes at."""
        state = self.wal.state
        if state.snapshot_index <= applied:
            if self.phase is _InstallPhase.INSTALLING:
                self.end_installation()  # the applier exited before it could send INSTALLED
            return applied
        position = state.snapshot_index, state.snapshot_term
        if self.applier.quarantined and not self.folder.is_ready(*position):
            self.end_installation()  # the file is gone, so the leader will send another
        elif self.phase is not _InstallPhase.RECORDING:
            self._enter(_InstallPhase.INSTALLING)
            if self.applier.send(Frame.INSTALL, Install(*position).encode()):
                hit("snapshot-install")
        return state.snapshot_index

    def on_installed(self, payload: bytes) -> None:
        """Handle INSTALLED: the received snapshot is now the database's current generation."""
        self.end_installation()
        self.node.on_applied(Index(Install.decode(payload).index))

    def end_installation(self) -> None:
        """End the installation, so that another file can be received."""
        if self.phase is not _InstallPhase.RECORDING:  # only `on_durable` ends that phase
            self._enter(_InstallPhase.IDLE)
        self.incoming_index = 0
        if self.pinned is not None:
            assert self.receiver is not None and self.thread is not None
            self.pinned = None
            self.receiver.release()
            self.thread.forget()
