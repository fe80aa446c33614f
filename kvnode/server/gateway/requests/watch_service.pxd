"""C types for watch_service.py. Every turn calls it, even without watches."""

cdef class WatchService:
    cdef public object turns, view, counters, hub, calls, timer_due_us
    cdef public bint hub_has_work
