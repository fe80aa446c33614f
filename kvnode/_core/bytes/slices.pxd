"""Conversions to and from bytes objects. They are not in buf.pxd, which is free of Python."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_free, kv_put_bytes, kv_slice


cdef inline kv_slice slice_of(bytes data) noexcept:
    """Returns a slice that is valid while `data` is alive. `data` must not be None."""
    return kv_slice(<const uint8_t *>PyBytes_AS_STRING(data), <size_t>PyBytes_GET_SIZE(data))


cdef inline bytes bytes_of(kv_slice s):
    return PyBytes_FromStringAndSize(<const char *>s.p, <Py_ssize_t>s.n)


cdef inline kv_buf empty_buf() noexcept nogil:
    return kv_buf(p=NULL, n=0, cap=0, err=False)


cdef inline bytes take_bytes(kv_buf *buf):
    """Returns the buffer's content and frees it. Raises MemoryError if a write had failed."""
    try:
        if buf.err:
            raise MemoryError
        return bytes_of(kv_slice(buf.p, buf.n))
    finally:
        kv_buf_free(buf)


cdef inline int append_bytes(kv_buf *buf, const void *p, size_t n) except -1 nogil:
    """Like kv_put_bytes, but raises MemoryError if the buffer cannot grow."""
    kv_put_bytes(buf, p, n)
    if buf.err:
        with gil:
            raise MemoryError
