"""C types for freeing_job.py."""

from kvnode.server.applier.state_writer cimport StateWriter

cdef int BYTES_PER_BUSY_US

cdef class FreeingJob:  # in the order of the dataclass
    cdef public StateWriter state
    cdef public object loop, reads, records_max, on_done, small_write_at, slices

    cpdef charge_time(self, long long busy_us)
    cpdef on_small_write(self)
