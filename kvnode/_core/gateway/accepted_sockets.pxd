# distutils: language = c++
"""The TCP connections of the native port. See accepted_sockets.pyx."""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.admission.memory_accounts cimport MemoryAccounts, AccountHolder


cdef class AcceptedSocket:
    cdef AcceptedSockets table
    cdef int fd  # -1 once libzmq has closed it
    cdef AccountHolder holder
    cdef uint64_t accepted_ns
    cdef int64_t read  # bytes that libzmq had read at the last `recount`
    cdef int64_t delivered  # bytes of the messages that it has delivered
    cdef int faults  # messages that were answered with ERROR
    cdef bint ended

    cdef int on_message(self, int64_t size) except -1
    cdef int recount(self) except -1
    cpdef int end(self) except -1
    cdef void reset(self) noexcept
    cdef void count_fault(self) noexcept
    cdef int on_closed(self) except -1


cdef class AcceptedSockets:
    cdef MemoryAccounts accounts
    cdef object events
    cdef int64_t handshake_bytes  # if libzmq has written more, it has sent a message
    cdef dict open  # by descriptor
    cdef readonly set silent  # those to which libzmq has sent no message so far
    cdef bint emptied  # the ROUTER was found empty after the last `recount` or close

    cpdef int poll(self) except -1
    cdef inline void on_router_empty(self) noexcept:
        self.emptied = True
