# distutils: language = c++
"""Recounts the watchers for `WatchHub.check`. See watch_checks.pyx."""

from libcpp.map cimport map

from kvnode.server.gateway.watches.watch_structs cimport WatcherGroup, Interest, WatchStream

# The live watchers of one watched range.
cdef struct InterestCounts:
    size_t watchers
    size_t parked
    size_t prevs
    size_t stamps
    size_t metadata

ctypedef Interest *InterestPointer


cdef class WatcherCensus:
    cdef size_t ids  # all watchers of the streams
    cdef size_t alive
    cdef size_t listed  # in a group, or as parked
    cdef size_t interest_bytes
    cdef map[InterestPointer, InterestCounts] interests

    cdef int add_stream(self, WatchStream *stream) except -1
    cdef int add_group(self, WatcherGroup *group, int state) except -1
    cdef int check_interests(self) except -1
