"""C types for applier.py."""

cimport cython

from kvnode._core.shared.counters cimport SharedCounters
from kvnode.server.applier.gc_job cimport GcJob
from kvnode.server.applier.state_writer cimport StateWriter
from kvnode.server.applier.pending_entries cimport PendingEntries
from kvnode.server.applier.write_window cimport WriteWindow
from kvnode.storage.flusher cimport Flusher

cdef dict armed
cdef int APPLIED, APPLIER_HEARTBEAT, APPLYING, AUTH_EPOCH, DB_DISK_PRESSURE, WAITING, WRITE_WINDOW
cdef object _HEAD, _encode_head, _RESULTS, count_applied
cdef int _FEED, SMALL_BYTES, REPORT_BYTES, CATCH_UP_FACTOR

cdef class Applier:
    cdef public SharedCounters counters
    cdef public StateWriter state
    cdef public PendingEntries pending
    cdef public GcJob garbage_collection
    cdef public dict gateways, gateway_bits
    cdef public Py_ssize_t batch_bytes_max, unreported_bytes
    cdef public WriteWindow window
    cdef public object stall_counted_at_us, waiting_since_us, backlog_wait_us_max
    cdef public bint report_scheduled
    cdef public object config, loop, io, incarnation, database, compact_revision
    cdef public object server, consensus, defrag, copier, checksums, scrub, flush_fd

    cpdef send_lease_changes(self)
    cpdef publish_applied(self)
    @cython.locals(flusher=Flusher)
    cpdef try_apply(self)
    @cython.locals(started_us=cython.longlong, busy_us=cython.longlong)
    cpdef apply(self, long long waited_us)
    @cython.locals(flusher=Flusher)
    cpdef publish_window(self)
    cpdef send_results(self, results)
    cpdef after_commit(self, Py_ssize_t size)
    @cython.locals(flusher=Flusher)
    cpdef poll_flush(self)
    cdef _head(self)
    cpdef wake_gateways(self, bits)
