"""Fast sending and receiving on a ZeroMQ socket. See zmq_io.pyx."""

cimport cython

from kvnode.net.zeromq.zmq_functions cimport Zmq, zmq_msg


@cython.final
cdef class SocketIO:
    cdef Zmq z  # libzmq's functions
    cdef readonly object socket
    cdef void *handle  # libzmq's socket; NULL after `close`
    cdef int fd
    cdef readonly bint used  # since it was last found empty
    cdef readonly int series  # the peer's series in the metrics (_core/shared/meters)
    cdef bint send_message(self, zmq_msg *m, int flags) except -1
    cdef bint receive_part(self, zmq_msg *m) except -1
    cdef bint send_part(self, bytes part, int flags) except -1
    cpdef bint send(self, bytes header, bytes payload) except -1
    cpdef void on_activity(self) noexcept
    cpdef bint pending(self)
    cpdef list receive(self)
