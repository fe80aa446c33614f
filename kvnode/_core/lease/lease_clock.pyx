# distutils: language = c++
"""Tracks when leases expire. This is the per-lease part of state/lessor.py.

Only the leader's lessor tracks time, and keep-alives are not logged. So a new leader would start
each lease at its whole TTL, and with frequent elections a long one would never expire. A lease
checkpoint prevents that: it persists the remaining time through the Raft log.

The lessor passes in stored leases, lease events (leases.pyx), keep-alives, and the lease time in
microseconds. Arrays of ids and times are bytes holding little-endian 64-bit integers.

Each lease has a slot in a hash table and an entry in a heap of expiry times. A keep-alive only
updates the slot. When the old time arrives, the heap entry is pushed back with the new one. So a
keep-alive costs one lookup, and each lease moves in the heap once per TTL. Long leases also have an
entry in a second heap, for their checkpoints. Entries of revoked leases are dropped when they are
due; a serial number distinguishes them from those of a later lease with the same id.

Invariants:
1. Unless a lease is being revoked, it has exactly one entry in `self.expiries`, no later than its
   expiry.
2. A lease that is being revoked is not renewed. Its keep-alives get a TTL of 0.
3. A persisted remaining time is cleared through the Raft log (`take_clears`) before a keep-alive is
   answered. If a lease of an hour was persisted at 10 minutes and then renewed, the next leader
   would otherwise end it after 10 minutes.
4. The answer to LeaseLeases takes many calls of `list_some`. It still has exactly the leases that
   existed at its start.

The lessor handles pacing, clock pauses and proposals.
"""

from cpython.bytes cimport PyBytes_FromStringAndSize
from cython.operator cimport dereference, postincrement
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libcpp.queue cimport priority_queue
from libcpp.unordered_map cimport unordered_map
from libcpp.utility cimport pair
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_load_u64, kv_store_u64
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.lease.leases cimport (
    LEASE_CHECKPOINTED,
    LEASE_GRANTED,
    LEASE_REVOKED,
    Lease,
    LeaseEvent,
    decode_lease_record,
    is_meant,
)
from kvnode._core.storage.store cimport (
    STATUS_OK,
    TREE_LEASES,
    TreeScan,
    scan_close,
    scan_next,
    scan_open,
)
from kvnode._core.storage.store_txn cimport ReadTxn

from kvnode.base.errors import CorruptionError, DiskError

cdef enum:
    SECOND_US = 1000000
    NUMBER_BYTES = 8  # in an array of ids or times

ctypedef struct LeaseSlot:
    int64_t id
    uint64_t serial  # distinguishes it from earlier leases with the same id
    uint64_t granted_at  # as in Lease
    int64_t expiry  # microseconds of lease time
    int64_t ttl  # granted seconds
    int64_t persisted  # remaining seconds according to the Raft log; 0: the whole TTL
    uint64_t listing  # the last listing that has taken it, or that started before it
    bint revoking  # a revoke has been proposed
    bint clearing  # a checkpoint that clears `persisted` has been proposed

ctypedef pair[int64_t, uint64_t] Pair
# (-time, (id, serial)). The time is negated because priority_queue yields the largest entry first.
ctypedef pair[int64_t, Pair] HeapEntry
ctypedef priority_queue[HeapEntry] Heap


cdef int schedule(Heap *heap, int64_t at, const LeaseSlot *slot) except -1:
    heap.push(HeapEntry(-at, Pair(slot.id, slot.serial)))


cdef inline bint has_due(Heap *heap, int64_t now) noexcept:
    return not heap.empty() and -heap.top().first <= now


cdef inline uint64_t mix(uint64_t id) noexcept nogil:
    """Scrambles an id, one to one. Clients choose ids, and std::hash leaves integers unchanged."""
    id = (id ^ (id >> 32)) * <uint64_t>0x9E3779B97F4A7C15u
    return id ^ (id >> 29)


cdef inline int64_t seconds_up(int64_t us) noexcept:
    return (us + SECOND_US - 1) // SECOND_US if us > 0 else 0


