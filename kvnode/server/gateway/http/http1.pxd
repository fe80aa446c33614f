"""C types for http1.py."""

from kvnode.server.gateway.http.exchange cimport Exchange, Request
from kvnode.server.gateway.http.http1_parser cimport RequestHead, RequestParser

cdef class Http1Exchange(Exchange)

cdef class _Connection:
    cdef public object loop, transport, app, connections, body_bytes_max, scheme, user, peer
    cdef public object holder, timer, stall_timer
    cdef public RequestParser parser
    cdef public Http1Exchange exchange
    cdef public Py_ssize_t input_bytes
    cdef public double pipeline_delay, pipelined_since
    cdef public bint eof, draining, ended, is_reading

    cpdef count_buffers(self)
    cdef _read(self)
    cdef _read_head(self)
    cdef bytes _read_body(self)
    cdef _on_request(self, RequestHead head)
    cpdef on_responded(self, bint keep_alive)
    cdef _end_exchange(self)
    cdef _cancel_timer(self)

cdef class Http1Exchange(Exchange):
    cdef public _Connection connection
    cdef public bytes body, unsent
    cdef public bint http10, keep_alive, chunked, in_chunk

    cpdef feed(self, bytes data)
    cpdef bytes _take_input(self)
    cpdef bint is_writable(self)
    cpdef bint is_caller_visible(self)
    cpdef _send_head(self, status, list headers)
    cpdef write(self, bytes data, Py_ssize_t chunk_bytes_left=*)
    cpdef end(self)
    cdef _send(self, bytes data)
    cpdef _on_step_end(self)
    cpdef _on_served(self)
