"""C types for admin.py."""

cimport cython
from libc.stdint cimport uint64_t

cdef dict _NEED_OF, FRAME_OF, NATIVE_HANDLERS
cdef set WAITING_KINDS
cdef object _NOTHING, _STATUS, count_python_call, work_done
cdef int _OK
cdef uint64_t QUEUE_SHARE

cdef class NativeAdmin:
    cdef public object conns, member, leases, admission, accounts, batch_bytes_max, slow_log
    cdef public object charges
    cdef public dict waiting
    cdef public bint wants_turn

    cdef _on_events(self, list events)
    @cython.locals(until=uint64_t, call=NativeCall)
    cdef _start_requests(self)

cdef class NativeCall:  # in the order of the dataclass
    cdef public NativeAdmin admin
    cdef public object conn, reuse_count, request_id, size, kind, body, client, arrived_us

    cpdef start(self)
    cdef int _admit(self) except -1
    cdef _execute(self)
