# distutils: language = c++
"""Native requests that get several responses. See native_streams.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from kvnode.net.native_messages cimport Item
from kvnode.server.gateway.grpc.python_calls cimport LocalClient, InProcessStreams
from kvnode.server.gateway.native.native_connections cimport ClientConnection, NativeConnections
from kvnode.server.gateway.responses.responses cimport ResponseWriter


cdef class NativeStreams(ResponseWriter):
    cdef InProcessStreams streams
    cdef NativeConnections conns
    cdef dict paths  # the gRPC path of each streaming kind
    cdef dict open  # {connection key: {id: NativeStream}}
    cdef dict waiting  # {connection key: [NativeStream that found the connection full]}

    cdef int take(self, ClientConnection *conn, const Item *item, const uint8_t *p) except -1
    cdef int widen(self, ClientConnection *conn, uint32_t id, uint32_t n) except -1
    cdef bint cancel(self, ClientConnection *conn, uint32_t id) except -1
    cdef object find(self, ClientConnection *conn, uint32_t id)
    cdef int add(self, ClientConnection *conn, uint32_t id, LocalClient stream) except -1
    cdef int wait_for_space(self, ClientConnection *conn, LocalClient stream) except -1
    cdef int remove(self, ClientConnection *conn, uint32_t id) except -1
