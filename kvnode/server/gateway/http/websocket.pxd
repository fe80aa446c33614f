"""C types for websocket.py."""

from kvnode.server.gateway.http.exchange cimport Exchange, HttpResponse

cdef class WebSocket(Exchange):
    cdef public object loop, transport, connections, protocol, handshake, messages, timer
    cdef public bytearray unparsed, fragments
    cdef public list unsent_parts
    cdef public Py_ssize_t parser_bytes, queued_bytes, input_charged, message_bytes_max
    cdef public Py_ssize_t silent_intervals
    cdef public double waiting_since
    cdef public bint is_text, has_room

    cdef Py_ssize_t _input_bytes(self)
    cdef _charge(self)
    cdef _flush(self)
    cdef _control_reading(self)
    cdef _on_frame(self, frame)
    cpdef bytes _take_input(self)
    cpdef bint is_writable(self)
    cpdef bint is_caller_visible(self)
    cpdef write(self, bytes data, Py_ssize_t chunk_bytes_left=*)
    cpdef end(self)
    cpdef respond(self, HttpResponse response)
    cpdef _on_served(self)
