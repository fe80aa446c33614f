from libc.stdint cimport int64_t

cdef enum Stage:
    HEAD
    FIXED_BODY  # it has a Content-Length
    CHUNK_SIZE
    CHUNK_DATA
    CHUNK_END
    TRAILERS

cdef class RequestHead:
    cdef readonly str method
    cdef readonly bytes target  # path and query
    cdef readonly dict headers
    cdef readonly bint is_http10
    cdef readonly bint is_chunked
    cdef readonly int64_t content_length  # 0 if the body is chunked
    cdef readonly bint keep_alive
    cdef readonly bint wants_websocket
    cdef readonly bint awaits_continue  # the client sends the body only after `100 Continue`

    cdef int read_framing(self) except -1

cdef class RequestParser:
    cdef bytearray input
    cdef Py_ssize_t searched  # this much of `input` has no end of the current line or head
    cdef Stage stage
    cdef int64_t bytes_left  # of the body or its current chunk

    cpdef feed(self, data)
    cpdef RequestHead read_head(self)
    cpdef bytes read_body(self)
    cdef bytes take_data(self)
    cdef bint read_chunk_framing(self) except -1
    cdef bytes take_through(self, find_end)
    cdef bytes take(self, Py_ssize_t size)
