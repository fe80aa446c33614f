"""Sends snapshots to members that lag, and receives them from the leader.

The applier creates the files. The transfer protocol is in `snapshot_transfer`.

Sending:   `want` -> SNAPSHOT_MAKE to the applier, unless a recent file exists -> chunks ->
           COMPLETE -> Raft's SNAPSHOT message -> `Node.report_snapshot`
Receiving: chunks -> COMPLETE -> the SNAPSHOT message (`may_step`) -> Ready.snapshot (`save`) ->
           its record is durable (`on_durable`) -> INSTALL to the applier -> INSTALLED

Invariants:
  1. A SNAPSHOT message reaches Raft only after its file is complete, verified and durable. No other
     file replaces it until it is installed or Raft has declined it.
  2. The applier receives no entries between a snapshot's record and INSTALL.
  3. Each request to `want` is reported to Raft once, unless this member loses leadership.
  4. While a file is created or sent, the log is kept from its index on, within `log_retention`'s
     limit.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from kvnode._core.shared import connection_errors, metrics
from kvnode._core.shared.counters import APPLIED, SharedCounters
from kvnode._core.shared.meters import Counter, Gauge, Histogram, peer_series
from kvnode.base.errors import DiskError
from kvnode.base.failpoint import hit
from kvnode.base.integer_types import Index, MemberID
from kvnode.base.limits import SNAPSHOT_CHUNK_BYTES, SNAPSHOT_FILES_MAX
from kvnode.base.system.clock import random_u64
from kvnode.net.frames import Frame, Install, SnapshotMade, SnapshotMake
from kvnode.net.peers.peer_frames import Chunk, ChunkAck, PeerFrame
from kvnode.raft.configuration import encode_configuration
from kvnode.raft.errors import CompactedError
from kvnode.raft.node import Node
from kvnode.raft.types import Message, Role, Snapshot
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.catch_up.snapshot_transfer import (
    SETBACKS_MAX,
    Outcome,
    Receiver,
    Response,
    Sender,
)
from kvnode.server.consensus.member_links import MemberLinks, decoding
from kvnode.storage.snapshot.file_format import FileName, generation_name
from kvnode.storage.snapshot.receive import Begun, Broken, Finished, IncomingThread, Written

if TYPE_CHECKING:
    from kvnode.server.loop import Loop
    from kvnode.server.process import Start
    from kvnode.storage.log.log import Log
    from kvnode.storage.snapshot.folder import SnapshotFolder
    from kvnode.storage.snapshot.send import OutgoingFile

log = logging.getLogger("consensus")

KEEP_SECONDS = 10.0  # an unused file is kept this long for the next member that needs it
SILENT_SECONDS = 3.0  # after this long without contact, a receiver gets no extra log kept
MAKE_SECONDS = 3.0  # the minimum pause before the applier is asked for another file

# Transfers in progress, successes, failures, and durations.
SEND_METERS = (
    metrics.SNAPSHOT_SENDING,
    metrics.SNAPSHOTS_SENT,
    metrics.SNAPSHOT_SEND_FAILURES,
    metrics.SNAPSHOT_SEND_TIME,
)
RECEIVE_METERS = (
    metrics.SNAPSHOT_RECEIVING,
    metrics.SNAPSHOTS_RECEIVED,
    metrics.SNAPSHOT_RECEIVE_FAILURES,
    metrics.SNAPSHOT_RECEIVE_TIME,
)


@dataclass(eq=False)
class _File:
    file: OutgoingFile
    snapshot: Snapshot
    used_at: float


class _Phase(Enum):
    """How far the installation of a received file has come.

    The usual order is IDLE, OFFERED, RECORDING, INSTALLING, and IDLE again. If Raft declines the
    file, OFFERED leads back to IDLE, or to INSTALLING if the file can repair a damaged database.
    A process that finds an unfinished installation in the log goes from IDLE to INSTALLING.
    """

    IDLE = auto()  # nothing is being installed, so a file may be received
    OFFERED = auto()  # Raft has the SNAPSHOT message, and decides in this turn
    RECORDING = auto()  # the snapshot's record is in the log, but is not durable yet
    INSTALLING = auto()  # the applier has yet to send INSTALLED


class _Record(NamedTuple):
    """A snapshot's record in the log."""

    ready_number: int
    snapshot_index: Index


