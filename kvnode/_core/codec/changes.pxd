"""Reads the events of a WatchResponse or of a change file. See changes.pyx."""

from libc.stdint cimport int64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.bytes.protobuf_fields cimport Fields

cdef struct EncodedEvent:
    kv_slice kv  # the encoded KeyValue
    bint deleted
    int64_t revision

cdef bint next_change(Fields *message, EncodedEvent *out) except -1 nogil
