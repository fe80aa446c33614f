"""C types for freeing.py."""

from kvnode.server.applier.open_state cimport OpenState

cdef int BYTES_PER_BUSY_US

cdef class Freeing:  # in the order of the dataclass
    cdef public OpenState state
    cdef public object loop, reads, records_max, on_done, small_write_at, slices

    cpdef charge_time(self, long long busy_us)
    cpdef on_small_write(self)
