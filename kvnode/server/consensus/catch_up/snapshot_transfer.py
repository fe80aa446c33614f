"""The protocol for transferring a snapshot file, without network, disk or clock.

The sender starts with an *offset query*, a CHUNK without data. The response says how many bytes the
receiver already has. The same query resumes a transfer after a loss or a restart. It travels after
the earlier chunks, and starts a new numbered round of the transfer. Only a response of that round
shows what was lost, so a slow link causes no chunk to be sent twice.

The sender then keeps at most `chunks_max` chunks unacknowledged, until the outcome is COMPLETE. The
outcome is FAILED if the receiver is silent, makes no progress, or declines the file. The receiver
finds out what is on disk, receives the rest, and checks the file.

Invariants
 1. A chunk is written only if it continues the file and its CRC is right.
 2. COMPLETE is sent only after the file is complete, verified and durable.
 3. One file is received at a time. A newer file replaces it at once. Any other file replaces it
    only after STALE_SECONDS without a chunk.
 4. A pinned file, which Raft knows about, is not replaced until `release` or `unpin`.

Messages may be lost, repeated or reordered. `now` is monotonic time in seconds.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Protocol

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.limits import SNAPSHOT_CHUNK_BYTES, SNAPSHOT_CHUNKS_MAX
from kvnode.net.peers.peer_frames import Chunk, ChunkAck, ChunkState
from kvnode.storage.snapshot.file_format import SnapshotID

RETRY_SECONDS = 1.0  # an offset query follows chunks that are unacknowledged for this long
SILENCE_SECONDS = 20.0  # the timeout without any response
STUCK_SECONDS = 120.0  # the timeout with responses but no progress
STALE_SECONDS = 10.0
SETBACKS_MAX = 5  # how often the receiver may lose data, by a restart or a corrupt file


class TransferOutcome(Enum):
    RUNNING = 0
    COMPLETE = 1
    FAILED = 2


@dataclass
class ChunkSender:
    """Sends one file to one member. Call `take` after each ack and after `due_in` seconds."""

    name: SnapshotID
    read: Callable[[int, int], bytes]  # (offset, size)
    started: float
    rate: int = 0  # bytes per second; 0 is unlimited
    chunk_bytes: int = SNAPSHOT_CHUNK_BYTES
    chunks_max: int = SNAPSHOT_CHUNKS_MAX

    def __post_init__(self) -> None:
        self.outcome = TransferOutcome.RUNNING
        self.received = 0  # the bytes that the receiver has acknowledged
        self.sent_bytes = 0  # including repeated chunks
        self.setbacks = 0
        self._window_bytes = self.chunk_bytes * self.chunks_max
        self._probing = True
        self._round = 1
        self._offset = 0  # the offset of the next chunk
        self._contact_at = self._progress_at = self.started
        self._sent_at = self.started - RETRY_SECONDS

    def on_ack(self, ack: ChunkAck, now: float) -> None:
        name = self.name
        is_for_this_file = (ack.index, ack.term, ack.file) == (name.index, name.term, name.file)
        if not is_for_this_file or self.outcome != TransferOutcome.RUNNING:
            return
        self._contact_at = now
        if ack.state == ChunkState.COMPLETE:
            self.outcome = TransferOutcome.COMPLETE
        elif ack.state == ChunkState.UNWANTED:
            self.outcome = TransferOutcome.FAILED
        elif self._probing and ack.round == self._round:
            if ack.received != self.received:
                self._progress_at = now
            if ack.received < self.received:
                self.setbacks += 1
            if self.setbacks > SETBACKS_MAX:
                self.outcome = TransferOutcome.FAILED
            self._probing = False
            # `received` bytes are written. `arrived` includes those that still wait for the
            # receiver's disk, which need not be sent again.
            self.received = min(ack.received, self.name.size)
            self._offset = min(max(ack.arrived, ack.received), self.name.size)
        elif ack.received > self.received:
            self.received = min(ack.received, self.name.size)
            self._offset = max(self._offset, self.received)
            self._progress_at = now
            if not self._probing:
                self._sent_at = now

    def tick(self, now: float) -> None:
        """Check the timeouts, and either fail or ask for the offset again."""
        if self.outcome != TransferOutcome.RUNNING:
            return
        awaits_ack = self._offset > self.received or self.received == self.name.size
        if now - self._contact_at > SILENCE_SECONDS or now - self._progress_at > STUCK_SECONDS:
            self.outcome = TransferOutcome.FAILED
        elif awaits_ack and not self._probing and now - self._sent_at > RETRY_SECONDS:
            self._probing = True
            self._round += 1

    def take(self, now: float) -> Chunk | None:
        """Return the next chunk or offset query to send, or None if there is none now."""
        if self.outcome != TransferOutcome.RUNNING:
            return None
        index, term, file, size = self.name
        if self._probing:
            if now - self._sent_at < RETRY_SECONDS:
                return None
            self._sent_at = now
            return Chunk(index, term, file, size, offset=0, round=self._round, crc=0, data=b"")
        is_window_full = self._offset - self.received >= self._window_bytes
        if self._offset >= size or is_window_full or self.due_in(now) > 0:
            return None
        data = self.read(self._offset, min(self.chunk_bytes, size - self._offset))
        chunk = Chunk(index, term, file, size, self._offset, self._round, crc32c(data), data)
        self._offset += len(data)
        self.sent_bytes += len(data)
        self._sent_at = now
        return chunk

    def not_sent(self, chunk: Chunk) -> None:
        """Take back a chunk that the network did not accept."""
        if chunk.data:
            self.sent_bytes -= len(chunk.data)
            self._offset = chunk.offset

    def due_in(self, now: float) -> float:
        """Return the seconds until the rate limit allows the next chunk."""
        return max(0.0, self.started + self.sent_bytes / self.rate - now) if self.rate else 0.0


class IncomingFiles(Protocol):
    """The receiver's disk (storage/snapshot/receive). It works in order, in the background."""

    def begin(self, name: SnapshotID) -> None:
        """Open the file and remove any other. The result goes to `on_opened`.

        The results of earlier calls are no longer delivered.
        """

    def write(self, offset: int, data: bytes | memoryview) -> None:
        """Write a chunk. The result goes to `on_written`."""

    def finish(self) -> None:
        """Verify and fsync the file. The result goes to `on_finished`."""