cdef class LeaseClock:
    """Leases by id. A lease with more than `checkpoint_seconds` left is checkpointed that often."""

    cdef unordered_map[uint64_t, LeaseSlot] slots  # by mix(id)
    cdef Heap expiries, checkpoint_times
    cdef uint64_t serial
    cdef int64_t checkpoint_us
    cdef readonly uint64_t renewed
    cdef readonly uint64_t granted_before  # a log index above that of each lease in the table
    # A listing first moves all leases into a heap, and then takes them out in order.
    cdef uint64_t listing  # its number
    cdef unordered_map[uint64_t, LeaseSlot].iterator unvisited  # the next slot to move
    cdef priority_queue[Pair] by_expiry  # (-expiry, ~id)
    cdef bytearray listed  # the ids taken out so far

    def __cinit__(self, long long checkpoint_seconds=300):
        self.checkpoint_us = checkpoint_seconds * SECOND_US
        self.clear()

    # --- the table

    @property
    def count(self):
        return self.slots.size()

    cdef LeaseSlot *find(self, int64_t id) noexcept nogil:
        cdef unordered_map[uint64_t, LeaseSlot].iterator position = self.slots.find(mix(id))
        return &dereference(position).second if position != self.slots.end() else NULL

    cdef int add(self, int64_t id, Lease lease, int64_t now) except -1:
        """Adds a lease whose remaining time runs from `now`, replacing any with the same id."""
        cdef int64_t left = lease.remaining or lease.ttl
        self.granted_before = max(self.granted_before, lease.granted_at + 1)
        self.serial += 1
        cdef LeaseSlot slot = LeaseSlot(
            id=id,
            serial=self.serial,
            granted_at=lease.granted_at,
            expiry=now + left * SECOND_US,
            ttl=lease.ttl,
            persisted=lease.remaining,
            listing=self.listing,  # a listing that has started must not include it (invariant 4)
            revoking=False,
            clearing=False,
        )
        cdef size_t buckets = self.slots.bucket_count()
        self.remove(id)
        cdef bint is_visiting = self.unvisited != self.slots.end()
        self.slots[mix(id)] = slot
        # A rehash invalidates the iterator. The listing starts again, and skips what it has taken.
        if self.slots.bucket_count() != buckets:
            self.unvisited = self.slots.begin() if is_visiting else self.slots.end()
        schedule(&self.expiries, slot.expiry, &slot)
        if left * SECOND_US > self.checkpoint_us:
            schedule(&self.checkpoint_times, now + self.checkpoint_us, &slot)

    cdef int remove(self, int64_t id) except -1:
        cdef unordered_map[uint64_t, LeaseSlot].iterator position = self.slots.find(mix(id))
        if position != self.slots.end():
            self.add_to_listing(&dereference(position).second)  # invariant 4
            if position == self.unvisited:
                postincrement(self.unvisited)
            self.slots.erase(position)

    def clear(self):
        """Forgets all leases."""
        self.slots.clear()
        self.granted_before = 1
        self.expiries = Heap()
        self.checkpoint_times = Heap()
        self.start_listing()

    def load(self, ReadTxn txn not None, bytes start not None, size_t count_max, int64_t now):
        """Adds stored leases, starting at key `start`. Their remaining time runs from `now`.

        Returns the key to continue at, or None at the end. Errors: CorruptionError, DiskError.
        """
        cdef Lease lease
        cdef int64_t id
        txn.require_open()
        cdef TreeScan scan = scan_open(txn.txn, TREE_LEASES, slice_of(start))
        try:
            while scan_next(&scan):
                if count_max == 0:
                    return bytes_of(scan.key)
                if decode_lease_record(scan.key, scan.value, &id, &lease) != STATUS_OK:
                    raise CorruptionError("a stored lease is corrupt (CRC or header)")
                self.add(id, lease, now)
                count_max -= 1
        finally:
            if scan_close(&scan) != STATUS_OK:
                raise DiskError("the leases could not be read")

    def on_events(self, bytes rows not None, uint64_t after_index, int64_t now):
        """Applies the LeaseEvents in `rows` that are newer than `after_index`.

        Returns the numbers of granted and of revoked leases.
        """
        cdef const LeaseEvent *event = <const LeaseEvent *>slice_of(rows).p
        cdef size_t i
        cdef size_t granted = 0
        cdef size_t revoked = 0
        cdef Lease lease
        cdef LeaseSlot *slot
        for i in range(len(rows) // sizeof(LeaseEvent)):
            # The table was loaded at `after_index`, so it already includes the events up to there.
            if event[i].index <= after_index:
                continue
            if event[i].what == LEASE_GRANTED:
                lease = Lease(ttl=event[i].ttl, remaining=0, granted_at=event[i].detail.granted_at)
                self.add(event[i].id, lease, now)
                granted += 1
            elif event[i].what == LEASE_REVOKED:
                self.remove(event[i].id)
                revoked += 1
            elif event[i].what == LEASE_CHECKPOINTED:
                slot = self.find(event[i].id)
                if slot != NULL:
                    # This only affects the next leader. The expiry here stays as it is.
                    slot.persisted = event[i].detail.remaining
                    slot.clearing = False
        return granted, revoked

    # --- requests

    def renew(self, bytes ids not None, int64_t now, bint count=True):
        """Gives each lease its whole TTL from `now`. With `count`, adds them to `renewed`.

        Returns (TTLs, whether `take_clears` is needed). A lease that is missing or being revoked
        gets 0. A keep-alive that waits for its answer renews repeatedly, without `count`.
        """
        cdef const uint8_t *p = slice_of(ids).p
        cdef size_t i
        cdef size_t n = len(ids) // NUMBER_BYTES
        cdef bytes out = PyBytes_FromStringAndSize(NULL, n * NUMBER_BYTES)
        cdef uint8_t *dst = out
        cdef bint needs_clearing = False
        cdef LeaseSlot *slot
        with nogil:
            for i in range(n):
                slot = self.find(kv_load_u64(p + NUMBER_BYTES * i))
                if slot == NULL or slot.revoking:
                    kv_store_u64(dst + NUMBER_BYTES * i, 0)
                    continue
                # Lease time goes back when the lessor notices a clock pause late. A keep-alive must
                # not shorten the lease then. The heap entry is moved later, in take_expired.
                slot.expiry = max(slot.expiry, now + slot.ttl * SECOND_US)
                if count:
                    self.renewed += 1
                if slot.persisted:
                    needs_clearing = True  # invariant 3
                kv_store_u64(dst + NUMBER_BYTES * i, slot.ttl)
        return out, needs_clearing

    def take_clears(self, bytes ids not None):
        """Returns the leases that need a clearing checkpoint, and marks it as proposed."""
        cdef size_t i
        cdef LeaseSlot *slot
        to_clear = []
        for i in range(len(ids) // NUMBER_BYTES):
            slot = self.find(kv_load_u64(slice_of(ids).p + NUMBER_BYTES * i))
            if slot != NULL and slot.persisted and not slot.revoking and not slot.clearing:
                slot.clearing = True
                to_clear.append(slot.id)
        return to_clear

    def times(self, bytes ids not None, int64_t now):
        """Returns (remaining, granted) seconds for each lease, or (-1, 0) if it is missing."""
        cdef vector[int64_t] out
        cdef size_t i
        cdef LeaseSlot *slot
        for i in range(len(ids) // NUMBER_BYTES):
            slot = self.find(kv_load_u64(slice_of(ids).p + NUMBER_BYTES * i))
            if slot == NULL:
                out.push_back(-1)
                out.push_back(0)
            else:
                out.push_back(max(slot.expiry - now, 0) // SECOND_US)
                out.push_back(slot.ttl)
        return (<char *>out.data())[:NUMBER_BYTES * out.size()]

    # --- listing

    def start_listing(self):
        """Starts to list the leases that exist now. It abandons an unfinished listing."""
        self.listing += 1
        self.unvisited = self.slots.begin()
        self.by_expiry = priority_queue[Pair]()
        self.listed = bytearray()

    cdef int add_to_listing(self, LeaseSlot *slot) except -1:
        if slot.listing != self.listing:
            slot.listing = self.listing
            self.by_expiry.push(Pair(-slot.expiry, ~slot.id))

    def list_some(self, size_t steps_max):
        """Returns the listing's ids, ordered by expiry, or None if it needs another call.

        Each lease takes two steps.
        """
        cdef vector[uint64_t] ids
        while steps_max and self.unvisited != self.slots.end():
            self.add_to_listing(&dereference(postincrement(self.unvisited)).second)
            steps_max -= 1
        while ids.size() < steps_max and self.by_expiry.size():
            ids.push_back(~self.by_expiry.top().second)
            self.by_expiry.pop()
        self.listed += (<char *>ids.data())[:NUMBER_BYTES * ids.size()]
        if ids.size() == steps_max:
            return None
        self.by_expiry = priority_queue[Pair]()  # frees its memory
        listed = bytes(self.listed)
        self.listed = bytearray()
        return listed

    # --- expiry and checkpoints

    cdef LeaseSlot *pop(self, Heap *heap) noexcept:
        """Removes the earliest entry. Returns its lease, or NULL if that no longer exists."""
        cdef Pair entry = heap.top().second
        cdef LeaseSlot *slot = self.find(entry.first)
        heap.pop()
        return slot if slot != NULL and slot.serial == entry.second else NULL

    def take_expired(self, int64_t now, Py_ssize_t count_max):
        """Returns the expired leases, and marks their revokes as proposed."""
        cdef LeaseSlot *slot
        expired = []
        while has_due(&self.expiries, now) and len(expired) < count_max:
            slot = self.pop(&self.expiries)
            if slot != NULL and slot.expiry > now:
                # The lease was renewed after this entry was pushed.
                schedule(&self.expiries, slot.expiry, slot)
            elif slot != NULL:
                slot.revoking = True
                expired.append(slot.id)
        return expired

    def expect_revokes(self, ids, uint64_t granted_before):
        """Marks these leases as being revoked, because a revoke of their ids has been proposed."""
        cdef LeaseSlot *slot
        for id in ids:
            slot = self.find(id)
            if slot != NULL and not slot.revoking and is_meant(slot.granted_at, granted_before):
                slot.revoking = True
                self.serial += 1
                slot.serial = self.serial  # disowns its entries in the heaps (invariant 1)

    def expect_checkpoints(self, checkpoints, uint64_t granted_before):
        """Makes keep-alives clear these (id, remaining seconds), which have been proposed."""
        cdef LeaseSlot *slot
        for id, left in checkpoints:
            slot = self.find(id)
            # A checkpoint of 0 counts only once it is applied (invariant 3).
            if slot != NULL and left and is_meant(slot.granted_at, granted_before):
                slot.persisted = left

    def retry_revokes(self, ids):
        """Makes revokes due again that were refused or had no effect. Returns their number."""
        cdef LeaseSlot *slot
        cdef size_t revokes = 0
        for id in ids:
            slot = self.find(id)
            if slot != NULL and slot.revoking:
                schedule(&self.expiries, slot.expiry, slot)
                slot.revoking = False
                revokes += 1
        return revokes

    def retry_clears(self, ids):
        """Lets `take_clears` return these leases again, after their checkpoint was refused."""
        cdef LeaseSlot *slot
        for id in ids:
            slot = self.find(id)
            if slot != NULL:
                slot.clearing = False

    def take_checkpoints(self, int64_t now, Py_ssize_t count_max):
        """Returns (id, remaining seconds) for the long leases whose checkpoint is due."""
        cdef int64_t left
        cdef LeaseSlot *slot
        checkpoints = []
        while has_due(&self.checkpoint_times, now) and len(checkpoints) < count_max:
            slot = self.pop(&self.checkpoint_times)
            if slot == NULL or slot.revoking:
                continue
            left = seconds_up(slot.expiry - now)
            if 0 < left < (slot.persisted or slot.ttl):
                # Set before the checkpoint is applied, so that a keep-alive in between clears it.
                slot.persisted = left
                checkpoints.append((slot.id, left))
            if slot.ttl * SECOND_US > self.checkpoint_us:
                schedule(&self.checkpoint_times, now + self.checkpoint_us, slot)
        return checkpoints

    def all_checkpoints(self, int64_t now):
        """Returns (id, remaining seconds) for every lease that has used a second or more.

        A leader persists these when it shuts down.
        """
        cdef int64_t left
        checkpoints = []
        for item in self.slots:
            left = max(seconds_up(item.second.expiry - now), 1)
            if not item.second.revoking and left < (item.second.persisted or item.second.ttl):
                checkpoints.append((item.second.id, left))
        return checkpoints

    def check(self):
        """Asserts invariant 1. For tests."""
        cdef Heap heap = self.expiries
        cdef LeaseSlot *slot
        seen = {}
        while heap.size():
            at = -heap.top().first
            slot = self.pop(&heap)
            if slot != NULL:
                assert at <= slot.expiry
                seen[slot.id] = seen.get(slot.id, 0) + 1
        for item in self.slots:
            assert seen.get(item.second.id, 0) == (0 if item.second.revoking else 1)
