"""C types for member_links.py."""

cdef class MemberLinks:
    cdef readonly dict handlers, last_seen
    cdef public set admitted
    cdef public object net
    cdef readonly object loop, create_net, on_gone, listening_since

    cpdef send(self, member, kind, payload, urgent=*)
