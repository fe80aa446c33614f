"""The load generator's request loop. It does for the native port what h2load does for etcd's.

It runs in one thread, without libzmq and without Python work per request, on TCP sockets whose
handshake loadgen/zmtp.py has completed. Caller: loadgen/native.py.

Requests are puts or single-key reads. Their keys are drawn uniformly from a key space (see
`key_text`). There are three modes:
  packed    Each connection keeps `in_flight` requests open. The requests of one turn are sent in
            one message, or in several of at most `pack_max` requests.
  unpacked  The same, with one request per message.
  paced     `rate` requests per second in total, one per message, on each connection in turn.
            Latency counts from when a request was due, so a stall shows in all delayed requests.

Additional connections may carry watches. A run counts their events and waits for a given number.

Invariants:
  1. A request's id is its slot number, and a slot has at most one open request. A response for an
     idle slot is a protocol error and ends the run.
  2. Every request that was sent is answered before `run` returns, or `run` raises.

Latency buckets: one per microsecond below 128, and 64 per power of two above that (`bucket`). So a
latency is known to within 1.6 %.

Key i is 32 hexadecimal digits: the outputs 2*i and 2*i + 1 of splitmix64. For seed 1, key 0 is
    "910a2dec89025cc1beeb8da1658eec67"
"""

from libc.errno cimport EAGAIN, EINTR, errno
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memmove, memset
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, itimerspec, timespec
from posix.unistd cimport close, read

from kvnode._core.bytes.buf cimport (
    kv_arena, kv_arena_alloc, kv_arena_free, kv_buf, kv_buf_clear, kv_buf_free, kv_buf_grow,
    kv_buf_need, kv_get_bytes, kv_get_u32, kv_load_be64, kv_put_bytes, kv_rd, kv_rd_init, kv_slice,
    kv_store_be64,
)
from kvnode._core.bytes.pbfield cimport bytes_field_size, next_tag, skip_field, write_bytes_field
from kvnode._core.codec.native cimport (
    RESPONSE_BYTES, RESPONSE_MORE, RESPONSE_PART, HEADER_BYTES, ITEM_BYTES, OP_RESPONSES, OP_ERROR,
    OP_REQUESTS, ResponseHead, Header, read_header, write_header, write_item,
)
from kvnode._core.net.sockets cimport (
    EPOLL_CTL_ADD, EPOLL_CTL_MOD, EPOLLIN, EPOLLOUT, MSG_DONTWAIT, MSG_NOSIGNAL, epoll_create1,
    epoll_ctl, epoll_event, epoll_wait, recv, send,
)

from kvnode._core.codec.messages import encode_put_batch
from kvnode.base.codes import Kind

cdef extern from "<sys/timerfd.h>" nogil:
    int timerfd_create(int clock, int flags)
    int timerfd_settime(int fd, int flags, const itimerspec *new, itimerspec *old)
    enum: TFD_TIMER_ABSTIME
    enum: TFD_NONBLOCK

cdef enum:
    KEY = 32
    BUCKETS = 4096
    READ_BYTES = 262144
    POOL_BYTES = 65536
    TIMER = 0xFFFFFFFF
    STALL_MS_MAX = 30000

CLOSED = "the node closed the connection"
UNEXPECTED = "the node sent something that is not a response to an open request"

cdef struct Conn:
    int fd
    bint blocked          # it is waiting for EPOLLOUT
    kv_buf out
    size_t sent           # how many bytes of `out` have been sent
    kv_buf inp
    kv_buf parts          # the parts of an incomplete watch message
    uint64_t *started     # for each slot, when its request was sent or due; 0 if it is idle
    uint32_t *idle        # a stack of idle slots; empty on a connection that watches
    uint32_t idle_count


class LoadError(Exception):
    """The node sent a wrong response or none at all."""


cdef inline uint64_t now_ns() noexcept nogil:
    cdef timespec t
    clock_gettime(CLOCK_MONOTONIC, &t)
    return <uint64_t>t.tv_sec * 1000000000 + <uint64_t>t.tv_nsec


