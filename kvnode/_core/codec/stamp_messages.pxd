"""Declarations of stamp_messages.pyx. Lifetimes are the same as in kv_messages.pxd."""

from libc.stdint cimport int32_t, int64_t, uint8_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.shared.codes cimport Code

cdef enum:
    AUTHOR_UNKNOWN = 0  # mvccpb.Stamp.Kind
    AUTHOR_USER = 1
    AUTHOR_CERTIFICATE = 2
    AUTHOR_ADDRESS = 3
    AUTHOR_EXPIRY = 4
    AUTHOR_GRANTOR = 5  # only in the Raft log, for lease grants

    AUTHOR_NAME_BYTES_MAX = 500

# An mvccpb.Stamp. If it is all zeros, the stamp is unknown.
cdef struct StampMessage:
    int64_t time_ms
    kv_slice author
    int32_t kind
    kv_slice message

# The author of a request in the Raft log, as base/connections/authors builds it. It must not be
# empty.
cdef inline int32_t author_kind(kv_slice author) noexcept nogil:
    return author.p[0]

cdef inline kv_slice author_name(kv_slice author) noexcept nogil:
    return kv_slice(author.p + 1, author.n - 1)

cdef inline kv_slice other_author(int32_t kind) noexcept nogil:
    """Returns the author with the name "other", for an address or a certificate."""
    if kind == AUTHOR_ADDRESS:
        return kv_slice(<const uint8_t *>b"\3other", 6)
    return kv_slice(<const uint8_t *>b"\2other", 6)

cdef bint is_utf8(kv_slice text) noexcept nogil
cdef bint is_author(int32_t kind, kv_slice name) noexcept nogil
cdef Code check_message(kv_slice message) noexcept nogil

cdef Code decode_stamp(kv_slice body, StampMessage *out) noexcept nogil
cdef void put_stamp(kv_buf *buf, const StampMessage *stamp) noexcept nogil
cdef void put_stamp_field(kv_buf *buf, const StampMessage *stamp) noexcept nogil
