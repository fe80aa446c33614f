"""C types for member_links.py."""

cdef class MemberLinks:
    cdef public dict handlers, last_seen
    cdef public set admitted
    cdef public object net
    cdef public object loop, create_net, on_gone, listening_since

    cpdef send(self, member, kind, payload, urgent=*)
