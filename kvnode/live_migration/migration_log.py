"""Receives and sends the messages of a live migration. They travel as entries of etcd's Raft log.

`MigrationLog` reads the messages from the files of this machine's etcd, and `Sender` sends them
through its API. live_migration/protocol says what they mean. The WAL also shows any fence
violation, after which etcd may have a change that the replica lacks. A number called `fence` is the
fence's log index.

etcd writes its commit index only together with a later entry. If a vote is the last entry, no
reader learns that it is committed. So `Sender` adds a no-op entry, by listing the alarms.

Invariant: a response of etcd never counts as a decision. Only the committed Raft log does. A Go
that etcd confirms may have come after an Abort, and one that times out may still be committed.
"""

import time
from collections.abc import Collection, Iterator
from queue import SimpleQueue
from threading import Thread

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.codes import Kind
from kvnode.base.errors import CorruptionError, KvnodeError, reason_of
from kvnode.base.limits import MIB
from kvnode.client.client import Client
from kvnode.etcd_files.wal import EtcdEntry, list_segments
from kvnode.etcd_files.wal_tail import LogGapError, WalTail
from kvnode.live_migration.directory import MigrationDirectory, Setup, StageRecord
from kvnode.live_migration.messages import Note, encode_message, has_effect, maybe_message
from kvnode.live_migration.protocol import Attempt, Lift, Phase, Stage

FENCED_POLL_SECONDS = 0.005
DECISION_SECONDS = 10.0
"""The migrators and `--finish` propose an abort when a fence has had no decision for this long."""
RESEND_SECONDS = 1.0
COMMIT_WAIT_SECONDS = 0.25
_QUEUE_MAX = 8
_LIST_ALARMS = b""  # an AlarmRequest in which every field has its default


class MigrationLog:
    """Follows the WAL after the index `after`, and keeps the state of the migration in `attempt`.

    All cutover attempts up to that index must have been aborted. `fence_alarms` are their alarms
    that were not cleared yet. `is_stopped` tells a method that etcd has exited, so that an
    unreadable last record is corruption, and not a write in progress.

    Errors of all methods: LogGapError, CorruptionError, OSError.
    """

    def __init__(self, setup: Setup, after: int, fence_alarms: Collection[int] = ()) -> None:
        self.tail = WalTail(setup.etcd_log, after)
        phase = Phase.ABORTED if fence_alarms else Phase.OPEN
        # There may be no fence at `after`. The index makes all attempts up to it count as aborted.
        self.attempt = Attempt(setup.member_ids, phase, frozenset(fence_alarms), fence=after)

    def read(self, is_stopped: bool = False) -> Iterator[tuple[EtcdEntry, object]]:
        """Yields the next committed entries and their messages, after adding each to `attempt`."""
        for entry in self.tail.read(is_stopped):
            if message := maybe_message(entry):
                self.attempt = self.attempt.after(entry.position, message)
            yield entry, message

    def read_all(self, is_stopped: bool = False) -> list[object]:
        """Reads to the end, and returns the messages."""
        messages: list[object] = []
        while True:
            messages += [message for _, message in self.read(is_stopped) if message]
            if self.tail.at_end:
                return messages

    def read_violation(self, fence: int, is_stopped: bool) -> str:
        """Reads to the end, and returns why kvnode must not start at this fence, or "".

        Entries without a known commit count too. For example, this etcd stores a Lift and is
        killed. The leader may have committed the Lift with that acknowledgement. A gap or
        corruption also counts, because it may hide such an entry.
        """
        try:
            self.read_all(is_stopped)
        except (LogGapError, CorruptionError) as error:
            return str(error)
        attempt = self.attempt
        for entry in self.tail.waiting:
            attempt = attempt.after(entry.position, maybe_message(entry))
        return attempt.violation_since(fence)

    def awaited_index(self) -> int:
        """Returns the index of the last message or write whose commit is still unknown, or 0."""
        newest_first = reversed(self.tail.waiting)
        return next((entry.position for entry in newest_first if has_effect(entry)), 0)


def log_checksum(setup: Setup) -> str:
    """Returns a text that changes whenever etcd logs anything. Errors: CorruptionError, OSError.

    It reads the whole newest segment, because the file's metadata would not do. etcd allocates the
    full size in advance, and a power cut can lose the time of change.
    """
    newest = list_segments(setup.etcd_log)[-1]
    crc = 0
    with newest.path.open("rb") as file:
        while data := file.read(MIB):
            crc = crc32c(data, crc)
    return f"{newest.number}-{crc:08x}"


def late_blocker(directory: MigrationDirectory, is_stopped: bool = False) -> str:
    """Returns why a member that has accepted the go must not serve after all, or "".

    For example, kvnode did not come up, so the operator started etcd again and cleared its fence.
    kvnode's directory then lacks etcd's newest writes. Errors: KvnodeError, OSError.
    """
    record = directory.read(StageRecord)
    setup = directory.read(Setup)
    if record.stage not in (Stage.GO, Stage.SWITCHED):
        return ""
    try:
        if record.log_checksum == log_checksum(setup):
            # The migrator has checked exactly this WAL. Decoding it again would take seconds,
            # while clients wait for the node to start.
            return ""
        violation = MigrationLog(setup, record.fence - 1).read_violation(record.fence, is_stopped)
    except (CorruptionError, OSError) as error:
        violation = f"its WAL can't be read: {error}"
    return violation and (
        f"etcd may have newer data ({violation}). Stop all migrators, and see "
        "docs/reference/live-migration.md#if-etcd-restarts-after-the-cutover"
    )


class Sender:
    """Sends messages on a thread, so that an etcd without a quorum delays nobody.

    A message may be lost. Call `send` after each read of the WAL, until the WAL has the message.
    """

    def __init__(self, client: Client) -> None:
        self.error = ""
        """Why the last request failed."""
        self._client = client
        self._queue: SimpleQueue[list[bytes]] = SimpleQueue()
        self._sent_at: dict[object, float] = {}
        self._awaited = 0
        self._awaited_since = 0.0
        Thread(target=self._run, name="sender", daemon=True).start()

    def send(self, message: Lift | Note) -> None:
        """Sends a message, unless it has just been sent."""
        now = time.monotonic()
        self._sent_at = {
            sent: at for sent, at in self._sent_at.items() if now < at + RESEND_SECONDS
        }
        if message not in self._sent_at:
            self._sent_at[message] = now
            self._queue_with_no_op(encode_message(message))

    def reveal_commits(self, log: MigrationLog) -> None:
        """Makes an idle etcd write its commit index, if an entry waits for that.

        On a busy etcd, the next write does that anyway. So the no-op is sent only when the same
        entry has been the last for COMMIT_WAIT_SECONDS.
        """
        now = time.monotonic()
        awaited = log.awaited_index()
        if awaited != self._awaited:
            self._awaited = awaited
            self._awaited_since = now
        elif awaited and now > self._awaited_since + COMMIT_WAIT_SECONDS and self._queue.empty():
            self._awaited_since = now
            self._queue_with_no_op()

    def close(self) -> None:
        self._queue.put([])  # ends the thread's loop

    def _queue_with_no_op(self, *requests: bytes) -> None:
        """Queues the requests, and then a no-op, which makes etcd write that they are committed."""
        if self._queue.qsize() < _QUEUE_MAX:
            self._queue.put([*requests, _LIST_ALARMS])

    def _run(self) -> None:
        while requests := self._queue.get():
            try:
                for request in requests:
                    self._client.call(Kind.ALARM, request)
                self.error = ""
            except KvnodeError as error:
                self.error = reason_of(error)
