"""Finds the records that a restore without history can leave out. See history_filter.pyx."""

from libc.stdint cimport int64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.codec.changes cimport EncodedEvent
from kvnode._core.codec.kv_messages cimport KeyValue


cdef class HistoryFilter:
    cdef dict keep_from  # key -> the oldest revision of it that is kept
    cdef bint drops  # `keep_from` is not empty; this can be read without the GIL
    cdef int64_t newest  # the last revision that was scanned
    cdef bint newest_deletes  # that revision has deleted a key
    cdef kv_buf events, kv  # the output of `filter_changes`, and scratch space for one KeyValue

    cdef int append(self, const EncodedEvent *change, kv_slice stamp) except -1
    cdef int scan(self, const KeyValue *kv, int64_t revision, bint deleted) except -1 nogil
    cdef bint keeps(self, kv_slice key, int64_t revision) except -1 nogil
