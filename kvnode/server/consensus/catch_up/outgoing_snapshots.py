"""Sends snapshots to members that lag or need a repair.

The applier creates the file. For a member in quarantine, the file must reach a minimum index
(`floors`): the one that the member had applied. Otherwise that member's clients could see the
revision go back.

Raft's own message has no data, and follows the file. The transfer protocol is in
`snapshot_transfer`.

    `want` -> SNAPSHOT_MAKE to the applier, unless a recent file exists -> chunks -> COMPLETE ->
    Raft's SNAPSHOT message -> `RaftNode.report_snapshot`

Invariants:
  1. Each request to `want` is reported to Raft once, unless this member loses leadership.
  2. While a file is created or sent, the log is kept from its index on, within `log_retention`'s
     limit.
  3. No file is created or sent while this member's state may be corrupt, and none from before is
     kept.
"""

import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvnode._core.shared import metrics
from kvnode.base.errors import DiskError
from kvnode.base.failpoint import hit
from kvnode.base.integer_types import Index, MemberID
from kvnode.base.limits import SNAPSHOT_CHUNK_BYTES, SNAPSHOT_FILES_MAX
from kvnode.base.system import malloc
from kvnode.base.system.clock import random_u64
from kvnode.net.frames import Frame, SnapshotMade, SnapshotMake
from kvnode.net.peers.peer_frames import ChunkAck, PeerFrame
from kvnode.raft.errors import LogCompactedError
from kvnode.raft.node import RaftNode
from kvnode.raft.types import Role, Snapshot
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.catch_up.snapshot_transfer import (
    SETBACKS_MAX,
    ChunkSender,
    TransferOutcome,
)
from kvnode.server.consensus.catch_up.transfer_meters import TransferMeters
from kvnode.server.consensus.member_links import ABSENT_SECONDS, MemberLinks, decoding
from kvnode.storage.snapshot.file_format import SnapshotID

if TYPE_CHECKING:
    from kvnode.server.loop import Loop
    from kvnode.storage.snapshot.folder import SnapshotFolder
    from kvnode.storage.snapshot.send import OutgoingFile
    from kvnode.storage.wal.log import Log

log = logging.getLogger("consensus")

KEEP_SECONDS = 10.0  # an unused file is kept this long for the next member that needs it
MAKE_SECONDS = 3.0  # the minimum pause before the applier is asked for another file


@dataclass(eq=False)
class _SnapshotFile:
    outgoing: OutgoingFile
    snapshot: Snapshot
    used_at: float


