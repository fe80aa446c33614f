"""C types for links.py."""

cdef object GONE

cdef class ReconnectingLink:  # in the order of the dataclass
    cdef public object loop, path, hello, on_message, on_up, on_down, after_batch, endpoint, peer