class _TransferMeters:
    """Updates the per-member metrics for transfers in one direction."""

    def __init__(
        self, rows: tuple[Gauge, Counter, Counter, Histogram], clock_us: Callable[[], int]
    ) -> None:
        self.clock_us = clock_us
        self.running, self.good, self.bad, self.duration = rows
        self.started_us: dict[int, int] = {}

    def start(self, member: int) -> None:
        self.started_us[member] = self.clock_us()
        self.running.set(1, peer_series(member))

    def end(self, member: int, good: bool) -> None:
        elapsed_us = self.clock_us() - self.started_us.pop(member)
        series = peer_series(member)
        self.running.set(0, series)
        (self.good if good else self.bad).add(1, series)
        if good:
            self.duration.observe(elapsed_us * 1000, series=series)

    def end_all(self, good: bool) -> None:
        for member in list(self.started_us):
            self.end(member, good)


class SnapshotTransfers:
    """The outgoing and incoming snapshot transfers of one member."""

    def __init__(
        self,
        start: Start,
        loop: Loop,
        node: Node,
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

        self.waiting: set[int] = set()  # members that need a file
        self.transfers: dict[int, tuple[Sender, _File]] = {}
        self.files: list[_File] = []
        self.making = 0  # id of the file that the applier was asked to create
        self.database_bytes = 0  # about the size that this file will have
        self.not_before = 0.0  # when the applier may be asked for another file
        self.fed: dict[int, int] = {}  # file size for each receiver that has not caught up yet
        self.rate = start.config.snapshot_send_rate_bytes
        self.chunk_bytes = SNAPSHOT_CHUNK_BYTES
        self.scheduled: set[int] = set()  # members with a timer for their next chunk
        self.floors: dict[int, int] = {}  # the lowest useful index for each quarantined member
        self.sending = _TransferMeters(SEND_METERS, loop.clock_us)

        self.thread: IncomingThread | None = None
        self.receiver: Receiver | None = None
        self.incoming_index = 0  # of the partial or complete file on disk, or 0
        self.phase = _Phase.IDLE
        self.claimed: Snapshot | None = None  # what this process has offered to Raft
        self.unsynced_record: _Record | None = None  # set while RECORDING
        self.receiving = _TransferMeters(RECEIVE_METERS, loop.clock_us)
        members.handlers[PeerFrame.CHUNK] = decoding(Chunk.decode, self.on_chunk)
        members.handlers[PeerFrame.CHUNK_ACK] = decoding(ChunkAck.decode, self.on_ack)

    def open(self, applied: int) -> None:
        """Clean up after the previous process. `applied` is the database's index."""
        self.incoming_index = self.folder.clean_up(applied)

    def close(self) -> None:
        """Stop the receiving thread. A partly received file stays on disk."""
        if self.thread is not None:
            self.thread.close()

    @property
    def now(self) -> float:
        return self.loop.clock_us() / 1e6

    # --- sending --------------------------------------------------------------------------------

    def want(self, members: Iterable[int]) -> None:
        """Handle `Ready.snapshot_requests`."""
        self.waiting.update(members)
        self.serve()

    def serve(self) -> None:
        """Start sending an existing file to the waiting members, or request a new file."""
        if not self.waiting:
            return
        now = self.now
        found = self.usable(max([self.floors.get(m, 0) for m in self.waiting]))
        if found is not None:
            members, self.waiting = self.waiting, set()
            file = found.file
            for member in members:
                sender = Sender(file.name, file.read, now, self.rate, self.chunk_bytes)
                self.transfers[member] = sender, found
                self.sending.start(member)
                self.fed[member] = file.name.size
                log.info(
                    "sending a snapshot to a member",
                    extra={
                        "fields": {
                            "member": f"{member:x}",
                            "index": found.snapshot.index,
                            "bytes": file.name.size,
                        }
                    },
                )
            for member in members:
                self.pump(member)
        elif not self.making and self.applier.peer is not None and now >= self.not_before:
            self.making = random_u64() or 1
            self.applier.send(Frame.SNAPSHOT_MAKE, SnapshotMake(self.making, self.rate).encode())

    def usable(self, floor: int) -> _File | None:
        """Return the newest file at or above index `floor` that the log can continue from."""
        first = max(self.wal.first_index, floor + 1)
        good = [f for f in self.files if f.snapshot.index + 1 >= first]
        return max(good, key=lambda f: f.snapshot.index, default=None)

    def on_made(self, payload: bytes) -> None:
        """Handle SNAPSHOT_MADE: the applier has written a file, or has failed (index 0)."""
        made = SnapshotMade.decode(payload)
        file, index = made.file, made.index
        why = made.failure.decode(errors="replace")
        if file != self.making:
            self.folder.remove_outgoing(file)  # an earlier consensus process asked for it
            return
        self.making = 0
        self.not_before = self.now + MAKE_SECONDS  # even a good file may be too old for a member
        if index:
            try:
                snapshot = self.node.snapshot_at(Index(index))
                outgoing = self.folder.outgoing(FileName(index, made.term, file, made.size))
            except (CompactedError, OSError) as error:
                why = str(error)
            else:
                self.files.append(_File(outgoing, snapshot, self.now))
                self.clean_up()
                self.serve()
                return
        self.folder.remove_outgoing(file)
        log.warning(f"can't create a snapshot for lagging members: {why}")
        self.report_waiting()

    def report_waiting(self) -> None:
        """Report failure for all waiting members, so that Raft requests their snapshots again."""
        for member in self.waiting:
            self.node.report_snapshot(MemberID(member), delivered=False)
        self.waiting.clear()

    def on_applier_gone(self) -> None:
        """Delete the file that the applier had not finished when it exited."""
        if self.making:
            self.folder.remove_outgoing(self.making)
            self.making = 0
            self.report_waiting()

    def on_ack(self, member: int, ack: ChunkAck) -> None:
        if member in self.transfers:
            sender, _ = self.transfers[member]
            sender.on_ack(ack, self.now)
            self.pump(member)

    def pump(self, member: int) -> None:
        """Send at most one chunk, so that entries and heartbeats can pass before the next."""
        self.scheduled.discard(member)
        if member not in self.transfers:
            return
        sender, file = self.transfers[member]
        now = file.used_at = self.now
        if sender.outcome != Outcome.RUNNING:
            self.finish(member, sender, file)
            return
        try:
            chunk = sender.take(now)
        except (OSError, DiskError) as error:
            log.error(str(error))
            self.drop(file)
            return
        if chunk is not None:
            if not self.members.send(member, PeerFrame.CHUNK, chunk.encode()):
                sender.not_sent(chunk)
                return  # the next tick tries again
            hit("snapshot-chunk")
        due = sender.due_in(now)
        more = due > 0 if chunk is None else bool(chunk.data)
        if more and member not in self.scheduled:
            self.scheduled.add(member)
            self.loop.after(due, lambda: self.pump(member))

    def finish(self, member: int, sender: Sender, file: _File) -> None:
        """Report the outcome of a transfer to Raft, which sends SNAPSHOT if it succeeded."""
        del self.transfers[member]
        delivered = sender.outcome == Outcome.COMPLETE
        if delivered:
            # Send the current configuration, which includes members that joined after the copy.
            snapshot = file.snapshot._replace(
                configuration=self.node.configuration,
                configuration_index=self.node.configuration_index,
            )
            hit("snapshot-sent")
            delivered = self.node.send_snapshot(MemberID(member), snapshot)
        elif sender.setbacks > SETBACKS_MAX:
            self.drop(file)
        self.sending.end(member, delivered)
        self.node.report_snapshot(MemberID(member), delivered)
        log.info(
            "a snapshot transfer has ended",
            extra={
                "fields": {
                    "member": f"{member:x}",
                    "index": file.snapshot.index,
                    "delivered": delivered,
                    "sent-bytes": sender.sent_bytes,
                }
            },
        )

    def drop(self, file: _File) -> None:
        """Delete a file and fail its transfers, so that Raft requests them again."""
        for member in [m for m, (_, used) in self.transfers.items() if used is file]:
            del self.transfers[member]
            self.sending.end(member, good=False)
            self.node.report_snapshot(MemberID(member), delivered=False)
        if file in self.files:
            self.files.remove(file)
            file.file.remove()

    def clean_up(self) -> None:
        """Delete unused files when they are old or when there are too many."""
        in_use = {file for _, file in self.transfers.values()}
        for file in list(self.files):
            old = self.now - file.used_at > KEEP_SECONDS or len(self.files) > SNAPSHOT_FILES_MAX
            if old and file not in in_use:
                self.drop(file)

    def keep_from(self, flushed: int) -> int:
        """Return the first log index that is needed after the files being created or sent."""
        if self.making:
            return min(flushed, self.wal.first_index)
        using = [file.snapshot.index for _, file in self.transfers.values()]
        return min([flushed, *using])

    def log_bytes(self, needs: Mapping[int, int], near: int) -> int:
        """Return how many bytes of log to keep for members that are sent a snapshot.

        A member counts until it goes silent or needs no index below `near`. If the log did not
        cover the writes during a long transfer, the member would need one snapshot after another.
        """
        self.fed = {
            member: size
            for member, size in self.fed.items()
            if (member in self.transfers or needs.get(member, near) < near)
            and self.members.seen_within(member, SILENT_SECONDS)
        }
        return 2 * max([self.database_bytes if self.making else 0, *self.fed.values()])

    def on_tick(self) -> None:
        """Check timeouts, and delete the files that are no longer useful."""
        is_overtaken = 0 < self.incoming_index <= self.counters.get(APPLIED)
        if is_overtaken and self.phase is _Phase.IDLE and not self.applier.quarantined:
            self.discard()
        if not (self.waiting or self.transfers or self.files):
            return
        if self.node.role != Role.LEADER:
            self.transfers.clear()
            self.sending.end_all(good=False)
            self.waiting.clear()
        for member, (sender, _) in list(self.transfers.items()):
            sender.tick(self.now)
            self.pump(member)
        self.clean_up()
        self.serve()

    # --- receiving ------------------------------------------------------------------------------

    def on_chunk(self, member: int, chunk: Chunk) -> None:
        receiver = self.start_receiver()
        self.send_acks(receiver.on_chunk(member, chunk, self.now))
        if receiver.name is not None:
            self.incoming_index = receiver.name.index

    def start_receiver(self) -> Receiver:
        """Return the receiver, creating it and its disk thread on first use."""
        if self.receiver is None:
            self.thread = self.folder.incoming()
            self.receiver = Receiver(self.thread, self.wanted)
            self.loop.add(self.thread.fileno(), self.on_disk_events)
        return self.receiver

    def wanted(self, index: int) -> bool:
        """Return whether a snapshot at `index` should be received.

        No snapshot is wanted during an installation, even if that began before a restart. A new
        transfer would delete the file that is being installed.
        """
        if self.phase is not _Phase.IDLE:
            return False
        if self.applier.quarantined:
            return index >= self.applier.floor
        return index > self.node.released

    def discard(self) -> None:
        """Delete a received or partial snapshot that the applied state has overtaken."""
        receiver = self.start_receiver()
        applied = self.counters.get(APPLIED)
        assert self.thread is not None
        self.incoming_index = 0
        receiver.release()
        self.receiving.end_all(good=False)
        self.thread.discard(max(applied, self.node.released))

    def on_disk_events(self) -> None:
        """Handle the results of the disk thread."""
        assert self.thread is not None and self.receiver is not None
        events = self.thread.poll()
        for event, following in pairwise([*events, None]):
            match event:
                case Begun(name, received, is_complete):
                    self.receiving.end_all(good=False)  # this file replaces any earlier one
                    if not is_complete:
                        self.receiving.start(self.receiver.sender)
                    acks = self.receiver.on_opened(name, received, is_complete)
                    fields = {"index": name.index, "bytes": name.size, "here": received}
                    connection_errors.log.info("receiving a snapshot", extra={"fields": fields})
                case Written(name, received):
                    acks = self.receiver.on_written(name, received)
                    if isinstance(following, Written) and following.name == name:
                        continue  # the next acknowledgement covers this one
                case Finished(name):
                    self.receiving.end_all(good=True)
                    acks = self.receiver.on_finished(name)
                    log.info(
                        "a snapshot was received, verified and synced",
                        extra={"fields": {"index": name.index, "bytes": name.size}},
                    )
                case Broken(name, why):
                    self.receiving.end_all(good=False)
                    acks = self.receiver.on_broken(name)
                    connection_errors.log.error("a snapshot could not be received: %s", why)
            self.send_acks(acks)

    def send_acks(self, acks: list[Response]) -> None:
        """Send CHUNK_ACK frames. If one is lost, the sender probes again."""
        for member, ack in acks:
            self.members.send(member, PeerFrame.CHUNK_ACK, ack.encode(), urgent=True)

    def may_step(self, message: Message) -> bool:
        """Claim the file for a SNAPSHOT message. Return whether Raft may handle the message."""
        snapshot, receiver = message.snapshot, self.receiver
        if snapshot is None or receiver is None or self.claimed is not None:
            return False
        if not receiver.holds(snapshot.index, snapshot.term):
            return False
        receiver.claim()
        self.claimed = snapshot
        if self.phase is _Phase.IDLE:
            self.phase = _Phase.OFFERED
        return True

    def turn_ended(self) -> None:
        """Handle a claimed file that Raft has declined. Call it after all Readies of a turn.

        If the log is complete and only the state is damaged, the file replaces just the state.
        Otherwise the message may be from a deposed leader, and the file is kept until the applied
        state overtakes it.
        """
        if self.phase is _Phase.OFFERED:
            assert self.receiver is not None and self.claimed is not None
            if not self.repair(self.claimed):
                self.phase = _Phase.IDLE
                self.claimed = None
                self.receiver.unclaim()

    def repair(self, snapshot: Snapshot) -> bool:
        """Have a quarantined applier install a snapshot that matches the committed log."""
        node, applier = self.node, self.applier
        if (
            not applier.quarantined
            or applier.peer is None
            or not applier.floor <= snapshot.index <= node.log.committed
            or not node.log.matches(snapshot.index, snapshot.term)
        ):
            return False
        self.phase = _Phase.INSTALLING
        hit("repair-install")
        applier.send(Frame.INSTALL, Install(snapshot.index, snapshot.term).encode())
        return True

    def save(self, number: int, snapshot: Snapshot) -> None:
        """Write the record for the snapshot of Ready `number` to the log."""
        assert self.claimed is not None
        self.wal.save_snapshot(
            snapshot.index,
            snapshot.term,
            encode_configuration(snapshot.configuration),
            snapshot.configuration_index,
            generation_name(snapshot.index, snapshot.term),
        )
        self.phase = _Phase.RECORDING
        self.unsynced_record = _Record(number, snapshot.index)
        self.applier.installing = True
        hit("snapshot-saved")

    def on_durable(self, number: int) -> None:
        """Start the installation if the Readies up to `number` include the snapshot's record."""
        record = self.unsynced_record
        if record is None or record.ready_number > number:
            return
        self.phase = _Phase.INSTALLING
        self.unsynced_record = None
        self.applier.installing = False
        hit("snapshot-durable")
        self.resume_applier(applied=0)
        self.applier.resume_after(record.snapshot_index)

    def resume_applier(self, applied: int) -> int:
        """Send INSTALL if the applier lacks the log's snapshot. Return the index it resumes at."""
        state = self.wal.state
        if state.snapshot_index <= applied:
            if self.phase is _Phase.INSTALLING:
                self.installed()  # the applier exited before it could send INSTALLED
            return applied
        position = state.snapshot_index, state.snapshot_term
        if self.applier.quarantined and not self.folder.is_ready(*position):
            self.installed()  # the file is gone, so the leader will send another
        elif self.phase is not _Phase.RECORDING:
            self.phase = _Phase.INSTALLING
            if self.applier.send(Frame.INSTALL, Install(*position).encode()):
                hit("snapshot-install")
        return state.snapshot_index

    def on_installed(self, payload: bytes) -> None:
        """Handle INSTALLED: the received snapshot is now the database's current generation."""
        self.installed()
        self.node.on_applied(Index(Install.decode(payload).index))

    def installed(self) -> None:
        """End the installation, so that another file can be received."""
        if self.phase is not _Phase.RECORDING:  # only `on_durable` ends that phase
            self.phase = _Phase.IDLE
        self.incoming_index = 0
        if self.claimed is not None:
            assert self.receiver is not None and self.thread is not None
            self.claimed = None
            self.receiver.release()
            self.thread.forget()
