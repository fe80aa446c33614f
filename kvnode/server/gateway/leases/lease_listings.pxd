"""Lists the keys of a lease, or all leases. See lease_listings.pyx."""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.lease.leases cimport Attachment
from kvnode._core.mvcc.go_sort cimport Sorter
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode._core.storage.store cimport STATUS_RAISED, Status
from kvnode.server.gateway.admission.admission cimport Admission


cdef class Listing:
    cdef kv_buf out  # the fields of the response after its header
    cdef size_t held_bytes  # about the size of what it has gathered
    cdef int64_t revision  # for the header
    cdef Code code  # once it has ended
    cdef size_t listed  # how many keys or ids have been handled for `out`
    cdef uint64_t until  # the work_clock() at which the step ends

    cdef Status step(
        self, Admission admission, RangeReader reader, uint32_t user
    ) except STATUS_RAISED


cdef class KeyListing(Listing):
    cdef int64_t lease
    cdef bint is_alive  # the leader knows the lease; otherwise no keys are listed
    cdef Attachment at  # the revision at which gathering continues
    cdef bint gathered  # it has all keys
    cdef kv_buf keys  # see push_key
    cdef kv_buf order  # a u32 offset into `keys` for each
    cdef Sorter sorter

    cdef Code gather(self, RangeReader reader) except CODE_RAISED
    cdef bint add_key(self, kv_slice key) noexcept nogil


cdef class IdListing(Listing):
    cdef const unsigned char[::1] ids
