"""Routes each response back to its request's client. See responses.pyx."""

from libc.stdint cimport uint8_t, uint32_t

from kvnode._core.bytes.buf cimport kv_buf
from kvnode._core.shared.codes cimport Code
from kvnode.server.gateway.context.request_handle cimport NO_VALUES, NO_WAIT, RequestHandle
from kvnode.server.gateway.grpc.calls cimport CallHandle, CallTransport
from kvnode.server.gateway.memory.accounts cimport NODE_ACCOUNT, MemoryAccounts
from kvnode.server.gateway.memory.pools cimport Reservation
from kvnode.server.gateway.responses.slow_requests cimport SlowRequests


cdef inline CallHandle call_of(const RequestHandle *ref) noexcept:
    """Returns the stream of a gRPC request."""
    return CallHandle(ref.conn, ref.reuse_count)


cdef class ResponseWriter:
    cdef uint32_t number
    cdef MemoryAccounts accounts
    cdef CallTransport calls  # set if the requests are gRPC calls, which can be answered in chunks

    cdef inline RequestHandle handle(
        self,
        uint32_t conn,
        uint32_t reuse_count,
        uint32_t id,
        uint32_t size,
        uint32_t account,
        uint32_t user,
    ) noexcept:
        return RequestHandle(
            writer=self.number,
            kind=0,
            wait_reason=NO_WAIT,
            account=account,
            conn=conn,
            reuse_count=reuse_count,
            id=id,
            size=size,
            reserved=0,
            reserved_in=NO_VALUES,
            is_pooled=False,
            user=user,
            arrived_us=0,
        )

    # Returns the handle of a request that has no connection, and that no client is charged for.
    cdef inline RequestHandle local_handle(self, uint32_t id, uint32_t user) noexcept:
        return self.handle(conn=0, reuse_count=0, id=id, size=0, account=NODE_ACCOUNT, user=user)

    cdef void on_added(self, uint32_t number, MemoryAccounts accounts) noexcept
    cdef bint alive(self, const RequestHandle *ref) noexcept
    cdef int respond(
        self, const RequestHandle *ref, Code code, int state, const uint8_t *p, size_t n
    ) except -1
    cdef int cover(self, const RequestHandle *ref, Reservation *reservation) except -1
    cdef int respond_whole(self, const RequestHandle *ref, kv_buf *body) except -1
    cdef int refuse(self, const RequestHandle *ref, Code code, bytes detail=*) except -1
    cdef kv_buf *open_response(self, const RequestHandle *ref) except NULL
    cdef int close_response(self, const RequestHandle *ref, Code code) except -1
    cdef int undo_response(self, const RequestHandle *ref) except -1
    cdef bint flush(self) except? True


cdef class GrpcResponseWriter(ResponseWriter):
    cdef bint awake  # a turn has been requested

    cdef int request_turn(self, wake) except -1


cdef class ResponseWriters:
    cdef list writers
    cdef readonly MemoryAccounts accounts
    cdef readonly SlowRequests slow

    cdef inline ResponseWriter of(self, const RequestHandle *ref):
        return <ResponseWriter> self.writers[ref.writer]
