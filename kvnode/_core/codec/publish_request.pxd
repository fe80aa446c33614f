"""Declarations of publish_request.pyx. Slices point into the body."""

from libc.stdint cimport int64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.codec.kv_messages cimport PutReq
from kvnode._core.shared.codes cimport Code

cdef enum:
    PATTERNS_MAX = 128
    PATTERN_PARTS_MAX = 16

cdef struct Guard:
    kv_slice key
    kv_slice range_end  # empty if the guard is for a single key
    int64_t count  # the number of keys that the client saw
    bint allow_new  # keys that were created after the publication's revision are ignored

cdef struct KeyPattern:
    size_t parts_n
    kv_slice parts[PATTERN_PARTS_MAX]

# A list that is decoded while it is read. Reading uses it up, so read a copy.
cdef struct EncodedList:
    kv_slice rest  # the part of the body that has not been read
    size_t count  # the items that are left

cdef struct Publication:
    int64_t revision  # at which the client has compared; 0 if it has compared nothing
    kv_slice message
    size_t metadata_bytes_max  # the longest metadata of a put
    bint with_metadata  # False ignores the puts' metadata, as older formats do
    EncodedList puts
    EncodedList deletes
    EncodedList guards
    size_t excluded_n
    KeyPattern excluded[PATTERNS_MAX]

cdef Code decode_publication(kv_slice body, Publication *out) noexcept nogil
cdef bint next_put(EncodedList *puts, PutReq *out) noexcept nogil
cdef bint next_delete(EncodedList *deletes, kv_slice *key) noexcept nogil
cdef bint next_guard(EncodedList *guards, Guard *out) noexcept nogil
