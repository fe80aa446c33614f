"""C types for admin.py."""

cdef dict _NEED_OF
cdef int _OK

cdef class NativeAdmin:
    cdef public object conns, member, leases, admission, accounts, batch_bytes_max, slow_log
    cdef public object charges
    cdef public dict waiting
    cdef public bint wants_turn

    cdef _on_events(self, list events)
    cdef _start_requests(self)

cdef class NativeCall:  # in the order of the dataclass
    cdef public NativeAdmin admin
    cdef public object conn, generation, request_id, size, kind, body, client, arrived_us

    cdef int _admit(self) except -1
    cdef _execute(self)
