# distutils: language = c++
"""LeaseKeepAlive, LeaseTimeToLive and LeaseLeases, for gRPC streams and for Python.

Only the leader knows when leases expire, so a gateway can't answer these from its database. The
requests of one turn are batched into one frame per method and sent to consensus, whose reply is
split into the clients' responses. `lease_service` carries the frames (net/frames: KEEP_ALIVE and
KEPT, LEASE_TIMES, LEASE_IDS).

A keep-alive's header carries the revision from before the request was sent. So if the lease expires
later, no client sees it renewed at a revision that lacks its keys. The keys of LeaseTimeToLive are
read from this member's database, once it has applied the index in the reply.

In a cluster, a batch costs as much CPU time as about 15 keep-alives in it. So keep-alives are
batched across turns too: a batch waits until it has as many as were open together with the previous
one, or until `stop_gathering` is called. For example, if three arrive while a batch of two is
unanswered, the next batch waits for five. A client that sends one at a time, and is alone, never
waits.

Invariants:
1. Each keep-alive gets one response, unless its stream is gone or ends with an error.
2. A half-close or a refused request ends a stream after the responses to all earlier requests. As
   in etcd, those after a refused one renew nothing. Only a batch that is given up ends it at once.
3. A batch is kept until it is answered, its deadline passes, or its callers have left. Resending it
   until then is safe, because it changes nothing but the expiry times of leases.
4. At most `open_max` requests are held. A client that does not read its responses loses its stream.
   Its listings are dropped, and start again when it has read.
5. Renewing a lease requires write access to its keys, listing its keys requires read access, and
   listing all leases requires read access to all their keys. This member's database decides.
6. Users take turns. A user's keep-alives wait, in order, once it has had its share of a turn
   (CLIENT_WORK in shared/work). Its listings (lease_listings) run one after the other. Of all
   users' listings, only one is large.

This module has no clock, and knows nothing of quorums. Grants and revokes are in handlers/grpc_kv.
"""

from collections import Counter, OrderedDict, deque

from libc.math cimport INFINITY
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memset
from libcpp.unordered_map cimport unordered_map
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_free,
    kv_buf_trim,
    kv_load_u64,
    kv_put_bytes,
    kv_put_u64,
)
from kvnode._core.codec.kv_messages cimport RespHeader, put_header
from kvnode._core.codec.lease_messages cimport (
    LeaseReq,
    decode_lease,
    put_lease_response,
    put_time_to_live,
)
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.mvcc.records cimport check_memory
from kvnode._core.shared.codes cimport (
    CODE_CANCELLED,
    CODE_OK,
    CODE_STOPPED,
    CODE_TOO_MANY_REQUESTS,
    CODE_UNAVAILABLE,
    CODE_UNKNOWN_KIND,
    KIND_LEASE_KEEP_ALIVE,
    KIND_LEASE_LEASES,
    KIND_LEASE_TIME_TO_LIVE,
    USER_NODE,
    Code,
)
from kvnode._core.shared.work cimport (
    CLIENT_WORK,
    QUEUE_WORK,
    WORK_PYTHON,
    count_work,
    work_clock,
    work_clock_reached,
)
from kvnode._core.storage.store cimport STATUS_OK, STATUS_PAUSED, Status
from kvnode.server.gateway.admission.admission cimport Admission
from kvnode.server.gateway.grpc.calls cimport CallHandle, CallTransport, MethodHandler
from kvnode.server.gateway.leases.lease_listings cimport IdListing, KeyListing, Listing

from kvnode.base.errors import DecodeError

cdef enum:
    KEEP_ALIVE = 0
    TIME_TO_LIVE = 1
    LEASES = 2
    HEAD_BYTES = 16  # a reply starts with u64 token, u64 index
    KEPT_BYTES = 8  # for each lease in KEPT: u64 TTL
    TIMES_BYTES = 16  # in LEASE_TIMES_OK: u64 time left, u64 granted TTL
    SCRATCH_KEEP = 1 << 20
    LARGE_BYTES = 1 << 20
    SMALL_BYTES = 65536  # a larger response needs a reservation
    UNREAD_BYTES_MAX = 16 << 20  # of a keep-alive stream: about 300,000 responses

METHODS = (
    (b"/etcdserverpb.Lease/LeaseKeepAlive", KEEP_ALIVE, True),
    (b"/etcdserverpb.Lease/LeaseTimeToLive", TIME_TO_LIVE, False),
    (b"/etcdserverpb.Lease/LeaseLeases", LEASES, False),
)
"""(path, number, whether both sides stream)."""