cdef inline uint64_t mix(uint64_t seed, uint64_t n) noexcept nogil:
    """Returns output number n of splitmix64 for `seed`."""
    cdef uint64_t z = seed + (n + 1) * <uint64_t>0x9E3779B97F4A7C15
    z = (z ^ (z >> 30)) * <uint64_t>0xBF58476D1CE4E5B9
    z = (z ^ (z >> 27)) * <uint64_t>0x94D049BB133111EB
    return z ^ (z >> 31)


cdef inline void hex16(uint8_t *out, uint64_t v) noexcept nogil:
    cdef int i
    cdef uint8_t d
    for i in range(16):
        d = (v >> (60 - 4 * i)) & 15
        out[i] = d + (48 if d < 10 else 87)


cdef inline void write_key(uint8_t *out, uint64_t seed, uint64_t i) noexcept nogil:
    hex16(out, mix(seed, 2 * i))
    hex16(out + 16, mix(seed, 2 * i + 1))


cpdef uint32_t bucket(uint64_t us) noexcept nogil:
    """Returns the number of the bucket that counts a latency of `us` microseconds."""
    cdef uint32_t top = 6
    if us < 128:
        return <uint32_t>us
    while us >> (top + 1):
        top += 1
    return (top - 5) * 64 + <uint32_t>(us >> (top - 6)) - 64


def key_text(uint64_t seed, uint64_t i):
    """Returns key number i of the key space for `seed`."""
    cdef uint8_t out[KEY]
    write_key(out, seed, i)
    return out[:KEY]


def encode_put_batches(const uint8_t[::1] records, size_t puts_per_batch):
    """Encodes records { u32 key length, u32 value length, key, value } as kvnodepb.PutBatch bodies.

    The last body may have fewer puts. Errors: ValueError if a record is truncated.
    """
    cdef kv_rd r
    cdef size_t key_size, size
    cdef const uint8_t *p
    assert puts_per_batch > 0
    bodies, keys, values = [], [], []
    kv_rd_init(&r, &records[0], records.shape[0])
    while r.p < r.end:
        key_size = kv_get_u32(&r)
        size = key_size + kv_get_u32(&r)
        p = kv_get_bytes(&r, size)
        if r.bad:
            raise ValueError("the file ends inside a record")
        keys.append(p[:key_size])
        values.append(p[key_size:size])
        if <size_t>len(keys) == puts_per_batch or r.p == r.end:
            bodies.append(encode_put_batch(keys, values))
            keys, values = [], []
    return bodies


cdef uint64_t count_events(const uint8_t *p, size_t n) noexcept nogil:
    """Counts the events (field 11) of a WatchResponse."""
    cdef kv_rd r
    cdef uint32_t tag
    cdef uint64_t count = 0
    kv_rd_init(&r, p, n)
    while r.p < r.end:
        tag = next_tag(&r)
        count += tag == 0x5A
        skip_field(&r, tag)
    return count


