"""The leader's replication state and flow control for one follower.

States:
 PROBE      The leader does not know where the logs match. It sends one APPEND, then waits for the
            response to it or to a heartbeat.
 REPLICATE  The leader pipelines APPENDs until the flow-control window is full.
 SNAPSHOT   The follower needs compacted entries. The leader sends no APPENDs until the follower
            reports a log that can be continued, or the caller reports the end of the transfer.

Invariants:
 P1 match < next, and match never decreases within a term.
 P2 The flow-control window (messages and bytes in flight) is empty unless the state is REPLICATE.
"""

from collections import deque
from typing import Final

from kvnode.base.integer_types import Index

PROBE: Final = "probe"
REPLICATE: Final = "replicate"
SNAPSHOT: Final = "snapshot"

SILENT_CHECKS_MAX = 5  # a congested link loses heartbeats for a while, but still delivers entries


class Progress:
    """One follower as the leader sees it during one term."""

    def __init__(self, next_index: int, window_messages_max: int, window_bytes_max: int) -> None:
        self.match = 0  # its log is durable and equals the leader's up to here
        self.next = next_index  # the next entry to send
        self.state = PROBE
        self.paused = False  # a probe is unanswered, or the flow-control window is full
        self.pending_snapshot = 0  # index of the snapshot being sent; 0 if not chosen yet
        self.recent_active = True  # it has responded since the last quorum check, or is new
        self.silent_checks = 0  # quorum checks in a row without a response
        self.is_stalled = False  # it has reported that it can't apply entries
        self.sent_commit = 0  # the last commit index sent to it
        self.known_commit = 0  # the commit index that it has reported
        self.acked_round = 0  # the newest heartbeat round that it has responded to
        self.check_after = 0  # the first tick at which to look for lost entries again
        self.window: deque[tuple[int, int]] = deque()  # unacknowledged APPENDs: last index, bytes
        self.window_bytes = 0
        self.window_messages_max = window_messages_max
        self.window_bytes_max = window_bytes_max

    def window_full(self) -> bool:
        return (
            len(self.window) >= self.window_messages_max
            or self.window_bytes >= self.window_bytes_max
        )

    def lacks_commit(self, committed: int) -> bool:
        """Return whether the follower could apply more if it were sent this commit index.

        The entries must have been sent, but the follower may still be fsyncing them.
        """
        return self.state == REPLICATE and self.sent_commit < min(self.next - 1, committed)

    def _enter(self, state: str) -> None:
        self.state = state
        self.pending_snapshot = 0
        self.window.clear()
        self.window_bytes = 0
        self.paused = False

    def become_probe(self) -> None:
        # A pending snapshot may have been installed even though no response has arrived.
        self.next = max(self.match, self.pending_snapshot) + 1
        self.sent_commit = min(self.sent_commit, self.next - 1)
        self._enter(PROBE)

    def become_replicate(self) -> None:
        self.next = self.match + 1
        self._enter(REPLICATE)

    def become_snapshot(self) -> None:
        self._enter(SNAPSHOT)

    def on_snapshot_sent(self, index: int) -> None:
        self.pending_snapshot = index

    def on_snapshot_ended(self, delivered: bool) -> None:
        """Leave the state SNAPSHOT. The first probe waits for the response to a heartbeat."""
        if not delivered:
            self.pending_snapshot = 0
        self.become_probe()
        self.paused = True

    def on_response(self, commit: int) -> None:
        """Record that the follower is alive, and has reported this commit index."""
        self.recent_active = True
        self.known_commit = max(self.known_commit, commit)

    def on_round_response(self, number: int) -> None:
        self.acked_round = number

    def on_quorum_check(self) -> None:
        """Start the next period in which the follower has to respond."""
        self.silent_checks = 0 if self.recent_active else self.silent_checks + 1
        if self.silent_checks >= SILENT_CHECKS_MAX and self.state == REPLICATE:
            self.become_probe()  # stop pipelining, and stop keeping entries in memory for it
        self.recent_active = False

    def start_loss_check(self, now: int, last_index: int) -> bool:
        """Resume after a heartbeat response. Return whether to send an APPEND to find losses."""
        # Each read causes a heartbeat. An APPEND for each would fill the queue of a slow link.
        if self.state == SNAPSHOT or (self.state == REPLICATE and now < self.check_after):
            return False
        self.paused = False
        has_unacknowledged = self.match < last_index and self.next > self.match + 1
        if self.state == PROBE or has_unacknowledged:
            self.check_after = now + 1
            return True
        return False

    def on_commit_sent(self, commit: int) -> None:
        self.sent_commit = max(self.sent_commit, commit)

    def on_append_sent(self, count: int, size: int) -> None:
        """Record an APPEND of `count` entries and `size` bytes that starts at `next`."""
        if self.state == REPLICATE and count:
            self.next += count
            self.window.append((self.next - 1, size))
            self.window_bytes += size
        self.paused = self.state != REPLICATE or self.window_full()

    def maybe_update(self, index: int) -> bool:
        """Record that the follower's log is durable up to `index`. Return whether `match` rose."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:  # P1
            self.next = index + 1
        self.paused = False
        return True

    def maybe_decrease(self, rejected: int, probe_at: int) -> bool:
        """Go back to probing after a rejected APPEND. Return False if the rejection is stale."""
        if self.state == REPLICATE:
            if rejected <= self.match:
                return False
            self.become_probe()
            return True
        if self.next - 1 != rejected:
            return False
        self.next = max(min(rejected, probe_at + 1), self.match + 1)
        self.sent_commit = min(self.sent_commit, self.next - 1)
        self.paused = False
        return True

    def free_window(self, index: int) -> None:
        """Remove the APPENDs up to `index` from the flow-control window."""
        while self.window and self.window[0][0] <= index:
            self.window_bytes -= self.window.popleft()[1]
        self.paused = self.window_full()

    def keep_from(self) -> Index:
        """Return the oldest index that this follower still needs from the leader's log."""
        return Index((self.pending_snapshot or self.match) + 1)

    def check(self) -> None:
        """Assert the invariants. For tests."""
        assert self.match < self.next, "P1"
        assert self.state == REPLICATE or not self.window, "P2"
        assert self.window_bytes == sum(size for _, size in self.window)

    def __str__(self) -> str:
        text = f"{self.state} match={self.match} next={self.next}"
        if self.paused:
            text += " paused"
        if self.state == SNAPSHOT:
            text += f" snapshot={self.pending_snapshot}"
        if self.window:
            text += f" window={len(self.window)}/{self.window_bytes}B"
        return text if self.recent_active else text + " inactive"
