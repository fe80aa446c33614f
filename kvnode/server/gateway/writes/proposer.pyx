# distutils: language = c++
"""Batches a gateway's writes into proposals.

The writes of a turn become one proposal. `write_scheduler` has already decided that a write may
start, and `open_writes` answers it.

A proposal consists of request groups. The applier recognizes a resent group by its session and
sequence. A native client can have a session of its own, and a gRPC client has none.

Invariants:
  1. Requests without a session use the gateway's own. Consecutive ones from the same user form one
     group with one sequence number.
  2. A lease grant is completed before it is proposed (`lease_messages`), so all members apply the
     same id.
  3. A proposal is sealed once it exceeds PROPOSAL_BYTES_SOFT. Later requests go into the next.
  4. After a failed allocation, a buffer may hold part of a request. Its `err` stays set, so `seal`
     raises MemoryError, and the gateway restarts.
  5. A proposal's deadline is the earliest of its writes' deadlines.

envelope.pyx describes the layout of groups.
"""

from cython.operator cimport dereference
from libc.math cimport fabs
from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_buf_free, kv_buf_trim, kv_put_bytes, kv_slice
from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.codec.envelope cimport (
    ENVELOPE_FORMAT_FIRST,
    FLAG_CLIENT_SESSION,
    QUOTA_WITHOUT_ROOM,
    EnvelopeRequest,
    RequestGroup,
    envelope_add_request,
    envelope_begin_batch,
    envelope_fill_group,
    envelope_open_group,
    envelope_put_request,
    envelope_set_groups,
)
from kvnode._core.codec.kv_messages cimport CompactReq, decode_compact
from kvnode._core.codec.lease_messages cimport lease_grant_complete
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.counters cimport STORED_MAX
from kvnode._core.shared.meters cimport meter_now_ns
from kvnode.server.gateway.context.request_handle cimport NO_VALUES
from kvnode.server.gateway.memory.accounts cimport Account
from kvnode.server.gateway.writes.disk_pressure cimport PRESSURE_CRITICAL, disk_pressure_of
from kvnode.server.gateway.writes.open_writes cimport GroupSlot

from kvnode.base.limits import PROPOSAL_BYTES_SOFT
from kvnode.base.versions import FORMAT_LEASE_OWNERS


cdef enum:
    KEEP_BYTES = 1 << 20  # a buffer up to this size is kept for reuse
    NO_TOKEN = 0  # no request from Python has it

cdef double DEADLINE_SPREAD_SECONDS = 0.5  # between the writes of one proposal
cdef uint8_t format_lease_owners = FORMAT_LEASE_OWNERS


