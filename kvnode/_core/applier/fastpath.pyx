"""The applier's fast path: applies a single small entry without running Python.

Role: a single put spends more time on cold caches than on work, because each process has been
sleeping. While the applier has nothing else to do, its event loop (server/loop) therefore waits
here, and the one expected frame is handled in a few hundred instructions. Any other frame is left
on the connection for the general path.
Caller: server/applier/applier. It arms the fast path at the end of a turn if no entry is pending.

    FEED with one entry and its commit index -> execute -> RESULTS -> map commit -> APPLIED

The results of a single put, delete or Txn are sent before the map commits, which takes longer than
everything else because it copies the changed pages to the file. By then the entry is durable and
committed, so its outcome is certain. The shared counter ACKNOWLEDGED makes every later read on this
node wait until the map has the entry (server/gateway/mapview). If the map's commit fails, the
general path applies the entry, and gateways ignore the second response.

If no reader is waiting, the transaction stays open for HOLD_MS and later entries join it. Every
transaction changes about 13 pages, and the log's fsyncs wait for their write-back. With 5 entries
per transaction, 1,000 puts/s write 24 MB/s instead of 55. A reader sends the frame WANTED to commit
the open transaction, and sets the shared counter WANTED to keep later ones from being held.

Invariants:
  1. The fast path writes exactly the bytes that the general path would (a test compares them).
  2. No response is sent before its entry is durable. COMMIT, and ACKNOWLEDGED for early results,
     are stored before the frame is sent. APPLIED is stored after the map's commit.
  3. No other code in the process runs between arming and the fast path's work, except threads that
     don't use the machine.
  4. After a failure the general path gets the frame, hits the same failure and reports it.
  5. The fast path returns to the loop on any other event, on signals, at its timeout, and after
     `entries_max` entries.
  6. Only committed entries are executed, so a held transaction can always be committed.
  7. A transaction is held open only inside `wait`. `kept` contains its entries.
"""

from cpython.exc cimport PyErr_CheckSignals
from libc.errno cimport EINTR, errno
from libc.math cimport ceil
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport (
    kv_buf, kv_buf_clear, kv_buf_free, kv_buf_grow, kv_buf_init, kv_buf_trim, kv_load_u32,
    kv_load_u64, kv_put_bytes,
)
from kvnode._core.mvcc.records cimport REC_OK
from kvnode._core.net.sockets cimport EVENTS, epoll_event, epoll_wait
from kvnode._core.net.unixlink cimport HEAD_BYTES, Stream, UnixEndpoint
from kvnode._core.shared.codes cimport KIND_DELETE_RANGE, KIND_PUT, KIND_TXN
from kvnode._core.shared.counters cimport (
    COUNTER_ACKNOWLEDGED, COUNTER_APPLIED, COUNTER_WANTED, SharedCounters,
)
from kvnode._core.shared.meters cimport meter_now_ns
from kvnode._core.state.machine cimport Machine, Outbox

from kvnode.base.failpoint import armed, hit
from kvnode.net.frames import Frame

cdef enum:
    BATCH_BYTES_MAX = 16384   # a larger batch takes the general path
    PAIR_BYTES = 16
    ENTRY_BYTES = 24          # an entry's header in FEED
    F_FEED = 5
    F_RESULTS = 7
    ENTRY_NORMAL = 0
    KIND_AT = 8 + 80          # the first request's kind, after the batch and group headers
    FRAME_KEEP = 1 << 20
    HOLD_MS = 10

assert (Frame.FEED, Frame.RESULTS) == (F_FEED, F_RESULTS)

