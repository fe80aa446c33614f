# distutils: language = c++
"""etcd's KV service, LeaseGrant and LeaseRevoke, and kvnode's Publish and Purge, over gRPC.

Each message becomes a request to the dispatcher or the read queue, and its response is written
directly into the stream. No Python object is created per request. Only RangeStream requests are
validated in this module; the dispatcher checks the rest.

Invariants:
  1. Each call is finished exactly once, unless its client goes away first.
  2. Unanswered requests are bounded. `for_execution` compares their bytes with two limits of
     config/memory_plan. Up to `executing` it returns GO. Above that it returns WAIT: the call is
     still taken, but the gateway stops reading its sockets. Above `executing_max` it returns
     REFUSE, and the call is refused.
"""

from libc.stdint cimport uint64_t, uint8_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.codec.kv_messages cimport RangeReq, decode_range
from kvnode._core.codec.request_checks cimport check_range
from kvnode._core.shared.codes cimport *
from kvnode.server.gateway.context.request_handle cimport RequestHandle
from kvnode.server.gateway.dispatch.dispatcher cimport Dispatcher
from kvnode.server.gateway.grpc.calls cimport CallHandle, CallTransport, MethodHandler
from kvnode.server.gateway.memory.accounts cimport GO, REFUSE
from kvnode.server.gateway.reads.read_queue cimport READ_SERIALIZABLE, READ_STREAM
from kvnode.server.gateway.responses.responses cimport GrpcResponseWriter

METHODS = (
    (b"/etcdserverpb.KV/Range", KIND_RANGE, False),
    (b"/etcdserverpb.KV/RangeStream", KIND_RANGE_STREAM, True),
    (b"/etcdserverpb.KV/Put", KIND_PUT, False),
    (b"/etcdserverpb.KV/DeleteRange", KIND_DELETE_RANGE, False),
    (b"/etcdserverpb.KV/Txn", KIND_TXN, False),
    (b"/etcdserverpb.KV/Compact", KIND_COMPACT, False),
    (b"/etcdserverpb.Lease/LeaseGrant", KIND_LEASE_GRANT, False),
    (b"/etcdserverpb.Lease/LeaseRevoke", KIND_LEASE_REVOKE, False),
    (b"/kvnodepb.LeaseOwners/Purge", KIND_LEASE_PURGE, False),
    (b"/kvnodepb.Publisher/Publish", KIND_PUBLISH, False),
)
"""(path, KIND_*, whether the server streams)."""


cdef class KvMethods(MethodHandler):
    """Passes calls to `dispatcher`. `wake()` requests a turn."""

    cdef:
        GrpcResponseWriter writer
        CallTransport calls
        Dispatcher dispatcher
        object wake

    def __cinit__(self, GrpcResponseWriter writer not None, Dispatcher dispatcher not None, wake):
        self.writer = writer
        self.calls = writer.calls
        self.dispatcher = dispatcher
        self.wake = wake

    cdef int on_message(self, CallHandle call, int method, const uint8_t *p, size_t n) except -1:
        cdef RequestHandle ref = self.writer.handle(
            conn=call.number,
            reuse_count=call.reuse_count,
            id=method,
            size=n,
            account=self.calls.account(call),
            user=self.calls.user(call),
        )
        cdef RangeReq req
        cdef Code code
        cdef uint64_t executing_bytes = self.dispatcher.scheduler.held_bytes()
        self.writer.request_turn(self.wake)
        if self.dispatcher.accounts.for_execution(executing_bytes + n) == REFUSE:
            code = CODE_TOO_MANY_REQUESTS
        elif method == KIND_RANGE_STREAM:
            code = decode_range(p, n, &req) or check_range(&req)
            if code == CODE_OK:
                self.dispatcher.reads.add_read(
                    &ref, READ_STREAM | (READ_SERIALIZABLE if req.serializable else 0), p, n
                )
        else:
            # With a start time, `slow_requests` reports the call to the logs. A RangeStream keeps
            # an `arrived_us` of 0, so the HTTP/2 layer reports it.
            ref.arrived_us = self.calls.take_start(call)
            code = self.dispatcher.take(&ref, method, NULL, p, n)  # gRPC has no sessions
        if self.dispatcher.accounts.for_execution(self.dispatcher.scheduler.held_bytes()) != GO:
            self.dispatcher.accounts.set_overloaded(True)  # stop reading now, not after this turn
        if code:
            self.dispatcher.writers.slow.note_refusal(&ref, method, kv_slice(p, n), code)
            self.writer.refuse(&ref, code)
        return 0

    cdef int on_gone(self, CallHandle call, int method) except -1:
        # The call may be among the reads that take several turns (long_reads). Or its request may
        # wait for memory, in a queue of its client's account, which is then `waiting_accounts`.
        # Only a turn notices that the call is gone, and frees its memory.
        if (
            self.dispatcher.reads.longs.reads.size()
            or self.dispatcher.accounts.waiting_accounts.size()
        ):
            self.wake()
        return 0

    cdef int on_space(self, CallHandle call, int method) except -1:
        self.wake()
        return 0
