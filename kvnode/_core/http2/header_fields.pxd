"""Builds and parses header fields for connection.pyx. Inline functions only."""

from libc.stdint cimport int64_t, uint8_t
from libc.string cimport strlen

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.http2.nghttp2 cimport (
    NGHTTP2_NV_FLAG_NO_COPY_NAME,
    NGHTTP2_NV_FLAG_NO_COPY_VALUE,
    nghttp2_nv,
)
from kvnode._core.http2.streams cimport equals


cdef inline nghttp2_nv static_field(const char *name, const char *value) noexcept:
    return nghttp2_nv(
        <uint8_t *> name,
        <uint8_t *> value,
        strlen(name),
        strlen(value),
        NGHTTP2_NV_FLAG_NO_COPY_NAME | NGHTTP2_NV_FLAG_NO_COPY_VALUE,
    )


cdef inline int64_t parse_timeout(kv_slice text) noexcept:
    """Returns a grpc-timeout in microseconds, or -1 if it is malformed."""
    cdef const char *units = b"HMSmu"
    cdef int64_t[5] unit_us = [3_600_000_000LL, 60_000_000, 1_000_000, 1000, 1]
    cdef int64_t count = 0
    cdef size_t i
    if text.n < 2 or text.n > 9:
        return -1
    for i in range(text.n - 1):
        if not c'0' <= text.p[i] <= c'9':
            return -1
        count = count * 10 + text.p[i] - c'0'
    for i in range(5):
        if text.p[text.n - 1] == units[i]:
            return count * unit_us[i]
    return (count + 999) // 1000 if text.p[text.n - 1] == c'n' else -1


cdef inline bint starts_with(kv_slice text, const char *prefix) noexcept:
    return equals(kv_slice(text.p, min(text.n, strlen(prefix))), prefix)


cdef inline bint is_base64(kv_slice text) noexcept:
    cdef uint8_t c
    for c in text.p[:text.n]:
        if not (c'A' <= c <= c'Z' or c'a' <= c <= c'z' or c'0' <= c <= c'9' or c in b"+/=,"):
            return False
    return True