class _ReceivePhase(Enum):
    OPENING = 0
    RECEIVING = 1
    CHECKING = 2
    COMPLETE = 3


AddressedAck = tuple[int, ChunkAck]


class ChunkReceiver:
    """Receives one file at a time. Its handlers return the (member, CHUNK_ACK) pairs to send.

    `wanted(index)` returns whether a snapshot at that index would be useful.
    """

    def __init__(self, disk: IncomingFiles, wanted: Callable[[int], bool]) -> None:
        self.name: SnapshotID | None = None
        self.corrupted = 0  # the number of chunks with a wrong CRC
        self.sender = 0  # the member that sent the last chunk
        self._disk = disk
        self._wanted = wanted
        self._phase = _ReceivePhase.OPENING
        self._queued = 0  # the bytes that were passed to the disk
        self._written = 0  # the bytes that the disk has written
        self._round = 0
        self._contact_at = 0.0
        self._pinned = False

    def holds(self, index: int, term: int) -> bool:
        """Return whether this snapshot is complete, verified and durable."""
        if self.name is None or self._phase != _ReceivePhase.COMPLETE:
            return False
        return (self.name.index, self.name.term) == (index, term)

    def pin(self) -> None:
        """Protect the complete file from being replaced while Raft handles it."""
        assert self._phase == _ReceivePhase.COMPLETE
        self._pinned = True

    def unpin(self) -> None:
        """Keep the file, but allow another one to replace it."""
        self._pinned = False

    def release(self) -> None:
        """Forget the file, because it was installed or is useless."""
        self._pinned = False
        self.name = None

    def on_chunk(self, sender: int, chunk: Chunk, now: float) -> list[AddressedAck]:
        """Handle a chunk or an offset query."""
        name = SnapshotID(chunk.index, chunk.term, chunk.file, chunk.size)
        if name != self.name:
            if not self._may_replace(name, now):
                ack = ChunkAck(
                    name.index,
                    name.term,
                    name.file,
                    received=0,
                    arrived=0,
                    round=chunk.round,
                    state=ChunkState.UNWANTED,
                )
                return [(sender, ack)]
            self.name = name
            self._phase = _ReceivePhase.OPENING
            self._queued = self._written = 0
            self._disk.begin(name)
        self.sender = sender
        self._contact_at = now
        self._round = chunk.round
        if self._phase == _ReceivePhase.OPENING:
            return []
        if self._phase == _ReceivePhase.RECEIVING and chunk.data and chunk.offset == self._queued:
            if crc32c(chunk.data) == chunk.crc:
                self._disk.write(chunk.offset, chunk.data)
                self._queued += len(chunk.data)
                self._finish_if_whole()
                return []
            self.corrupted += 1
        return self._ack()

    def _may_replace(self, name: SnapshotID, now: float) -> bool:
        if self._pinned or not self._wanted(name.index):
            return False
        if self.name is None or now - self._contact_at > STALE_SECONDS:
            return True
        is_newer = (name.index, name.term) > (self.name.index, self.name.term)
        return is_newer and self._phase != _ReceivePhase.CHECKING

    def _finish_if_whole(self) -> None:
        if self.name is not None and self._queued == self.name.size:
            self._phase = _ReceivePhase.CHECKING
            self._disk.finish()

    def _ack(self) -> list[AddressedAck]:
        assert self.name is not None
        state = ChunkState.COMPLETE if self._phase == _ReceivePhase.COMPLETE else ChunkState.WANTED
        ack = ChunkAck(
            self.name.index,
            self.name.term,
            self.name.file,
            received=self._written,
            arrived=self._queued,
            round=self._round,
            state=state,
        )
        return [(self.sender, ack)]

    # --- results from the disk; those for a file that has been replaced are ignored --------------

    def on_opened(self, name: SnapshotID, received: int, complete: bool) -> list[AddressedAck]:
        """Resume after the `received` bytes that were already on disk."""
        if name != self.name or self._phase != _ReceivePhase.OPENING:
            return []
        self._queued = self._written = received
        self._phase = _ReceivePhase.COMPLETE if complete else _ReceivePhase.RECEIVING
        if not complete:
            self._finish_if_whole()
        return self._ack()

    def on_written(self, name: SnapshotID, received: int) -> list[AddressedAck]:
        """Acknowledge that the first `received` bytes are written."""
        if name != self.name:
            return []
        self._written = received
        return self._ack()

    def on_finished(self, name: SnapshotID) -> list[AddressedAck]:
        """Acknowledge that the file is complete, verified and durable."""
        if name != self.name:
            return []
        self._phase = _ReceivePhase.COMPLETE
        return self._ack()

    def on_broken(self, name: SnapshotID) -> list[AddressedAck]:
        """Forget a file that was corrupt or could not be written. The sender will ask again."""
        if name == self.name:
            self.release()
        return []
