"""Lists the keys of a lease, or all leases, one step at a time.

A lease may have a million keys, and listing them at once would stop the gateway's other clients. A
long Range reads all its steps at one revision. That is impossible here, because the store knows
only which keys are attached now. So each step sees its own read snapshot.

Invariants:
1. A key that stays attached during the whole listing is listed once. One that is attached or
   detached meanwhile may be listed or not.
2. Keys are gathered only from a snapshot in which the user may read all keys of the lease.
"""

from kvnode._core.bytes.buf cimport kv_buf_free, kv_load_u64, kv_put_u32, kv_slice, kv_slice_cmp
from kvnode._core.codec.lease_messages cimport put_lease_key, put_lease_status, put_time_to_live
from kvnode._core.lease.leases cimport visit_lease_keys
from kvnode._core.mvcc.go_sort cimport go_sort
from kvnode._core.mvcc.records cimport check_memory, must
from kvnode._core.storage.store cimport STATUS_OK, STATUS_PAUSED
from kvnode._core.txn.writer cimport next_key, push_key
from kvnode._core.shared.codes cimport CODE_OK, CODE_REQUEST_TOO_LARGE
from kvnode._core.shared.work cimport (
    BYTES_PER_WORK,
    STEP_WORK,
    WORK_STEP,
    count_work,
    work_clock,
    work_clock_reached,
)

from kvnode._core.shared.refusals import report_refused_call
from kvnode.base.limits import LEASE_KEYS_BYTES_MAX


cdef class Listing:
    """The abstract base class of responses that are built in steps."""

    def __dealloc__(self):
        kv_buf_free(&self.out)

    cdef Status step(
        self, Admission admission, RangeReader reader, uint32_t user
    ) except STATUS_RAISED:
        """Runs one step. Returns STATUS_PAUSED, or STATUS_OK once the listing has ended."""
        raise NotImplementedError


cdef bint gather_key(void *listing, kv_slice key) noexcept nogil:
    return (<KeyListing> listing).add_key(key)


cdef inline kv_slice key_at(void *listing, size_t i) noexcept nogil:
    cdef size_t at = (<uint32_t *> (<KeyListing> listing).order.p)[i]
    return next_key(&(<KeyListing> listing).keys, &at)


cdef bint key_less(void *listing, size_t i, size_t j) noexcept nogil:
    cdef kv_slice key = key_at(listing, i)
    count_work(key.n // BYTES_PER_WORK)
    return kv_slice_cmp(key, key_at(listing, j)) < 0


cdef void swap_keys(void *listing, size_t i, size_t j) noexcept nogil:
    cdef uint32_t *order = <uint32_t *> (<KeyListing> listing).order.p
    order[i], order[j] = order[j], order[i]


cdef class KeyListing(Listing):
    """A LeaseTimeToLiveResponse with its keys in byte order. The times are in seconds."""

    def __cinit__(self, int64_t lease, int64_t left, int64_t granted):
        self.lease = lease
        self.is_alive = left >= 0
        put_time_to_live(&self.out, lease, left, granted)

    def __dealloc__(self):
        kv_buf_free(&self.keys)
        kv_buf_free(&self.order)
        kv_buf_free(&self.sorter.later)

    cdef bint add_key(self, kv_slice key) noexcept nogil:
        """Returns False if the step has ended."""
        kv_put_u32(&self.order, self.keys.n)
        push_key(&self.keys, key)
        if work_clock_reached(self.until):
            self.gathered = False
            return False
        return True

    cdef Code gather(self, RangeReader reader) except CODE_RAISED:
        """Gathers the next keys."""
        self.revision = reader.heads.revision
        self.gathered = True  # unless add_key ends the step first
        if self.is_alive:
            must(
                visit_lease_keys(reader.txn, self.lease, &self.at, gather_key, <void *> self)
            )
        check_memory(self.keys.err or self.order.err)
        # A lease's keys are stored in the order of their revisions, and `at` is one of those.
        self.at.sub += 1  # the next step starts after the last key that was visited
        self.held_bytes = self.keys.n
        if self.held_bytes > LEASE_KEYS_BYTES_MAX:
            report_refused_call("its lease has too many keys to list: read them with a Range")
            return CODE_REQUEST_TOO_LARGE
        return CODE_OK

    cdef Status step(
        self, Admission admission, RangeReader reader, uint32_t user
    ) except STATUS_RAISED:
        cdef void *listing = <void *> self
        cdef kv_slice key
        cdef Status rc
        self.until = work_clock() + STEP_WORK
        # The listing gathers the keys, sorts them, and encodes them. Each phase can pause.
        if not self.gathered:
            # Each step has a new snapshot, so the permission is checked again (invariant 2).
            rc = admission.admit_lease(reader, user, self.lease, write=False, code=&self.code)
            if rc == STATUS_OK and self.code == CODE_OK:
                self.code = self.gather(reader)
            if rc != STATUS_OK or self.code != CODE_OK:
                # Either the check has paused, or the listing ends with the refusal in `code`.
                return rc
        cdef size_t count = self.order.n // sizeof(uint32_t)
        if not self.gathered:
            return STATUS_PAUSED
        if go_sort(&self.sorter, listing, count, key_less, swap_keys, self.until) == STATUS_PAUSED:
            return STATUS_PAUSED
        while self.listed < count:
            if work_clock_reached(self.until):
                return STATUS_PAUSED
            key = key_at(listing, self.listed)
            # A key that was put between two steps has been gathered twice.
            if self.listed == 0 or key_less(listing, self.listed - 1, self.listed):
                put_lease_key(&self.out, key)
            self.listed += 1
            count_work(WORK_STEP)
        check_memory(self.sorter.later.err)
        kv_buf_free(&self.keys)
        return STATUS_OK


cdef class IdListing(Listing):
    """A LeaseLeasesResponse. `ids` has a u64 for each lease."""

    def __cinit__(self, ids, int64_t revision):
        self.ids = ids
        self.revision = revision

    cdef Status step(
        self, Admission admission, RangeReader reader, uint32_t user
    ) except STATUS_RAISED:
        cdef int64_t lease
        cdef Status rc
        self.until = work_clock() + STEP_WORK
        while self.listed < <size_t> self.ids.shape[0] // 8:
            if work_clock_reached(self.until):
                return STATUS_PAUSED
            lease = kv_load_u64(&self.ids[8 * self.listed])
            rc = admission.admit_lease(reader, user, lease, write=False, code=&self.code)
            if rc != STATUS_OK or self.code != CODE_OK:
                return rc
            put_lease_status(&self.out, lease)
            self.held_bytes = self.out.n
            self.listed += 1
            count_work(WORK_STEP)
        return STATUS_OK
