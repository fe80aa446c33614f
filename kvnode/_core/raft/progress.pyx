"""The leader's replication state and flow control for one follower.

States:
 PROBE      The leader does not know where the logs match. It sends one APPEND, then waits for the
            response to it or to a heartbeat.
 REPLICATE  The leader pipelines APPENDs until the window of messages or bytes is full.
 SNAPSHOT   The follower needs compacted entries. The leader sends no APPENDs until the follower
            reports a log that can be continued, or the caller reports the end of the transfer.

Invariants:
 P1 match < next, and match never decreases within a term.
 P2 The window is empty unless the state is REPLICATE.
"""

STATES = ("probe", "replicate", "snapshot")


cdef size_t release_up_to(list pending, uint64_t index) except? 0:
    """Remove the leading (index, bytes) pairs up to `index`, and return the sum of their bytes."""
    cdef size_t count = 0, total = 0
    for last, size in pending:
        if <uint64_t> last > index:
            break
        total += <size_t> size
        count += 1
    if count:
        del pending[:count]
    return total


cdef class Progress:
    """One follower as the leader sees it during one term."""

    def __init__(self, uint64_t next_index, size_t window_messages_max, size_t window_bytes_max):
        self.next = next_index
        self.state = PROBE
        self.recent_active = True   # until it has had time to respond
        self.window = []
        self.window_messages_max = window_messages_max
        self.window_bytes_max = window_bytes_max

    cpdef bint window_full(self):
        return (
            <size_t> len(self.window) >= self.window_messages_max
            or self.window_bytes >= self.window_bytes_max
        )

    cdef void enter(self, int state):
        self.state = state
        self.pending_snapshot = 0
        self.window.clear()
        self.window_bytes = 0
        self.paused = False

    cpdef become_probe(self):
        # A pending snapshot may have been installed even though no response has arrived.
        self.next = max(self.match, self.pending_snapshot) + 1
        self.sent_commit = min(self.sent_commit, self.next - 1)
        self.enter(PROBE)

    cpdef become_replicate(self):
        self.next = self.match + 1
        self.enter(REPLICATE)

    def become_snapshot(self):
        self.enter(SNAPSHOT)

    cdef void sent(self, size_t count, uint64_t last_index, size_t size):
        """Record an APPEND of `count` entries and `size` bytes that ends at `last_index`."""
        if self.state == REPLICATE and count:
            self.next = last_index + 1
            self.window.append((last_index, size))
            self.window_bytes += size
        self.paused = self.state != REPLICATE or self.window_full()

    cpdef bint maybe_update(self, uint64_t index) except -1:
        """Record that the follower's log is durable up to `index`. Return whether `match` rose."""
        self.next = max(self.next, index + 1)
        if index <= self.match:
            return False
        self.match = index
        self.paused = False
        assert self.match < self.next, "P1"
        return True

    cpdef bint maybe_decrease(self, uint64_t rejected, uint64_t probe_at) except -1:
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

    cpdef acknowledged(self, uint64_t index):
        """Remove the APPENDs up to `index` from the window."""
        self.window_bytes -= release_up_to(self.window, index)
        self.paused = self.window_full()

    def keep_from(self):
        """Return the oldest index that this follower still needs from the leader's log."""
        return (self.pending_snapshot or self.match) + 1

    def __str__(self):
        text = f"{STATES[self.state]} match={self.match} next={self.next}"
        if self.paused:
            text += " paused"
        if self.state == SNAPSHOT:
            text += f" snapshot={self.pending_snapshot}"
        if self.window:
            text += f" window={len(self.window)}/{self.window_bytes}B"
        return text if self.recent_active else text + " inactive"