cdef int64_t now_ms() noexcept nogil:
    return <int64_t> (meter_now_ns() // 1000000)


cdef bint is_single_write(const uint8_t *batch, size_t n) noexcept:
    """Returns whether the batch is one request that changes only keys and their lease links."""
    cdef uint8_t kind = batch[KIND_AT] if n > KIND_AT else 0
    return (
        (kind == KIND_PUT or kind == KIND_DELETE_RANGE or kind == KIND_TXN)
        and kv_load_u32(batch + 4) == 1 and kv_load_u32(batch + 12) == 1
    )


cdef class FastPath:
    """Replaces the event loop's wait. It calls back into the applier:

    `after_commit(size, notified)`: before `wait` returns, if entries were applied.
    `on_leases()`: before the results of an entry that changed leases.
    `send_head()`: after committing entries that had no result for the only gateway.
    `reload(entries)`: after an abort. It must replace the machine and queue `entries`, which
    are committed in the log but were rolled back in the map.
    """

    cdef int poll_fd
    cdef UnixEndpoint endpoint
    cdef Stream source               # the connection to consensus
    cdef object after_commit
    cdef bint armed
    cdef readonly int entries        # applied during this wait
    cdef int entries_max
    cdef bint must_return            # the loop has follow-up work that can't wait
    cdef kv_buf frame
    cdef SharedCounters counters
    cdef Machine machine
    cdef dict gateways
    cdef object on_leases
    cdef object send_head
    cdef object reload
    cdef public int hold_ms          # how long a transaction stays open for more entries
    cdef int joined                  # entries in the open transaction
    cdef int64_t joined_until
    cdef bint head_due               # one of those entries had no result for the gateway
    cdef kv_buf kept
    cdef list notified               # incarnations of the gateways that know of the last entry
    cdef uint64_t applied_bytes

    def __init__(self, int poll_fd, after_commit, int entries_max,
                 SharedCounters counters not None, on_leases, send_head, reload):
        self.poll_fd = poll_fd
        self.after_commit = after_commit
        self.entries_max = entries_max
        self.counters = counters
        self.on_leases = on_leases
        self.send_head = send_head
        self.reload = reload
        self.hold_ms = HOLD_MS
        kv_buf_init(&self.frame)
        kv_buf_init(&self.kept)

    def __dealloc__(self):
        kv_buf_free(&self.frame)
        kv_buf_free(&self.kept)

    def arm(self, UnixEndpoint endpoint not None, consensus, Machine machine not None,
            dict gateways) -> None:
        """Enables the fast path. With several `gateways` it returns after each entry."""
        self.endpoint = endpoint
        self.source = consensus.key
        self.machine = machine
        self.gateways = gateways
        self.applied_bytes = 0
        self.armed = True

    def disarm(self) -> None:
        """Disables the fast path until the next `arm`."""
        self.armed = False

    def wait(self, double timeout) -> list:
        """Waits up to `timeout` seconds and returns the ready descriptors.

        If entries were applied, the list includes -1, so the turn does not count as idle.
        """
        cdef epoll_event events[EVENTS]
        cdef int64_t ms = <int64_t>ceil(timeout * 1000.0) if timeout >= 0 else -1
        cdef int64_t until = now_ms() + ms if self.armed and ms > 0 else 0
        cdef int64_t held
        cdef int i, n
        while True:
            held = self.held_ms()
            if held < 0 or 0 <= ms < held:
                held = ms
            with nogil:
                n = epoll_wait(self.poll_fd, events, EVENTS, <int>held)
            if n < 0:
                if errno != EINTR:
                    raise OSError(errno, "epoll_wait")
                PyErr_CheckSignals()
                n = 0
            elif n == 0 and held != ms and self.commit():
                if until:
                    ms = max(0, until - now_ms())
                continue
            if not (self.armed and self.only_consensus(events, n) and self.apply_frame()):
                break
            n = 0
            if self.must_return or self.entries >= self.entries_max:
                break
            if until:
                ms = until - now_ms()
                if ms <= 0:
                    break
        self.commit()
        found = [events[i].data.fd for i in range(n)]
        if self.entries:
            self.armed = self.must_return = False
            hit("fastpath")
            self.after_commit(self.applied_bytes, self.notified)
            self.entries = 0
            found.append(-1)
        return found

    cdef bint only_consensus(self, epoll_event *events, int n) noexcept:
        return n == 1 and events[0].data.fd == self.endpoint.poll_fd

    cdef int64_t held_ms(self) noexcept:
        """Returns how much longer the transaction may stay open, or -1 if none is open."""
        return max(0, self.joined_until - now_ms()) if self.joined else -1

    cdef bint apply_frame(self) except -1:
        """Applies the frame that has arrived. Returns False if the general path must take over."""
        cdef Machine machine = self.machine
        cdef size_t size, rest
        cdef uint64_t index, term
        cdef int64_t compacted
        cdef const uint8_t *entry
        cdef bint early
        cdef int rc
        cdef const uint8_t *p = self.source.peek(
            F_FEED, PAIR_BYTES + ENTRY_BYTES + BATCH_BYTES_MAX, &size)
        if p == NULL:
            return 0
        entry = p + PAIR_BYTES
        rest = size - PAIR_BYTES
        if size < PAIR_BYTES + ENTRY_BYTES or kv_load_u32(entry + 20) != rest - ENTRY_BYTES:
            self.source.give_back(size)
            return 0
        index = kv_load_u64(entry)
        term = kv_load_u64(entry + 8)
        # Only the general path updates the member table after a configuration change.
        if (kv_load_u32(entry + 16) != ENTRY_NORMAL
                or index != machine.loop.applied_index + 1 or term < machine.loop.applied_term
                or kv_load_u64(p) != index or kv_load_u64(p + 8) != term or machine.dead):
            self.source.give_back(size)
            return 0
        kv_put_bytes(&self.kept, entry, rest)
        if self.kept.err:
            raise MemoryError
        compacted = machine.loop.x.w.compacted
        entry = self.kept.p + self.kept.n - rest
        with nogil:
            rc = machine.fast_apply(entry, rest, self.joined > 0)
        if rc != REC_OK:
            self.kept.n -= rest
            self.source.give_back(size)
            self.refused()
            return 0
        early = (
            machine.loop.x.leases.n == 0 and len(self.gateways) == 1
            and is_single_write(entry + ENTRY_BYTES, rest - ENTRY_BYTES)
        )
        if early:
            self.counters.store(COUNTER_ACKNOWLEDGED, index)
            self.respond()
            if armed:
                hit("fastpath-responded")
        if self.joined == 0:
            self.joined_until = now_ms() + self.hold_ms
        self.joined += 1
        self.applied_bytes += size
        if not early:
            if not self.commit():
                return 0
            if machine.loop.x.leases.n:
                self.on_leases()
            self.respond()
            self.flush_head()
        elif self.hold_ms == 0 or meter_now_ns() // 1000 < self.counters.load(COUNTER_WANTED):
            if not self.commit():
                return 0
        else:
            machine.fast_pause()
        if compacted != machine.loop.x.w.compacted or len(self.gateways) != 1:
            self.must_return = True
        self.entries += 1
        return 1

    cdef bint commit(self) except -1:
        """Commits the open transaction, if there is one. Returns False if that failed."""
        cdef Machine machine = self.machine
        cdef int rc
        if not self.joined:
            return True
        with nogil:
            rc = machine.fast_commit()
        if rc != REC_OK:
            self.refused()
            return False
        self.counters.store_applied(machine.loop.applied_index)
        self.joined = 0
        kv_buf_clear(&self.kept)
        self.flush_head()
        return True

    cdef int flush_head(self) except -1:
        """Notifies the gateway of committed entries for which it received no results."""
        if self.head_due and not self.joined:
            self.head_due = False
            self.send_head()
            self.notified = list(self.gateways)
        return 0

    cdef int refused(self) except -1:
        """Hands the entries of a failed transaction to the general path. Resets ACKNOWLEDGED so
        that serializable reads don't wait for disk space. Linearizable reads wait for COMMIT."""
        cdef bytes entries = (<const char *>self.kept.p)[:self.kept.n] if self.kept.n else b""
        self.counters.store(COUNTER_ACKNOWLEDGED, self.counters.load(COUNTER_APPLIED))
        kv_buf_clear(&self.kept)
        self.joined = 0
        self.head_due = self.armed = False
        self.reload(entries)
        return 0

    cdef int respond(self) except -1:
        """Sends RESULTS to the gateways that proposed the entry."""
        cdef Machine machine = self.machine
        cdef Outbox *out
        cdef size_t i
        self.notified = []
        for i in range(machine.loop.outs_n):
            out = &machine.loop.outs[i]
            if out.buf.n:
                peer = self.gateways.get(out.incarnation)
                if peer is not None:
                    self.send_results(<Stream?>peer.key, out)
                    self.notified.append(out.incarnation)
        if not self.notified and len(self.gateways) == 1:
            self.head_due = True
        return 0

    cdef int send_results(self, Stream gateway, Outbox *out) except -1:
        cdef uint8_t *f
        if gateway.fd < 0:
            return 0
        kv_buf_trim(&self.frame, FRAME_KEEP)
        f = kv_buf_grow(&self.frame, HEAD_BYTES + out.buf.n)
        if f == NULL:
            raise MemoryError
        memcpy(f + HEAD_BYTES, out.buf.p, out.buf.n)
        gateway.send_frame(f, F_RESULTS, out.buf.n)
        return 0
