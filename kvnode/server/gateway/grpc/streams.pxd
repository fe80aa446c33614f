# distutils: language = c++
"""The table of gRPC streams. See streams.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.shared.codes cimport Code
from kvnode.server.gateway.admission.admission cimport Admission
from kvnode.server.gateway.admission.request_reports cimport RequestReports
from kvnode.server.gateway.grpc.calls cimport CallHandle, CallTransport, MethodHandler, SharedBytes
from kvnode.server.gateway.grpc.routes cimport RouteTable
from kvnode.server.gateway.grpc.stream_state cimport CallPhase, Route, Segment, Stream, is_open
from kvnode.server.gateway.memory.accounts cimport Account, MemoryAccounts
from kvnode.server.gateway.memory.pools cimport Pools


cdef class Streams(CallTransport):
    cdef vector[Stream *] streams  # by number
    # UINT64_MAX means that a stream has no deadline.
    cdef vector[uint64_t] deadlines_us  # by number; dense, so that scanning it is cheap
    cdef vector[Stream *] unused
    cdef vector[Stream *] touched  # streams with new output
    cdef vector[Stream *] unblocked  # streams that are due an on_space
    cdef readonly RouteTable routes
    cdef readonly MemoryAccounts accounts
    cdef Pools pools
    cdef dict granted_watches  # when each was granted a reservation, by stream number
    cdef readonly Admission admission
    cdef readonly uint64_t max_message_bytes
    cdef readonly bint has_leader
    cdef int closed_status  # new calls are refused with this status, unless it is GRPC_OK
    cdef bytes closed_text
    cdef bint busy  # inside nghttp2 or a flush
    cdef bint flush_requested  # `on_work` was called, and the flush has not begun yet
    cdef public object on_work
    cdef uint64_t fixed_us  # the time that a test has set, or 0 for the real clock
    cdef kv_buf discarded  # receives the messages of streams that are gone
    cdef readonly RequestReports reports
    cdef uint64_t slow_us  # a unary call that takes longer is recorded; 0 records none
    cdef list slow_calls  # the first SLOW_MAX of them since `take_slow`
    cdef uint64_t slow_count

    cdef inline Stream *find(self, CallHandle call) noexcept:
        if call.number >= self.streams.size():
            return NULL
        cdef Stream *stream = self.streams[call.number]
        return stream if stream.call.reuse_count == call.reuse_count and is_open(stream) else NULL

    cdef uint64_t now(self) noexcept
    cdef Stream *new_stream(self, Account *account) except NULL
    cdef void release(self, Stream *stream) noexcept
    cdef void drop_input(self, Stream *stream) noexcept
    cdef int touch(self, Stream *stream) except -1
    cdef int request_flush(self) except -1

    # --- the start of a call --------------------------------------------------------------------

    cdef int open_call(self, Stream *stream, bint is_internal=*) except -1
    cdef void identify_by_certificate(self, Stream *stream) noexcept
    cdef void set_timeout(self, Stream *stream, uint64_t timeout_us) noexcept
    cdef int on_held(self, Stream *stream) except -1

    # --- output ---------------------------------------------------------------------------------

    cdef int frame_response(self, Stream *stream, uint8_t *dst, uint64_t n) except -1
    cdef void charge_output(self, Stream *stream) noexcept
    cdef void count_shared(self, Stream *stream, SharedBytes *shared, int64_t n) noexcept
    cdef void drop_shared(self, SharedBytes *shared) noexcept
    cdef int64_t room_of(self, Stream *stream) noexcept
    cdef int queue_own(self, Stream *stream, size_t n) except -1
    cdef void take_output(self, Stream *stream, uint8_t *to, size_t n) noexcept
    cdef void unblock(self, Stream *stream) noexcept
    cdef int unblock_starved(self, bint is_timer) except -1
    cdef bint notify_space(self) except -1

    # --- large output ---------------------------------------------------------------------------

    cdef bint is_awaited(self, Stream *stream, int64_t n) noexcept
    cdef bint may_claim(self, Stream *stream, int pool, int64_t awaited_bytes) noexcept
    cdef bint reserve_memory(self, Stream *stream, int64_t size, int64_t awaited_bytes) except -1
    cdef void shrink_output(self, Stream *stream, int64_t size) noexcept
    cdef void withdraw(self, Stream *stream) noexcept
    cdef void on_collected(self, Stream *stream) noexcept
    cdef int expire_grants(self, uint64_t now_us) except -1

    # --- the end of a call ----------------------------------------------------------------------

    cdef int abandon(self, Stream *stream) except -1
    cdef bint has_timed_out(self, Stream *stream) noexcept
    cdef int refuse(self, Stream *stream, int status, bytes text) except -1
    cdef int refuse_with_code(self, Stream *stream, Code code) except -1
    cdef int refuse_for_memory(self, Stream *stream) except -1
    cdef int refuse_unknown(self, Stream *stream, bytes path) except -1
    cdef int end_call(self, Stream *stream, CallPhase phase, int status, bytes text) except -1
    cdef int count_end(self, Stream *stream, int status, bytes text) except -1
    cdef int expire(self, uint64_t now_us) except -1