cdef class Load:
    """Connections and counters. `run` may be called repeatedly and resets the counters.

    fds: sockets that have completed the handshake. The caller closes them.
    watching: more such sockets, whose watches have been created.
    """

    cdef kv_arena memory
    cdef Conn *conns
    cdef uint32_t conn_count, in_flight, value_bytes, kind, next_conn, pack_max
    cdef bint reads
    cdef uint64_t seed, key_space, draw
    cdef uint8_t[POOL_BYTES] pool               # values are slices of this random text
    cdef int epoll, timer
    cdef uint64_t open_requests, budget         # `budget` more requests may be sent in this run
    cdef readonly uint64_t[BUCKETS] buckets     # responses per latency bucket
    cdef readonly uint64_t[256] codes           # responses per refusal code; 0 is success
    cdef readonly uint64_t short                # reads whose response is too small for the value
    cdef readonly uint64_t answered, messages_sent, events
    cdef readonly double seconds

    def __cinit__(self, fds, uint32_t in_flight, *, bint reads, bint packed, uint64_t key_space,
                  uint64_t seed, uint64_t draw_seed, uint32_t value_bytes=256,
                  uint32_t pack_max=0, watching=()):
        cdef uint32_t c, i
        cdef Conn *conn
        assert len(fds) > 0 and in_flight > 0 and key_space > 0 and value_bytes <= 32768
        self.in_flight = in_flight
        self.reads = reads
        self.kind = Kind.RANGE if reads else Kind.PUT
        self.pack_max = (pack_max or in_flight) if packed else 1
        self.key_space = key_space
        self.seed = seed
        self.draw = mix(draw_seed, 0)
        self.value_bytes = value_bytes
        for i in range(POOL_BYTES // 16):
            hex16(self.pool + 16 * i, mix(draw_seed ^ 0x5A5A, i))
        self.epoll = epoll_create1(0)
        self.timer = timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK)
        if self.epoll < 0 or self.timer < 0:
            raise OSError(errno, "epoll or timerfd")
        self._register(EPOLL_CTL_ADD, self.timer, TIMER, False)
        self.conns = <Conn *>self._zeroed((len(fds) + len(watching)) * sizeof(Conn))
        self.conn_count = len(fds) + len(watching)
        for c, fd in enumerate([*fds, *watching]):
            conn = &self.conns[c]
            conn.fd = fd
            conn.started = <uint64_t *>self._zeroed(in_flight * sizeof(uint64_t))
            conn.idle = <uint32_t *>self._zeroed(in_flight * sizeof(uint32_t))
            conn.idle_count = in_flight if c < len(fds) else 0
            for i in range(conn.idle_count):
                conn.idle[i] = i
            self._register(EPOLL_CTL_ADD, conn.fd, c, False)

    def __dealloc__(self):
        cdef uint32_t c
        for c in range(self.conn_count):
            kv_buf_free(&self.conns[c].out)
            kv_buf_free(&self.conns[c].inp)
            kv_buf_free(&self.conns[c].parts)
        kv_arena_free(&self.memory)
        if self.epoll > 0:
            close(self.epoll)
        if self.timer > 0:
            close(self.timer)

    cdef void *_zeroed(self, size_t size) except NULL:
        cdef void *p = kv_arena_alloc(&self.memory, size)
        if p == NULL:
            raise MemoryError
        return memset(p, 0, size)

    cdef int _register(self, int op, int fd, uint32_t number, bint writing) except -1 nogil:
        cdef epoll_event event
        event.events = EPOLLIN | EPOLLOUT if writing else EPOLLIN
        event.data.u32 = number
        if epoll_ctl(self.epoll, op, fd, &event) != 0:
            raise OSError(errno, "epoll_ctl")

    def run(self, double seconds, uint64_t requests_max=0, double rate=0.0, uint64_t events=0):
        """Sends for `seconds` or up to `requests_max`, then waits for the responses and `events`.

        A positive `rate` paces the requests.
        Errors: LoadError if the node violates the protocol, disconnects or stalls.
        """
        cdef uint64_t interval = <uint64_t>(1e9 / rate) if rate > 0 else 0
        self.answered = self.messages_sent = self.short = self.events = 0
        self.budget = requests_max if requests_max else <uint64_t>-1
        memset(self.buckets, 0, sizeof(self.buckets))
        memset(self.codes, 0, sizeof(self.codes))
        cdef uint64_t start = now_ns()
        with nogil:
            if interval:
                self._run_paced(start, start + <uint64_t>(seconds * 1e9), interval)
            else:
                self._run_unpaced(start + <uint64_t>(seconds * 1e9))
            while self.open_requests or self.events < events:
                self._poll(False)
        self.seconds = (now_ns() - start) / 1e9

    cdef int _run_unpaced(self, uint64_t end) except -1 nogil:
        cdef uint32_t c
        for c in range(self.conn_count):
            self._fill(&self.conns[c])
        while self.budget and now_ns() < end:
            self._poll(True)

    cdef int _run_paced(self, uint64_t due, uint64_t end, uint64_t interval) except -1 nogil:
        cdef itimerspec when
        cdef uint64_t now
        memset(&when, 0, sizeof(when))
        while self.budget and due < end and now_ns() < end:
            when.it_value.tv_sec = due // 1000000000
            when.it_value.tv_nsec = due % 1000000000
            timerfd_settime(self.timer, TFD_TIMER_ABSTIME, &when, NULL)
            self._poll(False)
            now = now_ns()
            while self.budget and due < end and due <= now:
                self._send_due(due)
                due += interval

    cdef int _poll(self, bint refill) except -1 nogil:
        """Waits for the sockets or the timer. With `refill`, it reuses the freed slots at once."""
        cdef epoll_event[128] events
        cdef uint64_t ticks
        cdef Conn *conn
        cdef int i
        cdef int n = epoll_wait(self.epoll, events, 128, STALL_MS_MAX)
        if n == 0:
            raise LoadError("no response for 30 s")
        if n < 0 and errno != EINTR:
            raise LoadError(CLOSED)
        for i in range(n):
            if events[i].data.u32 == TIMER:
                read(self.timer, &ticks, 8)
                continue
            conn = &self.conns[events[i].data.u32]
            if events[i].events & EPOLLOUT:
                self._flush(conn)
            if events[i].events & ~EPOLLOUT:
                self._receive(conn)
                if refill:
                    self._fill(conn)

    cdef int _send_due(self, uint64_t due) except -1 nogil:
        """Sends one paced request on the next connection that has an idle slot."""
        cdef uint32_t _try
        cdef Conn *conn
        for _try in range(self.conn_count):
            conn = &self.conns[self.next_conn]
            self.next_conn = (self.next_conn + 1) % self.conn_count
            if conn.idle_count:
                self._append_message(conn, 1, due)
                return self._flush(conn)
        raise LoadError("the node is stalled: every slot is waiting for a response")

    cdef int _fill(self, Conn *conn) except -1 nogil:
        """Sends a request for each idle slot of a connection, as far as the budget allows."""
        cdef uint64_t now = now_ns()
        while conn.idle_count and self.budget:
            self._append_message(conn, min(self.budget, conn.idle_count, self.pack_max), now)
        self._flush(conn)

    cdef int _append_message(self, Conn *conn, uint32_t count, uint64_t started) except -1 nogil:
        """Appends a ZMTP frame with a REQUESTS message of `count` requests."""
        cdef kv_slice value = kv_slice(NULL, 0 if self.reads else self.value_bytes)
        cdef size_t body = 2 + KEY + bytes_field_size(value.n)
        cdef size_t payload = HEADER_BYTES + count * (ITEM_BYTES + body)
        cdef size_t head = 9 if payload > 255 else 2
        cdef uint32_t _i, slot
        cdef uint8_t *d = kv_buf_grow(&conn.out, head + payload)
        if d == NULL:
            raise MemoryError
        if payload > 255:
            d[0] = 2
            kv_store_be64(d + 1, payload)
        else:
            d[0] = 0
            d[1] = <uint8_t>payload
        d = write_header(d + head, OP_REQUESTS, count)
        for _i in range(count):
            conn.idle_count -= 1
            slot = conn.idle[conn.idle_count]
            conn.started[slot] = started
            d = write_item(d, slot, self.kind, <uint32_t>body)
            self.draw = mix(self.draw, 0)
            d[0] = 0x0A
            d[1] = KEY
            write_key(d + 2, self.seed, self.draw % self.key_space)
            value.p = self.pool + (self.draw >> 32) % (POOL_BYTES - value.n)
            d = write_bytes_field(d + 2 + KEY, 0x12, value)
        self.budget -= count
        self.open_requests += count
        self.messages_sent += 1

    cdef int _flush(self, Conn *conn) except -1 nogil:
        """Sends as much as the socket accepts, and asks for EPOLLOUT if bytes are left."""
        cdef ssize_t n
        while conn.sent < conn.out.n:
            n = send(conn.fd, conn.out.p + conn.sent, conn.out.n - conn.sent,
                     MSG_NOSIGNAL | MSG_DONTWAIT)
            if n >= 0:
                conn.sent += n
            elif errno == EAGAIN:
                break
            elif errno != EINTR:
                raise LoadError(CLOSED)
        if conn.sent == conn.out.n:
            conn.sent = conn.out.n = 0
        if conn.blocked != (conn.out.n > 0):
            conn.blocked = not conn.blocked
            self._register(EPOLL_CTL_MOD, conn.fd, conn - self.conns, conn.blocked)

    cdef int _receive(self, Conn *conn) except -1 nogil:
        """Reads from the socket and handles all complete ZMTP frames."""
        cdef size_t head, size
        if not kv_buf_need(&conn.inp, READ_BYTES):
            raise MemoryError
        cdef ssize_t n = recv(conn.fd, conn.inp.p + conn.inp.n, READ_BYTES, MSG_DONTWAIT)
        if n < 0 and (errno == EAGAIN or errno == EINTR):
            return 0
        if n <= 0:
            raise LoadError(CLOSED)
        cdef const uint8_t *p = conn.inp.p
        cdef size_t left = conn.inp.n + n
        while left >= 2:        # the flags in p[0] are 1 more, 2 long, 4 command
            if p[0] & 1:
                raise LoadError(UNEXPECTED)
            head = 9 if p[0] & 2 else 2
            if left < head:
                break
            size = kv_load_be64(p + 1) if p[0] & 2 else p[1]
            if left - head < size:
                break
            if not p[0] & 4:
                self._on_message(conn, p + head, size)
            p += head + size
            left -= head + size
        memmove(conn.inp.p, p, left)
        conn.inp.n = left

    cdef int _on_message(self, Conn *conn, const uint8_t *p, size_t size) except -1 nogil:
        cdef const Header *h = read_header(p, size)
        cdef const ResponseHead *response
        cdef kv_rd r
        cdef uint32_t _i
        cdef uint64_t now = now_ns()
        if h == NULL:
            raise LoadError(UNEXPECTED)
        if h.opcode == OP_ERROR:
            raise error_of(p, size)
        if h.opcode != OP_RESPONSES:
            return 0
        kv_rd_init(&r, p + HEADER_BYTES, size - HEADER_BYTES)
        for _i in range(h.count):
            response = <const ResponseHead *>kv_get_bytes(&r, RESPONSE_BYTES)
            if not r.bad:
                p = kv_get_bytes(&r, response.size)
            if r.bad:
                raise LoadError(UNEXPECTED)
            if response.state & RESPONSE_MORE:
                self._on_events(conn, response.state, p, response.size)
                continue
            if response.id >= self.in_flight or conn.started[response.id] == 0:
                raise LoadError(UNEXPECTED)
            self.buckets[bucket((now - conn.started[response.id]) // 1000)] += 1
            self.codes[response.code] += 1
            if self.reads and response.size < KEY + self.value_bytes:
                self.short += 1
            conn.started[response.id] = 0
            conn.idle[conn.idle_count] = response.id
            conn.idle_count += 1
            self.answered += 1
            self.open_requests -= 1

    cdef int _on_events(self, Conn *conn, int state, const uint8_t *p, size_t n) except -1 nogil:
        """Handles a watch message, or a part of one."""
        if state & RESPONSE_PART or conn.parts.n:
            kv_put_bytes(&conn.parts, p, n)
            if conn.parts.err:
                raise MemoryError
            if state & RESPONSE_PART:
                return 0
            p, n = conn.parts.p, conn.parts.n
        self.events += count_events(p, n)
        kv_buf_clear(&conn.parts)


cdef error_of(const uint8_t *message, size_t size):
    """Returns the exception for an ERROR message, whose text follows a u32 code."""
    text = (<bytes>message[:size])[HEADER_BYTES + 4:]
    return LoadError(f"{CLOSED}: {text.decode('utf-8', 'replace')}")
