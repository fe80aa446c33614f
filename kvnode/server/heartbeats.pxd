"""C types for heartbeats.py. Each probe and each Status asks for the silence of every process."""

from kvnode._core.shared.counters cimport SharedCounters

cdef int _HEARTBEAT, _ACTIVITY, _BLOCKED

cdef _silence(SharedCounters counters, int record, clock_us)
