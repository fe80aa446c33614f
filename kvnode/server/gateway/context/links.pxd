"""C types for links.py."""

cdef object GONE

cdef class ReconnectingLink:
    cdef public object loop, path, hello, on_message, on_up, on_down, after_batch, endpoint, peer