cdef tuple KINDS = (KIND_LEASE_KEEP_ALIVE, KIND_LEASE_TIME_TO_LIVE, KIND_LEASE_LEASES)  # by method

cdef struct LeaseRequest:
    CallHandle call  # unused for a request from Python
    uint64_t callback  # its key in `callbacks` if it is from Python, otherwise 0
    uint32_t user
    int64_t lease
    bint keys  # LeaseTimeToLive also asks for the attached keys

# An open keep-alive stream.
cdef struct KeepAliveStream:
    CallHandle call
    uint32_t pending  # unanswered requests
    bint is_ending  # it takes no more requests, and ends once none is pending
    Code code  # what it ends with


cdef inline LeaseRequest new_request(uint32_t user) noexcept:
    cdef LeaseRequest request
    memset(&request, 0, sizeof(request))
    request.user = user
    return request


cdef inline uint64_t key_of(CallHandle call) noexcept nogil:
    return <uint64_t>call.number << 32 | call.reuse_count


cdef class LeaseBatch:
    """The requests in one frame to consensus."""

    cdef int method
    cdef vector[LeaseRequest] requests
    cdef bytes payload  # the frame, kept for resending
    cdef double deadline
    cdef int64_t revision  # this member's, from before the frame was sent
    cdef bytes reply  # None until consensus has answered


cdef class ListingJob:
    """A request that is being answered by a listing."""

    cdef LeaseRequest request
    cdef Listing listing


