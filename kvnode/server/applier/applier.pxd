"""C types for applier.py."""

cimport cython

from kvnode.server.applier.freeing cimport Freeing
from kvnode.server.applier.open_state cimport OpenState
from kvnode.server.applier.pending cimport Pending
from kvnode.storage.flusher cimport Flusher

cdef dict armed
cdef object APPLIED, APPLIER_LIVENESS, SHORTAGE, WAITING, _RESULTS, count_applied
cdef int _FEED, SMALL_BYTES, REPORT_BYTES

cdef class Applier:
    cdef public OpenState state
    cdef public Pending pending
    cdef public Freeing freeing
    cdef public dict gateways, gateway_bits
    cdef public Py_ssize_t batch_bytes_max, unreported_bytes
    cdef public object stall_counted_at_us
    cdef public bint report_scheduled
    cdef public object config, loop, outside, incarnation, counters, opened, compact_revision
    cdef public object rehearsal, server, consensus, defrag, copier, flush_fd

    cpdef send_lease_changes(self)
    @cython.locals(flusher=Flusher)
    cpdef try_apply(self)
    cpdef apply(self)
    cpdef send_results(self, results)
    cpdef after_commit(self, Py_ssize_t size)
    @cython.locals(flusher=Flusher)
    cpdef poll_flush(self)
    cpdef wake_gateways(self, bits)