cdef class Proposer:
    """Its `open_writes` send the responses to `writers`. `counters` supplies the quota.

    Two of the writers are special: `own` receives Python's responses, and `compactions` delays
    those of physical compactions.
    """

    def __cinit__(
        self,
        ResponseWriters writers not None,
        ResponseWriter own not None,
        CompactionWaiters compactions not None,
        Deadlines deadlines not None,
        *,
        member,
        incarnation,
        SharedCounters counters=None,
    ):
        self.counters = counters
        self.writers = writers
        self.accounts = writers.accounts
        self.own = own
        self.compactions = compactions
        self.deadlines = deadlines
        self.member = member
        self.incarnation = incarnation
        self.soft_bytes = PROPOSAL_BYTES_SOFT
        self.open_writes = OpenWrites(writers, compactions, incarnation)
        self.format = ENVELOPE_FORMAT_FIRST
        self.proposal_next = 1
        self.own_sequence = 1
        self.sealed = []

    def __dealloc__(self):
        kv_buf_free(&self.batch)
        kv_buf_free(&self.own_body)
        kv_buf_free(&self.grant)

    def check(self) -> None:
        """Asserts that the totals match the slots and proposals. For tests."""
        self.open_writes.check(self.proposal_next, self.batch_groups, self.own_refs)
        assert self.own_refs.empty() == (self.own_body.n == 0)

    # --- requests -------------------------------------------------------------------------------

    cdef int add_write(self, const Write *write) except -1:
        """Copies a write into the current proposal."""
        cdef RequestHandle ref = write.ref[0]
        cdef kv_slice body = write.body
        cdef CompactReq compact
        cdef size_t at
        cdef Account *client = self.accounts.of(&ref)
        self.accounts.start_write(&ref, write.response_memory, write.response_bytes)
        self.use_deadline(write.deadline)
        self.batch_scans += write.scans
        if write.kind == KIND_LEASE_GRANT and self.lease_ttl_min:
            self.complete_grant(&body.p, &body.n)
        if write.kind == KIND_COMPACT:
            decode_compact(body.p, body.n, &compact)
            if compact.physical:
                # Its response must wait until garbage collection has reached the revision.
                self.compactions.wrap(&ref, compact.revision)
        cdef kv_slice author = kv_slice(client.author.data(), client.author.size())
        # From this format on, the author of a grant is stored as the owner of its lease.
        if write.kind == KIND_LEASE_GRANT and self.format >= format_lease_owners:
            author = kv_slice(client.grantor.data(), client.grantor.size())
        cdef EnvelopeRequest request = EnvelopeRequest(
            kind=write.kind, flags=0, author=author, body=body
        )
        # A write with a sequence number in its client's session is a group of its own. All others
        # use the gateway's session (invariant 1).
        if write.position != NULL and write.position.sequence != 0:
            at = self.open_group(
                &ref, count=1, position=write.position[0], flags=FLAG_CLIENT_SESSION
            )
            envelope_add_request(&self.batch, at, &request)
            if self.batch.n > self.soft_bytes:
                self.seal()
        else:
            self.add_own(&ref, &request)
        return 0

    def complete_grants(self, uint64_t seed, int64_t ttl_min) -> None:
        """Gives each future grant an id, if it has none, and a TTL of at least `ttl_min` seconds.
        `seed` must be random."""
        self.lease_seed = seed
        self.lease_ttl_min = ttl_min

    cdef int complete_grant(self, const uint8_t **p, size_t *n) except -1:
        kv_buf_clear(&self.grant)
        kv_put_bytes(&self.grant, p[0], n[0])
        lease_grant_complete(p[0], n[0], self.new_lease(), self.lease_ttl_min, &self.grant)
        if self.grant.err:
            raise MemoryError
        p[0] = self.grant.p
        n[0] = self.grant.n
        return 0

    cdef int64_t new_lease(self) noexcept nogil:
        """Returns a pseudo-random positive lease id (splitmix64)."""
        cdef uint64_t z
        while True:
            self.lease_seed += 0x9E3779B97F4A7C15u
            z = self.lease_seed
            z = (z ^ (z >> 30)) * 0xBF58476D1CE4E5B9u
            z = (z ^ (z >> 27)) * 0x94D049BB133111EBu
            z = (z ^ (z >> 31)) >> 1
            if z:
                return <int64_t> z

    cdef uint64_t held_bytes(self) noexcept nogil:
        """Returns the memory that the open writes take, in bytes."""
        return self.open_bytes() + self.own_refs.size() * sizeof(RequestHandle)

    # --- proposals ------------------------------------------------------------------------------

    cdef int use_deadline(self, double deadline) except -1:
        """Prepares the proposal for a write with this deadline (invariant 5).

        A write that has waited long gets another proposal than a new one, which would otherwise
        time out with it.
        """
        if fabs(deadline - self.batch_deadline) > DEADLINE_SPREAD_SECONDS:
            self.seal()
        if deadline < self.batch_deadline or (self.batch_groups == 0 and self.own_refs.empty()):
            self.batch_deadline = deadline
        return 0

    cdef size_t open_group(
        self, const RequestHandle *refs, uint32_t count, SessionPosition position, uint8_t flags
    ) except 0:
        """Gives these requests a group slot, writes their header and returns its offset."""
        cdef GroupSlot *slot
        cdef RequestGroup group
        # The first group starts a new proposal. `seal` fills in the number of groups.
        if self.batch_groups == 0:
            self.since_ns = meter_now_ns()
            kv_buf_trim(&self.batch, KEEP_BYTES)
            envelope_begin_batch(&self.batch, groups=0, format=self.format)
        self.batch_groups += 1
        try:
            slot = self.open_writes.slots.add(refs, count)
        except MemoryError:
            self.batch.err = True  # the group is counted, but has no header
            raise
        slot.proposal = self.proposal_next
        slot.sequence = 0 if flags & FLAG_CLIENT_SESSION else position.sequence
        slot.since_ns = self.since_ns
        memset(&group, 0, sizeof(RequestGroup))
        group.flags = flags
        group.session = position.session
        group.sequence = position.sequence
        group.lowest = position.lowest
        group.member = self.member
        group.incarnation = self.incarnation
        group.slot = slot.number
        group.user = refs[0].user
        # The quota travels in the Raft log, so that all members apply the same one. 0 is no quota.
        if disk_pressure_of(self.counters):
            group.stored_max = QUOTA_WITHOUT_ROOM  # so deletes store no message
        elif self.counters is not None:
            group.stored_max = self.counters.load(STORED_MAX)
        cdef size_t at = envelope_open_group(&self.batch, &group)
        if self.batch.err:
            raise MemoryError
        return at

    cdef int add_own(self, const RequestHandle *ref, const EnvelopeRequest *request) except -1:
        """Queues a valid request for the gateway's own session."""
        if self.own_refs.size() and self.own_refs.back().user != ref.user:
            self.close_own()
        envelope_put_request(&self.own_body, request)
        if self.own_body.err:
            raise MemoryError
        self.own_refs.push_back(ref[0])
        if self.own_body.n > self.soft_bytes:
            self.seal()
        return 0

    cdef int close_own(self) except -1:
        """Writes the queued requests of the gateway's own session to the proposal as one group."""
        cdef SessionPosition position = SessionPosition(
            session=self.own_session, sequence=0, lowest=0
        )
        if self.own_body.err:
            raise MemoryError
        if self.own_refs.empty():
            return 0
        # Until the gateway's session is registered, the group has none, and is not deduplicated.
        if self.own_session:
            position.sequence = self.own_sequence
            self.open_writes.own_open.insert(self.own_sequence)
            self.own_sequence += 1
            # The applier may forget the outcomes below the lowest unanswered sequence.
            position.lowest = dereference(self.open_writes.own_open.begin())
        cdef size_t at = self.open_group(
            self.own_refs.data(), self.own_refs.size(), position, flags=0
        )
        cdef kv_slice requests = kv_slice(self.own_body.p, self.own_body.n)
        envelope_fill_group(&self.batch, at, requests, self.own_refs.size())
        self.own_refs.clear()
        kv_buf_trim(&self.own_body, KEEP_BYTES)
        return 0

    cdef int seal(self) except -1:
        """Completes the current proposal, unless it is empty."""
        self.close_own()
        if self.batch_groups == 0:
            return 0
        if self.batch.err:
            raise MemoryError
        envelope_set_groups(&self.batch, at=0, groups=self.batch_groups)
        cdef bytes batch = self.batch.p[:self.batch.n]
        self.sealed.append((self.proposal_next, batch, self.batch_deadline))
        self.open_writes.add_proposal(
            self.proposal_next, batch, self.batch_groups, self.batch_scans
        )
        self.proposal_next += 1
        self.batch_groups = self.batch_scans = 0
        return 0

    def take_proposals(self) -> list:
        """Returns [(number, batch, deadline)] for all writes queued since the last call.

        The caller keeps each batch until `OpenWrites.take_finished` returns its number, and
        proposes it again if a process dies.
        """
        self.seal()
        sealed, self.sealed = self.sealed, []
        return sealed

    def take_empty(self) -> tuple:
        """Returns (number, batch) of a proposal without requests, which finishes like any other.
        It needs no session, so it is available even if the deduplication window is full.
        Results arrive in order, so its result shows which earlier proposals were lost
        (writes/open_proposals).
        """
        cdef RequestHandle ref = self.own.local_handle(NO_TOKEN, USER_NODE)
        self.seal()
        self.accounts.start_write(&ref, NO_VALUES, size=0)
        self.open_group(
            &ref, count=1, position=SessionPosition(session=0, sequence=0, lowest=0), flags=0
        )
        self.seal()
        number, batch, _ = self.sealed.pop()
        return number, batch

    @property
    def queued_bytes(self) -> int:
        """The size of the current, unsealed proposal."""
        return self.unsealed_bytes()

    @property
    def own_open_count(self) -> int:
        """The used part of the gateway's deduplication window: from the lowest open sequence on."""
        return self.own_window_used()

    cdef uint64_t own_window_used(self) noexcept nogil:
        if self.open_writes.own_open.empty():
            return 0
        return self.own_sequence - dereference(self.open_writes.own_open.begin())

    def propose(
        self,
        uint32_t token,
        int kind,
        const unsigned char[::1] body not None,
        uint32_t user=USER_NODE,
        bytes author not None=b"",
    ) -> None:
        """Proposes a request from Python. `own` receives the response under `token`."""
        cdef RequestHandle ref = self.own.local_handle(token, user)
        if disk_pressure_of(self.counters) == PRESSURE_CRITICAL:
            self.own.refuse(&ref, CODE_NO_SPACE)
            return
        cdef const uint8_t *p = &body[0] if body.shape[0] else NULL
        cdef size_t n = body.shape[0]
        cdef EnvelopeRequest request = EnvelopeRequest(
            kind=kind, flags=0, author=slice_of(author), body=kv_slice(p, n)
        )
        self.accounts.start_write(&ref, NO_VALUES, size=0)
        if kind == KIND_TOKENS or kind == KIND_SESSION_OPEN:  # a late login undoes no write
            self.use_deadline(self.deadlines.clock() + self.deadlines.timeout)
        else:
            self.use_deadline(self.deadlines.current())
        self.add_own(&ref, &request)

    def write_format(self, uint8_t format) -> None:
        """Switches to a format that all members can read."""
        if format != self.format:
            self.seal()
        self.format = format
        self.open_writes.set_format(format)

    def set_session(self, uint64_t session) -> None:
        """Sets the gateway's own session once it is registered. Its sequences start at 1."""
        self.own_session = session
        self.own_sequence = 1