cdef class LeaseCalls(MethodHandler):
    """`wake()` requests a turn. At most `open_max` requests are held."""

    cdef:
        CallTransport calls
        Admission admission
        object wake
        readonly bint awake  # a turn has been requested
        vector[vector[LeaseRequest]] queued  # by method
        unordered_map[uint64_t, KeepAliveStream] streams
        dict sent  # by request number (`token`): batches that wait for their reply
        dict replied  # likewise: batches that wait for this member's database
        object jobs  # a deque for each user; the first user is next
        ListingJob large  # the one listing that may exceed LARGE_BYTES
        dict blocked  # by call: requests that wait for their clients to read
        dict callbacks  # (done, is_wanted)
        uint64_t last_callback
        uint64_t next_token
        readonly uint64_t open_count  # unanswered requests, without the blocked ones
        readonly uint64_t keep_alives  # received so far
        uint64_t expected_keep_alives  # the next batch waits for this many
        uint64_t keep_alive_token  # of their latest batch
        uint64_t open_max
        RespHeader head
        kv_buf scratch

    def __cinit__(
        self,
        CallTransport calls not None,
        wake,
        Admission admission=None,
        *,
        cluster,
        member,
        open_max=1 << 20,
    ):
        self.calls = calls
        self.admission = Admission() if admission is None else admission
        self.wake = wake
        self.open_max = open_max
        self.head.cluster_id = cluster
        self.head.member_id = member
        self.queued.resize(len(KINDS))
        self.sent = {}
        self.replied = {}
        self.jobs = OrderedDict()
        self.blocked = {}
        self.callbacks = {}
        self.next_token = 1

    def __dealloc__(self):
        kv_buf_free(&self.scratch)

    def check(self) -> None:
        """Asserts invariants 1, 2 and 4 by counting the requests in all queues. For tests."""
        cdef vector[LeaseRequest] held
        cdef LeaseBatch batch
        cdef ListingJob job
        for queue in self.queued:
            held.insert(held.end(), queue.begin(), queue.end())
        for batch in [*self.sent.values(), *self.replied.values()]:
            held.insert(held.end(), batch.requests.begin(), batch.requests.end())
        jobs = [job for of_user in self.jobs.values() for job in of_user]
        for job in jobs:
            held.push_back(job.request)
        assert held.size() == self.open_count <= self.open_max
        assert self.large is None or self.large in jobs, "the large listing has ended"
        callbacks = []
        pending = Counter()  # by stream
        for request in held:
            if request.callback:
                callbacks.append(request.callback)
            else:
                pending[key_of(request.call)] += 1
        assert sorted(callbacks) == sorted(self.callbacks)
        for entry in self.streams:
            assert entry.second.pending == pending[entry.first]
            assert entry.second.pending or not entry.second.is_ending, "a stream was not ended"

    # --- requests -------------------------------------------------------------------------------

    cdef int on_open(self, CallHandle call, int method) except -1:
        if method == KEEP_ALIVE:
            self.streams[key_of(call)] = KeepAliveStream(
                call=call, pending=0, is_ending=False, code=CODE_OK
            )
        return 0

    cdef int on_message(self, CallHandle call, int method, const uint8_t *p, size_t n) except -1:
        cdef KeepAliveStream *stream = self.stream_of(call)
        if stream != NULL:
            if stream.is_ending:
                return 0
            stream.pending += 1
        cdef LeaseRequest request = new_request(self.calls.user(call))
        request.call = call
        return self.enqueue(request, method, p, n)

    def submit(
        self, int kind, bytes body not None, done, uint32_t user=USER_NODE, is_wanted=None
    ) -> None:
        """Queues a request of one of the three kinds. `done(code, body)` is called once.

        It is given up once `is_wanted()` returns False.
        """
        if kind not in KINDS:
            done(CODE_UNKNOWN_KIND, b"")
            return
        self.last_callback += 1
        self.callbacks[self.last_callback] = done, is_wanted
        cdef LeaseRequest request = new_request(user)
        request.callback = self.last_callback
        self.enqueue(request, KINDS.index(kind), body, len(body))

    cdef int enqueue(self, LeaseRequest request, int method, const uint8_t *p, size_t n) except -1:
        cdef LeaseReq decoded
        cdef bint is_stream = method == KEEP_ALIVE and not request.callback
        cdef Code code = decode_lease(p, n, &decoded)
        if code:
            return self.refuse(request, code)
        # `request_space` is the stream's room minus its unsent bytes, so it can be negative. The
        # room is 0 while other calls of its client have much unread output. Ending the stream then
        # would let healthy leases expire. So only its own unread responses end it.
        is_unread = is_stream and self.calls.request_space(request.call) < -UNREAD_BYTES_MAX
        if self.open_count + len(self.blocked) >= self.open_max or is_unread:
            return self.refuse(request, CODE_TOO_MANY_REQUESTS)
        request.lease = decoded.id
        request.keys = decoded.keys
        return self.add_request(request, method)

    cdef int add_request(self, LeaseRequest request, int method) except -1:
        self.queued[method].push_back(request)
        self.open_count += 1
        if method == KEEP_ALIVE:
            self.keep_alives += 1
            if self.keep_alive_token in self.sent:
                self.expected_keep_alives += 1
            if self.is_gathering() and self.queued[KEEP_ALIVE].size() > 1:
                return 0  # the first one has had its turn, in which the caller started its timer
        return self.request_turn()

    cdef int request_turn(self) except -1:
        if not self.awake:
            self.awake = True
            self.wake()
        return 0

    cdef int on_half_close(self, CallHandle call, int method) except -1:
        cdef KeepAliveStream *stream = self.stream_of(call)
        if stream == NULL:
            return 0
        stream.is_ending = True
        return 0 if stream.pending else self.finish(call, stream.code)

    cdef int on_gone(self, CallHandle call, int method) except -1:
        self.streams.erase(key_of(call))
        self.blocked.pop(key_of(call), None)
        return 0

    cdef int on_space(self, CallHandle call, int method) except -1:
        request = self.blocked.pop(key_of(call), None)
        return 0 if request is None else self.add_request(request, method)

    # --- frames to and from consensus -----------------------------------------------------------

    @property
    def wants_turn(self):
        """Whether requests are queued or replies are waiting for this member's database."""
        return self.awake or bool(self.replied or self.jobs) or not self.queued[LEASES].empty()

    cpdef bint is_gathering(self) noexcept:
        """Returns whether keep-alives wait for others. The caller must limit that time."""
        return 0 < self.queued[KEEP_ALIVE].size() < self.expected_keep_alives

    def stop_gathering(self) -> None:
        """Requests a turn that sends the keep-alives that have arrived."""
        self.expected_keep_alives = 0
        self.request_turn()

    def take_requests(self, RangeReader reader, uint64_t term, double deadline=INFINITY):
        """Returns the queued requests as [(KIND_LEASE_*, payload)] to send to consensus.

        `reader` reads this member's database. It is None while there is no database.
        """
        cdef LeaseBatch batch
        cdef int method
        self.awake = False
        self.head.raft_term = term
        out = []
        for method in range(len(KINDS)):
            if self.queued[method].empty() or (method == KEEP_ALIVE and self.is_gathering()):
                continue
            batch = LeaseBatch()
            batch.method = method
            batch.deadline = deadline
            batch.requests.swap(self.queued[method])
            if reader is not None:
                batch.revision = reader.heads.revision
                self.admission.use_snapshot(reader)
                if method == KEEP_ALIVE and self.admission.auth_enabled:
                    self.admit_keep_alives(batch, reader)
                elif method == LEASES:
                    self.hold_back_lists(batch)
            if method == KEEP_ALIVE:
                # Those that were queued again have waited enough.
                is_complete = self.queued[KEEP_ALIVE].empty()
                self.expected_keep_alives = batch.requests.size() if is_complete else 0
            if batch.requests.empty():
                # The checks above may have refused all requests, or queued them again.
                continue
            # The frame has the request number that its reply repeats, and then the id of each
            # request's lease.
            self.scratch.n = 0
            kv_put_u64(&self.scratch, self.next_token)
            if method != LEASES:
                for request in batch.requests:
                    kv_put_u64(&self.scratch, request.lease)
            batch.payload = self.take_scratch()
            self.sent[self.next_token] = batch
            if method == KEEP_ALIVE:
                self.keep_alive_token = self.next_token
            self.next_token += 1
            out.append((KINDS[method], batch.payload))
        return out

    cdef bytes take_scratch(self):
        if self.scratch.err:
            raise MemoryError
        data = self.scratch.p[:self.scratch.n]
        kv_buf_trim(&self.scratch, SCRATCH_KEEP)
        return data

    cdef int admit_keep_alives(self, LeaseBatch batch, RangeReader reader) except -1:
        """Leaves the permitted keep-alives in the batch. The others are refused or queued again.

        A keep-alive needs permission on all keys of its lease. With 50,000 keys, that check takes
        several turns. So each user gets a share of a turn, and the leases of others don't expire
        meanwhile.
        """
        cdef vector[LeaseRequest] requests, of_served_users
        cdef unordered_map[uint32_t, uint64_t] work  # by user
        cdef unordered_map[uint64_t, Code] refusals  # by stream
        cdef uint64_t before, until = work_clock() + QUEUE_WORK
        cdef Code code = CODE_UNAVAILABLE
        cdef Status rc
        requests.swap(batch.requests)
        for request in requests:
            if not request.callback and refusals.count(key_of(request.call)):
                self.open_count -= 1
                self.refuse(request, refusals[key_of(request.call)])
                continue
            # The request stays paused if its user's share or the turn is used up already.
            rc = STATUS_PAUSED
            while (
                rc == STATUS_PAUSED
                and work[request.user] < CLIENT_WORK
                and not work_clock_reached(until)
            ):
                before = work_clock()
                rc = self.admission.admit_lease(
                    reader, request.user, request.lease, write=True, code=&code
                )
                work[request.user] += work_clock() - before
            if rc == STATUS_OK and code == CODE_OK:
                batch.requests.push_back(request)
            elif rc != STATUS_PAUSED:
                self.open_count -= 1
                self.refuse(request, code)
                if not request.callback:
                    refusals[key_of(request.call)] = code
            elif work[request.user]:
                of_served_users.push_back(request)  # these go last in the next turn
            else:
                # The turn ended before this user got any of it, so the user goes first in the next.
                self.queued[KEEP_ALIVE].push_back(request)
        for request in of_served_users:
            self.queued[KEEP_ALIVE].push_back(request)
        return 0 if self.queued[KEEP_ALIVE].empty() else self.request_turn()

    cdef int hold_back_lists(self, LeaseBatch batch) except -1:
        """Queues LeaseLeases requests again if they must wait.

        A reply is large, because it has all ids. So only one is requested at a time, and none for
        a user who has a listing in progress.
        """
        cdef vector[LeaseRequest] requests
        cdef LeaseBatch open_batch
        cdef bint is_requested = False
        for open_batch in [*self.sent.values(), *self.replied.values()]:
            if open_batch.method == LEASES:
                is_requested = True
        requests.swap(batch.requests)
        for request in requests:
            if is_requested or request.user in self.jobs:
                self.queued[LEASES].push_back(request)
            else:
                batch.requests.push_back(request)
        return 0

    def requests_to_resend(self):
        """Returns all unanswered frames as [(KIND_LEASE_*, payload, deadline)]."""
        cdef LeaseBatch batch
        return [
            (KINDS[batch.method], batch.payload, batch.deadline) for batch in self.sent.values()
        ]

    def give_up(self, double now, Code code) -> None:
        """Refuses the batches that have reached their deadline, or for which no caller waits.

        Their streams end at once, or the response to a later keep-alive could leave a gap.
        """
        cdef LeaseBatch batch
        for batches in (self.sent, self.replied):
            for token, batch in list(batches.items()):
                if batch.deadline <= now or not self.is_wanted(batch):
                    del batches[token]
                    self.open_count -= batch.requests.size()
                    for request in batch.requests:
                        if request.callback:
                            self.refuse(request, code)
                        else:
                            self.finish(request.call, code)

    cdef bint is_wanted(self, LeaseBatch batch) noexcept:
        for request in batch.requests:
            if not self.is_gone(request):
                return True
        return False

    cdef int batch_without_sending(self) except -1:
        """Moves the queued requests into `sent`, where `give_up` finds them."""
        self.expected_keep_alives = 0
        self.take_requests(reader=None, term=0)
        return 0

    def refuse_all(self, Code code) -> None:
        """Refuses all requests, including those that have been listed in part."""
        cdef ListingJob job
        self.batch_without_sending()
        self.give_up(now=INFINITY, code=code)
        while self.jobs:
            for job in self.jobs.popitem()[1]:
                self.end_job(job, code)
        while self.blocked:
            self.refuse(self.blocked.popitem()[1], code)

    def on_response(self, bytes payload not None) -> None:
        """Handles KEPT, LEASE_TIMES_OK or LEASE_IDS_OK. Raises DecodeError if it is malformed."""
        cdef size_t n = len(payload)
        if n < HEAD_BYTES:
            raise DecodeError("a lease reply is shorter than its header")
        cdef LeaseBatch batch = self.sent.pop(kv_load_u64(payload), None)
        if batch is None:
            return  # the batch was given up, or sent and answered twice
        if batch.method == KEEP_ALIVE and n != HEAD_BYTES + KEPT_BYTES * batch.requests.size():
            raise DecodeError("the length of KEPT does not match its request")
        if batch.method == TIME_TO_LIVE and n != HEAD_BYTES + TIMES_BYTES * batch.requests.size():
            raise DecodeError("the length of LEASE_TIMES_OK does not match its request")
        batch.reply = payload
        if batch.method == KEEP_ALIVE:
            self.answer_batch(batch, reader=None)
        else:
            self.replied[kv_load_u64(payload)] = batch

    def serve_replies(self, RangeReader reader not None):
        """Answers the batches whose index the read snapshot includes, and continues the listings.

        Raises CorruptionError if an attached key cannot be read.
        """
        cdef LeaseBatch batch
        self.admission.use_snapshot(reader)
        for token, batch in list(self.replied.items()):
            if kv_load_u64(<const uint8_t *>batch.reply + 8) <= reader.heads.applied_index:
                self.answer_batch(self.replied.pop(token), reader)
        if self.jobs:
            self.run_jobs(reader)
            if self.jobs or not self.queued[LEASES].empty():
                self.request_turn()

    # --- listings -------------------------------------------------------------------------------

    cdef int add_job(self, LeaseRequest request, Listing listing) except -1:
        cdef ListingJob job = ListingJob()
        job.request = request
        job.listing = listing
        self.jobs.setdefault(request.user, deque()).append(job)
        self.open_count += 1
        return 0

    cdef int run_jobs(self, RangeReader reader) except -1:
        cdef uint64_t until = work_clock() + CLIENT_WORK
        while self.jobs and not work_clock_reached(until):
            count_work(WORK_PYTHON)
            user, jobs = next(iter(self.jobs.items()))
            self.jobs.move_to_end(user)
            if self.step_job(jobs[0], reader):
                jobs.popleft()
            if not jobs:
                del self.jobs[user]
        return 0

    cdef bint step_job(self, ListingJob job, RangeReader reader) except -1:
        """Runs a step unless it has to wait. Returns whether the job has ended."""
        if self.is_gone(job.request):
            self.end_job(job, CODE_CANCELLED)
            return True
        if not job.request.callback and self.calls.request_space(job.request.call) <= 0:
            return self.block(job)
        # Only one listing at a time may grow beyond LARGE_BYTES. The others wait (invariant 6).
        if job.listing.held_bytes > LARGE_BYTES:
            if self.large is not None and self.large is not job:
                return False
            self.large = job
        if job.listing.step(self.admission, reader, job.request.user) == STATUS_PAUSED:
            return False
        cdef int64_t size = job.listing.out.n
        cdef bint is_large = size > SMALL_BYTES and not (job.request.callback or job.listing.code)
        if is_large and not self.calls.request_chunk(job.request.call, size, size):
            return self.block(job)
        self.end_job(job, job.listing.code)
        return True

    cdef bint block(self, ListingJob job) except -1:
        """Drops a listing that can't be sent now. `on_space` queues it again (invariant 4)."""
        self.forget_job(job)
        self.blocked[key_of(job.request.call)] = job.request
        return True

    cdef void forget_job(self, ListingJob job) noexcept:
        self.open_count -= 1
        if self.large is job:
            self.large = None

    cdef int end_job(self, ListingJob job, Code code) except -1:
        cdef kv_buf *fields = &job.listing.out
        self.forget_job(job)
        if code:
            return self.refuse(job.request, code)
        check_memory(fields.err)
        kv_put_bytes(self.open_response(job.request, job.listing.revision), fields.p, fields.n)
        kv_buf_free(fields)
        return self.close_response(job.request)

    # --- responses ------------------------------------------------------------------------------

    cdef bint is_gone(self, LeaseRequest request) noexcept:
        if not request.callback:
            return not self.calls.alive(request.call)
        is_wanted = self.callbacks[request.callback][1]
        return is_wanted is not None and not is_wanted()

    cdef int finish(self, CallHandle call, Code code) except -1:
        cdef bint streaming = self.streams.erase(key_of(call))
        return self.calls.finish_code(call, code, streaming)

    cdef KeepAliveStream *stream_of(self, CallHandle call) noexcept:
        """Returns NULL if the call is unary, or has ended."""
        return &self.streams[key_of(call)] if self.streams.count(key_of(call)) else NULL

    cdef int end_request(self, CallHandle call, Code code) except -1:
        """Ends the call, unless it is a stream that goes on or owes responses (invariant 2)."""
        cdef KeepAliveStream *stream = self.stream_of(call)
        if stream == NULL:
            return self.finish(call, code)
        stream.pending -= 1
        if code:
            # This replaces the code of a later request, which `enqueue` may have refused already.
            stream.is_ending = True
            stream.code = code
        return 0 if stream.pending or not stream.is_ending else self.finish(call, stream.code)

    cdef int refuse(self, LeaseRequest request, Code code) except -1:
        if not request.callback:
            return self.end_request(request.call, code)
        self.callbacks.pop(request.callback)[0](code, b"")
        return 0

    cdef kv_buf *open_response(self, LeaseRequest request, int64_t revision) except NULL:
        self.scratch.n = 0
        cdef kv_buf *out = (
            &self.scratch if request.callback else self.calls.begin_message(request.call)
        )
        self.head.revision = revision
        put_header(out, &self.head)
        return out

    cdef int close_response(self, LeaseRequest request) except -1:
        if request.callback:
            self.callbacks.pop(request.callback)[0](CODE_OK, self.take_scratch())
            return 0
        self.calls.end_message(request.call)
        self.calls.end_output(request.call)
        return self.end_request(request.call, CODE_OK)

    cdef int answer_batch(self, LeaseBatch batch, RangeReader reader) except -1:
        cdef const uint8_t *p = <const uint8_t *>batch.reply + HEAD_BYTES
        cdef const uint8_t *times
        cdef size_t i
        cdef LeaseRequest request
        # A request that goes on as a listing is counted again by `add_job`.
        self.open_count -= batch.requests.size()
        for i in range(batch.requests.size()):
            request = batch.requests[i]
            if batch.method == KEEP_ALIVE:
                put_lease_response(
                    self.open_response(request, batch.revision),
                    request.lease,
                    kv_load_u64(p + KEPT_BYTES * i),
                )
                self.close_response(request)
            elif batch.method == LEASES:
                self.add_job(
                    request, IdListing(memoryview(batch.reply)[HEAD_BYTES:], batch.revision)
                )
            else:
                times = p + TIMES_BYTES * i
                self.answer_time(
                    request, reader, left=kv_load_u64(times), granted=kv_load_u64(times + 8)
                )
        return 0

    cdef int answer_time(
        self, LeaseRequest request, RangeReader reader, int64_t left, int64_t granted
    ) except -1:
        if request.keys:
            return self.add_job(request, KeyListing(request.lease, left, granted))
        put_time_to_live(
            self.open_response(request, reader.heads.revision), request.lease, left, granted
        )
        return self.close_response(request)

    def finish_streams(self) -> None:
        """Ends all keep-alive streams at shutdown, so that their clients move to other members."""
        cdef unordered_map[uint64_t, KeepAliveStream] streams
        streams.swap(self.streams)
        for entry in streams:
            self.calls.finish_code(entry.second.call, CODE_STOPPED)
