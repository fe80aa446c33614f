"""C types for watch_service.py. Every turn calls it, even without watches."""

from kvnode._core.shared.counters cimport SharedCounters
from kvnode.server.gateway.context.database_view cimport DatabaseView

cdef int TERM

cdef class WatchService:
    cdef public DatabaseView view
    cdef public SharedCounters counters
    cdef public object turns, hub, calls, timer_due_us
    cdef public bint hub_has_work

    cdef _set_timer(self)
