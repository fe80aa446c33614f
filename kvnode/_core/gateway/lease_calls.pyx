# distutils: language = c++
"""LeaseKeepAlive, LeaseTimeToLive and LeaseLeases, for gRPC streams and for Python.

The requests of one turn are batched into one frame per method and sent to consensus, whose reply is
split into the clients' responses. server/gateway/keepalives carries the frames (net/frames:
KEEP_ALIVE and KEPT, LEASE_TIMES, LEASE_IDS).

A keep-alive's header carries the revision from before the request was sent. So if the lease expires
later, no client sees it renewed at a revision that lacks its keys. The keys of LeaseTimeToLive are
read from this member's database, once it has applied the index in the reply.

Invariants:
1. Each keep-alive gets one response, unless its stream is gone or ends with an error.
2. A half-closed stream ends with OK after its last response.
3. A batch is kept until it is answered or given up, and is resent if consensus restarts. That is
   safe because it changes nothing but the expiry times of leases.
4. At most `most` requests are held. A client that does not read its responses loses its stream.
5. Renewing a lease requires write access to its keys, listing its keys requires read access, and
   listing all leases requires read access to all their keys. This member's database decides.

This module deliberately knows nothing of time and quorums. Grants and revokes are in grpc_kv.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libcpp.unordered_map cimport unordered_map
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport (
    kv_buf, kv_buf_free, kv_buf_init, kv_buf_trim, kv_load_u32, kv_load_u64, kv_put_u64, kv_slice,
)
from kvnode._core.codec.kv_messages cimport RespHeader, put_header
from kvnode._core.codec.lease_messages cimport (
    LeaseReq, decode_lease, put_lease_key, put_lease_response, put_lease_status, put_time_to_live,
)
from kvnode._core.admission.admission cimport Admission
from kvnode._core.http2.calls cimport Call, Calls, Methods
from kvnode._core.lease.leases cimport lease_keys
from kvnode._core.mvcc.ranges cimport RangeReader
from kvnode._core.mvcc.records cimport REC_CORRUPT, REC_NOMEM, REC_OK
from kvnode._core.shared.codes cimport (
    CODE_OK, CODE_STOPPED, CODE_TOO_MANY_REQUESTS, CODE_UNKNOWN_KIND, KIND_LEASE_KEEP_ALIVE,
    KIND_LEASE_LEASES, KIND_LEASE_TIME_TO_LIVE, USER_NODE,
)

from kvnode.base.errors import CorruptionError, DecodeError, DiskError

cdef enum:
    KEEP_ALIVE = 0
    TIME_TO_LIVE = 1
    LEASES = 2
    HEAD_BYTES = 16            # a reply starts with u64 token, u64 index
    SCRATCH_KEEP = 1 << 20

METHODS = (
    (b"/etcdserverpb.Lease/LeaseKeepAlive", KEEP_ALIVE, True),
    (b"/etcdserverpb.Lease/LeaseTimeToLive", TIME_TO_LIVE, False),
    (b"/etcdserverpb.Lease/LeaseLeases", LEASES, False),
)
"""(path, number, whether both sides stream)."""

cdef tuple KINDS = (KIND_LEASE_KEEP_ALIVE, KIND_LEASE_TIME_TO_LIVE, KIND_LEASE_LEASES)  # by method

cdef struct Request:
    Call call                  # (0, 0), which no stream has, for a request from Python
    uint64_t callback          # its key in `callbacks` if it is from Python, otherwise 0
    uint32_t user
    int64_t lease
    bint keys

# An open keep-alive stream.
cdef struct Stream:
    Call call
    uint32_t pending           # unanswered requests
    bint half_closed


cdef inline uint64_t key_of(Call call) noexcept nogil:
    return <uint64_t>call.number << 32 | call.generation


cdef class Batch:
    """The requests in one frame to consensus."""

    cdef int method
    cdef vector[Request] requests
    cdef bytes payload
    cdef int64_t revision
    cdef bytes reply


cdef class LeaseCalls(Methods):
    """`wake()` requests a turn. At most `most` requests are held."""

    cdef:
        Calls calls
        Admission admission
        object wake
        bint awake
        vector[vector[Request]] queued     # by method
        unordered_map[uint64_t, Stream] streams
        dict sent                          # by token: batches that wait for their reply
        dict replied                       # by token: batches that wait for this member's database
        dict callbacks
        uint64_t last_callback
        readonly uint64_t next_token
        readonly uint64_t open_count       # unanswered requests
        readonly uint64_t keep_alives      # received so far
        uint64_t most
        RespHeader head
        kv_buf scratch
        kv_buf list

    def __cinit__(self, Calls calls not None, wake, Admission admission=None, *, cluster, member,
                  most=1 << 20):
        self.calls = calls
        self.admission = Admission() if admission is None else admission
        self.wake = wake
        self.most = most
        self.head.cluster_id = cluster
        self.head.member_id = member
        self.queued.resize(len(KINDS))
        self.sent = {}
        self.replied = {}
        self.callbacks = {}
        self.next_token = 1

    def __dealloc__(self):
        kv_buf_free(&self.scratch)
        kv_buf_free(&self.list)

    # --- requests -------------------------------------------------------------------------------

    cdef int on_open(self, Call call, int method) except -1:
        if method == KEEP_ALIVE:
            self.streams[key_of(call)] = Stream(call=call, pending=0, half_closed=False)
        return 0

    cdef int on_message(self, Call call, int method, const uint8_t *p, size_t n) except -1:
        if method == KEEP_ALIVE:
            self.streams[key_of(call)].pending += 1
        return self.enqueue(Request(call, 0, self.calls.user(call), 0, False), method, p, n)

    def submit(self, int kind, bytes body not None, done, uint32_t user=USER_NODE) -> None:
        """Queues a request of one of the three kinds. `done(code, body)` is called once."""
        if kind not in KINDS:
            done(CODE_UNKNOWN_KIND, b"")
            return
        self.last_callback += 1
        self.callbacks[self.last_callback] = done
        self.enqueue(Request(Call(0, 0), self.last_callback, user, 0, False), KINDS.index(kind),
                     body, len(body))

    cdef int enqueue(self, Request r, int method, const uint8_t *p, size_t n) except -1:
        cdef LeaseReq decoded
        cdef int code = decode_lease(p, n, &decoded)
        if code or self.open_count >= self.most or method == KEEP_ALIVE and self.is_full(r):
            return self.refuse(r, code or CODE_TOO_MANY_REQUESTS)
        r.lease = decoded.id
        r.keys = decoded.keys
        self.queued[method].push_back(r)
        self.keep_alives += method == KEEP_ALIVE
        self.open_count += 1
        if not self.awake:
            self.awake = True
            self.wake()
        return 0

    cdef int on_half_close(self, Call call, int method) except -1:
        if self.streams.count(key_of(call)):
            self.streams[key_of(call)].half_closed = True
            if self.streams[key_of(call)].pending == 0:
                self.finish(call, CODE_OK)
        return 0

    cdef int on_gone(self, Call call, int method) except -1:
        self.streams.erase(key_of(call))
        return 0

    # --- frames to and from consensus -----------------------------------------------------------

    @property
    def wants_turn(self):
        """Whether requests are queued or replies are waiting for this member's database."""
        return self.awake or len(self.replied) > 0

    def take_requests(self, RangeReader reader, uint64_t term):
        """Returns the queued requests as [(KIND_LEASE_*, payload)] to send to consensus.

        `reader` reads this member's database. It is None while there is no database.
        """
        cdef Batch batch
        cdef int method
        self.awake = False
        self.head.raft_term = term
        if reader is not None and not self.queued[KEEP_ALIVE].empty():
            self.admission.use_snapshot(reader)
            if self.admission.on:
                self.refuse_forbidden(reader)
        out = []
        for method in range(len(KINDS)):
            if self.queued[method].empty():
                continue
            batch = Batch()
            batch.method = method
            batch.revision = <int64_t>reader.heads.revision if reader is not None else 0
            batch.requests.swap(self.queued[method])
            self.scratch.n = 0            # an error in put_keys leaves part of a response here
            kv_put_u64(&self.scratch, self.next_token)
            if method != LEASES:
                for r in batch.requests:
                    kv_put_u64(&self.scratch, r.lease)
            batch.payload = self.take_scratch()
            self.sent[self.next_token] = batch
            self.next_token += 1
            out.append((KINDS[method], batch.payload))
        return out

    cdef bytes take_scratch(self):
        if self.scratch.err:
            raise MemoryError
        data = self.scratch.p[:self.scratch.n]
        kv_buf_trim(&self.scratch, SCRATCH_KEEP)
        return data

    cdef int refuse_forbidden(self, RangeReader reader) except -1:
        """Refuses the queued keep-alives whose users lack permission."""
        cdef vector[Request] requests
        cdef int code
        requests.swap(self.queued[KEEP_ALIVE])
        for r in requests:
            code = self.admission.lease(reader, r.user, r.lease, True)
            if code == CODE_OK:
                self.queued[KEEP_ALIVE].push_back(r)
            else:
                self.open_count -= 1
                self.refuse(r, code)
        return 0

    def requests_to_resend(self):
        """Returns all unanswered frames, to be resent after consensus has restarted."""
        cdef Batch batch
        return [(KINDS[batch.method], batch.payload) for batch in self.sent.values()]

    def give_up(self, uint64_t below, int code) -> None:
        """Refuses the unanswered batches with a token below `below`. As in etcd, a refused
        keep-alive ends its whole stream."""
        cdef Batch batch
        for batches in (self.sent, self.replied):
            for batch in [batches.pop(token) for token in list(batches) if token < below]:
                self.open_count -= batch.requests.size()
                for r in batch.requests:
                    self.refuse(r, code)

    def on_response(self, bytes payload not None) -> None:
        """Handles KEPT, LEASE_TIMES_OK or LEASE_IDS_OK. Raises DecodeError if it is malformed."""
        cdef size_t n = len(payload)
        if n < HEAD_BYTES:
            raise DecodeError("a lease reply is shorter than its header")
        cdef Batch batch = self.sent.pop(kv_load_u64(payload), None)
        if batch is None:
            return                        # the batch was given up, or sent and answered twice
        if batch.method == KEEP_ALIVE and n != HEAD_BYTES + 8 * batch.requests.size():
            raise DecodeError("the length of KEPT does not match its request")
        if batch.method == TIME_TO_LIVE and n != HEAD_BYTES + 16 * batch.requests.size():
            raise DecodeError("the length of LEASE_TIMES_OK does not match its request")
        batch.reply = payload
        if batch.method == KEEP_ALIVE:
            self.answer_batch(batch, None)
        else:
            self.replied[kv_load_u64(payload)] = batch

    def serve_late(self, RangeReader reader not None):
        """Answers the batches whose index the snapshot includes. Returns whether others remain.

        Raises CorruptionError if an attached key cannot be read.
        """
        cdef Batch batch
        self.admission.use_snapshot(reader)
        for token, batch in list(self.replied.items()):
            if kv_load_u64(<const uint8_t *>batch.reply + 8) <= reader.heads.applied_index:
                self.answer_batch(self.replied.pop(token), reader)
        return len(self.replied) > 0

    # --- responses ------------------------------------------------------------------------------

    cdef bint is_full(self, Request r) noexcept:
        """Whether the client is gone or is not reading its responses."""
        return not r.callback and self.calls.space(r.call) <= 0

    cdef int finish(self, Call call, int code) except -1:
        cdef bint streaming = self.streams.erase(key_of(call))
        return self.calls.finish_code(call, code, streaming)

    cdef int refuse(self, Request r, int code) except -1:
        if not r.callback:
            return self.finish(r.call, code)
        self.callbacks.pop(r.callback)(code, b"")
        return 0

    cdef kv_buf *open_response(self, Request r, int64_t revision) except NULL:
        self.scratch.n = 0
        cdef kv_buf *out = &self.scratch if r.callback else self.calls.begin_message(r.call)
        self.head.revision = revision
        put_header(out, &self.head)
        return out

    cdef int close_response(self, Request r) except -1:
        cdef Stream *s
        if r.callback:
            self.callbacks.pop(r.callback)(CODE_OK, self.take_scratch())
            return 0
        self.calls.end_message(r.call)
        if self.streams.count(key_of(r.call)):
            s = &self.streams[key_of(r.call)]
            s.pending -= 1
            if s.pending or not s.half_closed:
                return 0
        return self.finish(r.call, CODE_OK)

    cdef int answer_batch(self, Batch batch, RangeReader reader) except -1:
        cdef const uint8_t *p = <const uint8_t *>batch.reply + HEAD_BYTES
        cdef size_t i
        cdef Request r
        self.open_count -= batch.requests.size()
        for i in range(batch.requests.size()):
            r = batch.requests[i]
            if batch.method == KEEP_ALIVE:
                put_lease_response(
                    self.open_response(r, batch.revision), r.lease, kv_load_u64(p + 8 * i))
                self.close_response(r)
            elif self.is_full(r):
                self.refuse(r, CODE_TOO_MANY_REQUESTS)
            elif batch.method == TIME_TO_LIVE:
                self.answer_time(r, reader, kv_load_u64(p + 16 * i), kv_load_u64(p + 16 * i + 8))
            else:
                self.answer_ids(r, reader, batch.revision, p, (len(batch.reply) - HEAD_BYTES) // 8)
        return 0

    cdef int answer_time(self, Request r, RangeReader reader, int64_t left,
                         int64_t granted) except -1:
        cdef int code = self.admission.lease(reader, r.user, r.lease, False) if r.keys else CODE_OK
        if code:
            return self.refuse(r, code)
        cdef kv_buf *out = self.open_response(r, reader.heads.revision)
        put_time_to_live(out, r.lease, left, granted)
        if r.keys and left >= 0:
            self.put_keys(reader, r.lease, out)
        return self.close_response(r)

    cdef int put_keys(self, RangeReader reader, int64_t id, kv_buf *out) except -1:
        cdef const uint8_t *p
        cdef const uint8_t *end
        cdef uint64_t count
        cdef kv_slice key
        cdef kv_buf keys
        cdef int rc
        kv_buf_init(&keys)
        try:
            rc = lease_keys(&reader.store.ops, reader.txn, id, &keys, &self.list, &count)
            if rc == REC_CORRUPT:
                raise CorruptionError("the keys of a lease do not match their records")
            if rc == REC_NOMEM:
                raise MemoryError
            if rc != REC_OK:
                raise DiskError("the keys of a lease could not be read")
            p = keys.p
            end = p + keys.n
            while p < end:
                key.n = kv_load_u32(p)
                key.p = p + 4
                p = key.p + key.n
                put_lease_key(out, key)
        finally:
            kv_buf_free(&keys)
            kv_buf_trim(&self.list, SCRATCH_KEEP)
        return 0

    cdef int answer_ids(self, Request r, RangeReader reader, int64_t revision, const uint8_t *ids,
                        size_t count) except -1:
        cdef size_t i
        cdef int code
        if self.admission.on:
            for i in range(count):
                code = self.admission.lease(reader, r.user, kv_load_u64(ids + 8 * i), False)
                if code:
                    return self.refuse(r, code)
        cdef kv_buf *out = self.open_response(r, revision)
        for i in range(count):
            put_lease_status(out, kv_load_u64(ids + 8 * i))
        return self.close_response(r)

    def finish_streams(self) -> None:
        """Ends all keep-alive streams at shutdown, so that their clients move to other members."""
        cdef unordered_map[uint64_t, Stream] streams
        streams.swap(self.streams)
        for entry in streams:
            self.calls.finish_code(entry.second.call, CODE_STOPPED)
