"""The applier's fast lane: a put that comes alone, without Python.

Role: a put that comes alone costs its processes more in cold caches than in work: each has been
waiting, and its working set is gone. So while nothing else is going on, the wait of the applier's
poll loop (server/loop) is done here, and the one frame that is expected goes through in a few
hundred instructions. Whatever is not exactly that is left where it came, and the loop goes on as if
there were no lane.
Caller: server/applier/applier. It arms the lane at the end of a turn when its state is at rest, and
takes in (`settle`) what went through it before anything else of the next turn.

With all applied that was committed:
    FEED of an entry whose border is next -> executed; its border -> RESULTS -> the map's commit
    -> the shared word
    FEED of an entry with its border: both in one

So a sole voter's entry is executed while the disk works, in a transaction of the map that nobody
sees. Of what goes ahead only a lone put, delete or transaction is executed so; other entries leave
after their sync, with their border, and are executed then. If something else comes than just that
border, or nothing for BORDER_MS, the transaction is aborted, and so is the
machine, whose memory has run ahead: `reload` loads one from the map, and the frames go the general
path.

The results of a lone put, delete or transaction leave before the map's commit, which takes longer
than all the rest (it copies the pages it changed into the file). The entry is durable and committed
by then and its outcome is certain; ANSWERED, a shared word, makes every read of this node that
begins after it wait until the map has it (`Gateway.wait_commit`). If the commit fails, the entry
goes the general path, and gateways take no second answer.

Nobody may be waiting for that commit: then the transaction stays open for HOLD_MS, and the next
entries join it. A transaction changes some 13 pages, whatever it does, and the log's fsyncs wait
behind what is written of them: with 5 entries each, 1,000 puts/s write 24 MB/s instead of 55. Who
reads says WANTED, as a frame for what is held and as a shared word for what follows.

Invariants:
  1. What a lane writes is byte for byte what the general path would have written (a test compares).
  2. No answer leaves before what it says is durable. COMMIT, and ANSWERED where results leave
     before their commit, are stored before the frame leaves; APPLIED after the commit.
  3. Between arming and the lane's work no other code of the process runs; nor does any between
     an entry and its border, but for threads that don't touch the machine.
  4. A failure leaves the frame to the general path, which meets it again and says so.
  5. A lane returns to its loop for every other event, for signals, at its timeout, and after
     `passes_max` frames: timers and checkpoints are late by BORDER_MS at most.
  6. Before its border an entry leaves no trace: no word, no frame, nothing in the map. One joins
     others only behind its border: what is held can always be committed.
  7. A transaction is held open only inside `wait`; `kept` are the entries in it.

Absent on purpose: deciding anything. What an entry's index and term are, Raft says when arming.
"""

from cpython.exc cimport PyErr_CheckSignals
from libc.errno cimport EINTR, errno
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport (
    kv_buf, kv_buf_clear, kv_buf_free, kv_buf_grow, kv_buf_init, kv_buf_trim, kv_load_u32,
    kv_load_u64, kv_put_bytes,
)
from kvnode._core.mvcc.records cimport REC_OK
from kvnode._core.net.unixlink cimport HEAD_BYTES, Stream, UnixEndpoint, c_epoll_wait, epoll_event
from kvnode._core.shared.codes cimport KIND_DELETE_RANGE, KIND_PUT, KIND_TXN
from kvnode._core.shared.counters cimport WORD_ANSWERED, WORD_APPLIED, WORD_WANTED, SharedCounters
from kvnode._core.shared.meters cimport meter_now_ns
from kvnode._core.state.machine cimport Machine, Outbox

from kvnode.base.failpoint import hit, points
from kvnode.net.frames import Frame

cdef extern from "<poll.h>" nogil:
    cdef struct pollfd:
        int fd
        short events
        short revents
    int POLLIN
    int c_poll "poll"(pollfd *fds, unsigned long n, int timeout)

cdef enum:
    LANE_BYTES = 16384        # a larger batch goes the general path
    PAIR_BYTES = 16
    ENTRY_BYTES = 24          # an entry's head in FEED
    F_FEED = 5
    F_RESULTS = 7
    EVENTS = 64
    ENTRY_NORMAL = 0
    KIND_AT = 8 + 80          # the first request's kind, behind the heads of batch and group
    FRAME_KEEP = 1 << 20
    BORDER_MS = 1000          # a border that is later meets its entry on the general path
    HOLD_MS = 10

