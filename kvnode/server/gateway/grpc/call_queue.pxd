# distutils: language = c++
"""The calls that wait to be started on one HTTP/2 connection. See call_queue.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint32_t
from libcpp.deque cimport deque
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_slice
from kvnode.server.gateway.grpc.stream_state cimport SLOTS, Slot, Stream
from kvnode.server.gateway.memory.accounts cimport AccountHolder, MemoryAccounts

cdef enum:
    FRAME_HEADER_BYTES = 9

cdef cppclass QueuedCall:
    uint32_t id  # of its stream
    int64_t data_bytes  # the payload of its DATA frames
    bint is_reset  # its client has given up
    vector[uint8_t] frames  # as they arrived, each with its header

# The frame that is arriving.
cdef struct ArrivingFrame:
    uint8_t header[FRAME_HEADER_BYTES]
    size_t header_bytes  # how much of `header` has arrived; 0 once it is complete
    size_t payload_left  # bytes that must arrive before the next header
    bint in_header_block  # a CONTINUATION must follow
    QueuedCall *target  # NULL if the frame goes to nghttp2


cdef class CallQueue:
    cdef MemoryAccounts accounts
    cdef object evict  # ends the connection
    cdef AccountHolder holder  # is charged for the queue; None while that is empty
    cdef deque[QueuedCall] calls  # ordered by id
    cdef int64_t data_bytes  # of all `calls`
    cdef uint32_t slot_exempt_id  # calls up to this id wait for no slot: trailers follow them
    cdef int64_t slots_taken[<int> SLOTS]  # the number of open calls in each Slot
    # The call that nghttp2 is starting.
    cdef vector[uint8_t] starting  # its frames, until nghttp2 has them all
    cdef size_t starting_passed_bytes  # how much of `starting` nghttp2 has received
    cdef int64_t early_data_bytes  # the DATA that it sent while queued; 0 if it was not queued
    cdef bint was_reset  # likewise, whether its client has reset it
    # The input.
    cdef ArrivingFrame frame
    cdef bint must_queue_next  # the next new call is queued even if a slot is free
    cdef uint32_t newest_id  # the highest stream id whose headers have begun to arrive

    cdef bint is_ready(self) noexcept
    cdef bint is_full(self) noexcept
    cdef kv_slice next_piece(self, kv_slice *unread) except *
    cdef void set_slot(self, Stream *stream, Slot slot) noexcept
    cdef int close(self) except -1
    cdef int check(self, Stream *first) except -1

    cdef bint has_free_slot(self) noexcept
    cdef kv_slice read_piece(self, kv_slice *unread) except *
    cdef int begin_frame(self) except -1
    cdef QueuedCall *add_call(self) except NULL
    cdef QueuedCall *find_call(self, uint32_t id) noexcept
    cdef void start_oldest(self) noexcept
    cdef kv_slice continue_start(self) except *
    cdef void queue_next_call(self) noexcept
