"""C types for gc_job.py."""

from kvnode.server.applier.state_writer cimport StateWriter
from kvnode.state.backlog cimport WorkBacklog

cdef int BUSY_PART

cdef class GcJob:  # in the order of the dataclass
    cdef public StateWriter state
    cdef public object loop, reads, watches, records_max, on_done, small_write_at, steps
    cdef public WorkBacklog time_backlog
    cdef public object step_us

    cpdef charge_time(self, long long busy_us)
    cpdef on_small_write(self)