assert (Frame.FEED, Frame.RESULTS) == (F_FEED, F_RESULTS)

cdef int64_t now_ms() noexcept nogil:
    return <int64_t> (meter_now_ns() // 1000000)


cdef bint is_lone(const uint8_t *batch, size_t n) noexcept:
    """One request of those that touch nothing but keys (and leases, by what is attached)."""
    cdef uint8_t kind = batch[KIND_AT] if n > KIND_AT else 0
    return (
        (kind == KIND_PUT or kind == KIND_DELETE_RANGE or kind == KIND_TXN)
        and kv_load_u32(batch + 4) == 1 and kv_load_u32(batch + 12) == 1
    )


cdef class ApplyLane:
    """`settle(passes)` is to do what follows a commit of the map;
    `on_leases()` what goes before the results of an entry that did something to leases;
    `on_unheard()` tells gateways of entries that answered none of them;
    `reload(why, entries)` loads the machine anew, after an entry that failed or whose border did
    not come, and takes over what was answered and is undone, as in ENTRIES, all of it committed:
    nothing of the loop may meet the dead machine."""

    cdef int poll_fd
    cdef UnixEndpoint endpoint
    cdef Stream source               # frames come from it
    cdef object settle
    cdef bint armed
    cdef int passes
    cdef int passes_max
    cdef bint enough                 # the loop is to hear of what went through at once
    cdef bint watched                # a test's points are armed
    cdef kv_buf frame
    cdef UnixEndpoint server
    cdef SharedCounters words
    cdef Machine machine
    cdef dict gateways
    cdef object on_leases
    cdef object on_unheard
    cdef object reload
    cdef public int hold_ms          # a transaction is open for others to join, 0: for none
    cdef int joined                  # entries in the open transaction
    cdef int64_t joined_until
    cdef bint unheard                # one of them answered no gateway
    cdef kv_buf kept
    cdef readonly list answered      # incarnations that know of the last entry
    cdef readonly unsigned long long applied_bytes

    def __init__(self, int poll_fd, settle, int passes_max, UnixEndpoint server not None,
                 SharedCounters words not None, on_leases, on_unheard, reload):
        self.poll_fd = poll_fd
        self.settle = settle
        self.passes_max = passes_max
        self.watched = bool(points())
        self.server = server
        self.words = words
        self.on_leases = on_leases
        self.on_unheard = on_unheard
        self.reload = reload
        self.answered = []
        self.hold_ms = HOLD_MS

    def __cinit__(self, *_):
        kv_buf_init(&self.frame)
        kv_buf_init(&self.kept)

    def __dealloc__(self):
        kv_buf_free(&self.frame)
        kv_buf_free(&self.kept)

    def arm(self, UnixEndpoint endpoint not None, consensus, Machine machine not None,
            dict gateways) -> None:
        """`gateways`: peers by incarnation; with several the lane returns after each entry."""
        self.endpoint = endpoint
        self.source = consensus.key
        self.machine = machine
        self.gateways = gateways
        self.applied_bytes = 0
        self.armed = True

    def disarm(self) -> None:
        """Nothing goes through until the next `arm`."""
        self.armed = False

    def wait(self, double timeout) -> list:
        """Waits as `select.epoll.poll` does; (descriptor, events) of what is ready.

        An empty list means that nothing came; what went through the lane does count as something.
        """
        cdef epoll_event events[EVENTS]
        cdef int64_t until = 0
        cdef int64_t ms = -1
        cdef int64_t held
        cdef int i, n
        if timeout >= 0:
            ms = <int64_t>(timeout * 1000.0)
            if ms < timeout * 1000.0:
                ms += 1
            if self.armed and ms:
                until = now_ms() + ms
        while True:
            held = self.held_ms()
            if held < 0 or 0 <= ms < held:
                held = ms
            with nogil:
                n = c_epoll_wait(self.poll_fd, events, EVENTS, <int>held)
            if n < 0:
                if errno != EINTR:
                    raise OSError(errno, "epoll_wait")
                PyErr_CheckSignals()
                n = 0
            elif n == 0 and held != ms and self.close():
                if until:
                    ms = max(0, until - now_ms())
                continue
            if n == 0 or not self.armed or not self.through(events, n):
                break
            n = 0
            if self.enough or self.passes >= self.passes_max:
                break
            if until:
                ms = until - now_ms()
                if ms <= 0:
                    break
        self.close()
        found = [(events[i].data.fd, events[i].events) for i in range(n)]
        if self.passes:
            n, self.passes = self.passes, 0
            self.armed = self.enough = False
            self.settle(n)
            found.append((-1, 0))
        return found

    cdef bint through(self, epoll_event *events, int n) except -1:
        """Takes all that has come; False: the general path is to look at it."""
        return n == 1 and events[0].data.fd == self.endpoint.poll_fd and self.one()

    cdef int64_t held_ms(self) noexcept:
        """How long what is held may wait; -1: nothing is."""
        return max(0, self.joined_until - now_ms()) if self.joined else -1

    cdef bint one(self) except -1:
        """Takes the frame that has come, and counts it in `passes`; False: it is left."""
        cdef Machine machine = self.machine
        cdef size_t size, rest, before = self.kept.n
        cdef uint64_t index, term, border
        cdef int64_t compacted
        cdef const uint8_t *entry
        cdef bint early, ahead
        cdef int rc
        cdef const uint8_t *p = self.endpoint.peek(
            self.source, F_FEED, PAIR_BYTES + ENTRY_BYTES + LANE_BYTES, &size
        )
        if p == NULL:
            return 0
        entry = p + PAIR_BYTES
        rest = size - PAIR_BYTES
        if size < PAIR_BYTES + ENTRY_BYTES or kv_load_u32(entry + 20) != rest - ENTRY_BYTES:
            self.endpoint.give_back(self.source, size)
            return 0
        border = kv_load_u64(p)
        ahead = border == 0
        index = kv_load_u64(entry)
        term = kv_load_u64(entry + 8)
        # A change of configuration moves the table of members, which the general path does.
        if (kv_load_u32(entry + 16) != ENTRY_NORMAL
                or index != machine.loop.applied_index + 1 or term < machine.loop.applied_term
                or kv_load_u64(p + 8) != term
                or (not ahead and (border != index or self.source.behind))
                or machine.dead):
            self.endpoint.give_back(self.source, size)
            return 0
        kv_put_bytes(&self.kept, entry, rest)
        if self.kept.err:
            raise MemoryError
        if ahead and self.joined:
            if not self.border_comes():
                self.kept.n = before
                if not self.close():
                    self.endpoint.give_back(self.source, size)
                    return 0
                before = 0
                kv_put_bytes(&self.kept, entry, rest)
            elif self.bordered(index, term, size):
                ahead = False
                size += HEAD_BYTES + PAIR_BYTES
            else:
                self.kept.n = before
                return 0
        compacted = machine.loop.x.w.compacted
        entry = self.kept.p + before
        with nogil:
            rc = machine.fast_apply(entry, rest, self.joined > 0)
        if ahead and rc == REC_OK:
            if not self.bordered(index, term, size):
                with nogil:
                    machine.fast_abort()
                self.kept.n = before
                self.undo("its border is late or lost")
                return 0
            size += HEAD_BYTES + PAIR_BYTES
        if rc != REC_OK:
            self.kept.n = before
            self.endpoint.give_back(self.source, size)
            self.refused()
            return 0
        early = (
            machine.loop.x.leases.n == 0 and len(self.gateways) == 1
            and is_lone(entry + ENTRY_BYTES, rest - ENTRY_BYTES)
        )
        if early:
            self.words.store(WORD_ANSWERED, index)
            self.answer()
            hit("lane-answered")
        if self.joined == 0:
            self.joined_until = now_ms() + self.hold_ms
        self.joined += 1
        self.applied_bytes += size
        if not early:
            if not self.close():
                return 0
            if machine.loop.x.leases.n:
                self.on_leases()
            self.answer()
            self.tell_unheard()
        elif self.hold_ms == 0 or meter_now_ns() // 1000 < self.words.load(WORD_WANTED):
            if not self.close():
                return 0
        else:
            machine.fast_pause()
        if compacted != machine.loop.x.w.compacted or len(self.gateways) != 1:
            self.enough = True
        self.passes += 1
        return 1

    cdef bint border_comes(self) except -1:
        """Waits for more from consensus; False: for something else, or longer than is held."""
        cdef epoll_event events[2]
        cdef int ms = <int>self.held_ms()
        cdef int n
        if self.source.behind:
            return True
        with nogil:
            n = c_epoll_wait(self.poll_fd, events, 2, ms)
        return n == 1 and events[0].data.fd == self.endpoint.poll_fd

    cdef bint close(self) except -1:
        """The commit of the open transaction, if there is one."""
        cdef Machine machine = self.machine
        cdef int rc
        if not self.joined:
            return True
        with nogil:
            rc = machine.fast_commit()
        if rc != REC_OK:
            self.refused()
            return False
        self.words.store_applied(machine.loop.applied_index)
        self.joined = 0
        kv_buf_clear(&self.kept)
        self.tell_unheard()
        return True

    cdef int tell_unheard(self) except -1:
        """Word of what was committed to a gateway that got no results of it."""
        if self.unheard and not self.joined:
            self.unheard = False
            self.on_unheard()
            self.answered = list(self.gateways)
        return 0

    cdef int refused(self) except -1:
        """A full disk: what is answered stands in the log, and whoever reads what is here must not
        wait for room. Linearizable reads wait for COMMIT all the same."""
        self.words.store(WORD_ANSWERED, self.words.load(WORD_APPLIED))
        return self.undo("the store refused it")

    cdef int undo(self, str why) except -1:
        """The transaction is gone: what was answered in it goes the general path."""
        cdef bytes entries = (<const char *>self.kept.p)[:self.kept.n] if self.kept.n else b""
        kv_buf_clear(&self.kept)
        self.joined = 0
        self.unheard = self.armed = False
        self.reload(why, entries)
        return 0

    cdef bint bordered(self, uint64_t index, uint64_t term, size_t size) except -1:
        """Waits for the border of the entry, whose frame had `size` bytes, and which is executed in
        the open transaction. False: something else came, or nothing; it is left with the entry."""
        cdef uint64_t opened = meter_now_ns()
        cdef int64_t until = now_ms() + BORDER_MS
        cdef int64_t ms = BORDER_MS
        cdef const uint8_t *p
        cdef pollfd fd
        cdef int n
        if self.watched:
            hit("lane-open")
        fd.fd = self.source.fd
        fd.events = POLLIN
        while self.source.behind == 0:
            # A signal is for the loop: it is seen there behind this entry.
            with nogil:
                n = c_poll(&fd, 1, <int>ms)
            if n > 0 or n == 0 or errno != EINTR:
                break
            ms = max(0, until - now_ms())
        p = self.endpoint.peek_behind(self.source, size, F_FEED, PAIR_BYTES)
        if p == NULL:
            return False
        if kv_load_u64(p) != index or kv_load_u64(p + 8) != term:
            self.endpoint.give_back(self.source, size + HEAD_BYTES + PAIR_BYTES)
            return False
        # What it waited for the disk is not time of applying.
        self.machine.loop.started_ns += meter_now_ns() - opened
        return True

    cdef int answer(self) except -1:
        """RESULTS to the gateways of origin."""
        cdef Machine machine = self.machine
        cdef Outbox *out
        cdef size_t i
        self.answered = []
        for i in range(machine.loop.outs_n):
            out = &machine.loop.outs[i]
            if out.buf.n:
                peer = self.gateways.get(out.incarnation)
                if peer is not None:
                    self.answer_one(<Stream?>peer.key, out)
                    self.answered.append(out.incarnation)
        if not self.answered and len(self.gateways) == 1:
            self.unheard = True
        return 0

    cdef int answer_one(self, Stream gateway, Outbox *out) except -1:
        cdef uint8_t *f
        if gateway.fd < 0:
            return 0
        kv_buf_trim(&self.frame, FRAME_KEEP)
        f = kv_buf_grow(&self.frame, HEAD_BYTES + out.buf.n)
        if f == NULL:
            raise MemoryError
        memcpy(f + HEAD_BYTES, out.buf.p, out.buf.n)
        return self.server.send_frame(gateway, f, F_RESULTS, out.buf.n)