class OutgoingSnapshots:
    """A leader's snapshot files, and their transfers."""

    def __init__(
        self,
        rate: int,
        loop: Loop,
        node: RaftNode,
        wal: Log,
        members: MemberLinks,
        applier: ApplierLink,
        folder: SnapshotFolder,
    ) -> None:
        self.loop = loop
        self.node = node
        self.wal = wal
        self.members = members
        self.applier = applier
        self.folder = folder

        self.is_suspended = False
        self.waiting: set[int] = set()  # members that need a file
        self.transfers: dict[int, tuple[ChunkSender, _SnapshotFile]] = {}
        self.files: list[_SnapshotFile] = []
        self.requested_file: int | None = None  # the id of the file that the applier is creating
        self.database_bytes = 0  # about the size that this file will have
        self.next_request_at = 0.0  # when the applier may be asked for another file
        self.catching_up: dict[int, int] = {}  # by member: the size of the file that it got
        self.rate = rate  # in bytes per second; 0 is unlimited
        self.chunk_bytes = SNAPSHOT_CHUNK_BYTES
        self.scheduled: set[int] = set()  # members with a timer for their next chunk
        self.floors: dict[int, int] = {}  # the lowest useful index for each quarantined member
        self.meters = TransferMeters(
            loop.clock_us,
            running=metrics.SNAPSHOT_SENDING,
            successes=metrics.SNAPSHOTS_SENT,
            failures=metrics.SNAPSHOT_SEND_FAILURES,
            duration=metrics.SNAPSHOT_SEND_TIME,
        )

        members.handlers[PeerFrame.CHUNK_ACK] = decoding(ChunkAck.decode, self.on_ack)

    @property
    def now(self) -> float:
        return self.loop.clock_us() / 1e6

    def on_database_size(self, used_bytes: int) -> None:
        """Record the size in the applier's latest report."""
        self.database_bytes = used_bytes

    def offer_repair(self, member: int, applied: int) -> None:
        """Offer a quarantined member a snapshot that is not older than what it has `applied`."""
        self.floors[member] = applied
        self.node.offer_snapshot(MemberID(member))

    def on_repaired(self, member: int) -> None:
        self.floors.pop(member, None)

    def set_suspended(self, is_suspended: bool) -> None:
        """Stop or resume all snapshots (invariant 3). Members that need one keep waiting."""
        self.is_suspended = is_suspended
        if is_suspended:
            self.requested_file = None  # so `on_made` deletes it
            for file in list(self.files):
                self.drop(file)

    def want(self, members: Iterable[int]) -> None:
        """Handle `Ready.snapshot_requests`."""
        self.waiting.update(members)
        self.serve()

    def serve(self) -> None:
        """Start sending an existing file to the waiting members, or request a new file."""
        if not self.waiting or self.is_suspended:
            return
        now = self.now
        file = self.newest_usable_file(max([self.floors.get(member, 0) for member in self.waiting]))
        if file is not None:
            members = self.waiting
            self.waiting = set()
            for member in members:
                self.start_transfer(member, file, now)
            for member in members:
                self.send_chunk(member)
        elif (
            not self.requested_file
            and self.applier.peer is not None
            and now >= self.next_request_at
        ):
            self.requested_file = random_u64() or 1
            self.applier.send(
                Frame.SNAPSHOT_MAKE, SnapshotMake(self.requested_file, self.rate).encode()
            )

    def start_transfer(self, member: int, file: _SnapshotFile, now: float) -> None:
        name = file.outgoing.name
        sender = ChunkSender(name, file.outgoing.read, now, self.rate, self.chunk_bytes)
        self.transfers[member] = sender, file
        self.meters.start(member)
        self.catching_up[member] = name.size
        fields = {"member": f"{member:x}", "index": file.snapshot.index, "bytes": name.size}
        log.info("sending a snapshot to a member", extra={"fields": fields})

    def newest_usable_file(self, floor: int) -> _SnapshotFile | None:
        """Return the newest file at or above index `floor` that the log can continue from."""
        first = max(self.wal.first_index, floor + 1)
        usable = [file for file in self.files if file.snapshot.index + 1 >= first]
        return max(usable, key=lambda file: file.snapshot.index, default=None)

    def on_made(self, payload: bytes) -> None:
        """Handle SNAPSHOT_MADE: the applier has written a file, or has failed (index 0)."""
        made = SnapshotMade.decode(payload)
        file = made.file
        index = made.index
        why = made.failure.decode(errors="replace")
        if file != self.requested_file:
            self.folder.remove_outgoing(file)  # an earlier consensus process asked for it
            return
        self.requested_file = None
        # Even a good file may be too old for a member.
        self.next_request_at = self.now + MAKE_SECONDS
        if index:
            try:
                snapshot = self.node.snapshot_at(Index(index))
                outgoing = self.folder.outgoing(SnapshotID(index, made.term, file, made.size))
            except (LogCompactedError, OSError) as error:
                why = str(error)
            else:
                self.files.append(_SnapshotFile(outgoing, snapshot, self.now))
                self.clean_up()
                self.serve()
                return
        self.folder.remove_outgoing(file)
        log.warning(f"can't create a snapshot for lagging members: {why}")
        self.fail_waiting()

    def fail_waiting(self) -> None:
        """Report failure for all waiting members, so that Raft requests their snapshots again."""
        for member in self.waiting:
            self.node.report_snapshot(MemberID(member), delivered=False)
        self.waiting.clear()

    def on_applier_gone(self) -> None:
        """Delete the file that the applier had not finished when it exited."""
        if self.requested_file:
            self.folder.remove_outgoing(self.requested_file)
            self.requested_file = None
            self.fail_waiting()

    def on_ack(self, member: int, ack: ChunkAck) -> None:
        if member in self.transfers:
            sender, _ = self.transfers[member]
            sender.on_ack(ack, self.now)
            self.send_chunk(member)

    def send_chunk(self, member: int) -> None:
        """Send at most one chunk, so that entries and heartbeats can pass before the next."""
        self.scheduled.discard(member)
        if member not in self.transfers:
            return
        sender, file = self.transfers[member]
        now = self.now
        file.used_at = now
        if sender.outcome != TransferOutcome.RUNNING:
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
        is_throttled = chunk is None and due > 0
        has_sent_data = chunk is not None and bool(chunk.data)
        if (is_throttled or has_sent_data) and member not in self.scheduled:
            self.scheduled.add(member)
            self.loop.after(due, lambda: self.send_chunk(member))

    def finish(self, member: int, sender: ChunkSender, file: _SnapshotFile) -> None:
        """Report the outcome of a transfer to Raft, which sends SNAPSHOT if it succeeded."""
        del self.transfers[member]
        delivered = sender.outcome == TransferOutcome.COMPLETE
        if delivered:
            # Send the current configuration, which includes members that joined after the copy.
            snapshot = file.snapshot._replace(
                configuration=self.node.configuration,
                configuration_index=self.node.configuration_index,
            )
            hit("snapshot-sent")
            delivered = self.node.send_snapshot(MemberID(member), snapshot)
        elif sender.setbacks > SETBACKS_MAX:
            self.drop(file)  # the receiver keeps starting over, so the file may be corrupt
        self.meters.end(member, delivered)
        self.node.report_snapshot(MemberID(member), delivered)
        fields = {
            "member": f"{member:x}",
            "index": file.snapshot.index,
            "delivered": delivered,
            "sent-bytes": sender.sent_bytes,
        }
        log.info("a snapshot transfer has ended", extra={"fields": fields})

    def drop(self, file: _SnapshotFile) -> None:
        """Delete a file and fail its transfers, so that Raft requests them again."""
        for member in [receiver for receiver, (_, used) in self.transfers.items() if used is file]:
            del self.transfers[member]
            self.meters.end(member, succeeded=False)
            self.node.report_snapshot(MemberID(member), delivered=False)
        if file in self.files:
            self.files.remove(file)
            file.outgoing.remove()
            malloc.trim()  # returns the chunks' memory to the system

    def clean_up(self) -> None:
        """Delete unused files when they are old or when there are too many."""
        in_use = {file for _, file in self.transfers.values()}
        for file in list(self.files):
            old = self.now - file.used_at > KEEP_SECONDS or len(self.files) > SNAPSHOT_FILES_MAX
            if old and file not in in_use:
                self.drop(file)

    def keep_from(self, flushed: int) -> int:
        """Return the first log index that is needed after the files being created or sent."""
        if self.requested_file:
            return min(flushed, self.wal.first_index)  # that file's index is not known yet
        using = [file.snapshot.index for _, file in self.transfers.values()]
        return min([flushed, *using])

    def forget_caught_up(self, needs: Mapping[int, int], near: int) -> None:
        """Stop keeping extra log for members that are silent, or need no index below `near`.

        `needs` has the first index that each member needs.
        """
        self.catching_up = {
            member: size
            for member, size in self.catching_up.items()
            if (member in self.transfers or needs.get(member, near) < near)
            and self.members.seen_within(member, ABSENT_SECONDS)
        }

    def log_bytes(self) -> int:
        """Return how many bytes of log to keep for members that are sent a snapshot.

        If the log did not cover the writes during a long transfer, the member would need one
        snapshot after another.
        """
        next_file_bytes = self.database_bytes if self.requested_file else 0
        return 2 * max([next_file_bytes, *self.catching_up.values()])

    def on_tick(self) -> None:
        """Check timeouts, and delete the files that are no longer useful."""
        if not (self.waiting or self.transfers or self.files):
            return
        if self.node.role != Role.LEADER:
            self.transfers.clear()
            self.meters.end_all(succeeded=False)
            self.waiting.clear()
        for member, (sender, _) in list(self.transfers.items()):
            sender.tick(self.now)
            self.send_chunk(member)
        self.clean_up()
        self.serve()
