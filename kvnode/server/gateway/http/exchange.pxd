"""C types for exchange.py."""

cdef class Request:
    cdef public str scheme, method, path, common_name
    cdef public bytes query
    cdef public dict headers
    cdef public object peer
    cdef public bint is_websocket
    cdef public Py_ssize_t memory_bytes

    cpdef str header(self, bytes name)

cdef class HttpResponse:  # in the order of the dataclass
    cdef public object status, body, headers

cdef class Exchange:
    cdef public Request request
    cdef public object holder, response
    cdef public bint is_body_taken, awaits_continue, is_half_closed, is_gone
    cdef public double delay_seconds
    cdef public Py_ssize_t reserved_bytes
    cdef public object body_memory
    cdef list _responses
    cdef object _added_headers, _steps, _reader
    cdef Py_ssize_t _charged_bytes
    cdef Py_ssize_t _unsent_bytes
    cdef bint _is_running

    cpdef bytes take(self)
    cpdef bint is_writable(self)
    cpdef add_headers(self, headers)
    cpdef start(self, status, headers)
    cpdef write(self, bytes data, Py_ssize_t chunk_bytes_left=*)
    cpdef end(self)
    cpdef respond(self, HttpResponse response)
    cpdef charge(self, Py_ssize_t size)
    cpdef charge_response(self, Py_ssize_t size, bint is_stream)
    cpdef refund_response(self, Py_ssize_t size)
    cpdef bint is_caller_visible(self)
    cpdef end_body(self)
    cpdef run(self, app)
    cpdef on_input(self)
    cdef _resume(self)
    cpdef bytes _take_input(self)
    cpdef _send_head(self, status, list headers)
    cpdef _on_step_end(self)
    cpdef _on_served(self)
