# distutils: language = c++
"""The TCP connections of the native port. See native_sockets.pyx."""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode.server.gateway.memory.accounts cimport AccountHolder, MemoryAccounts
from kvnode.server.gateway.memory.pools cimport Reservation
from kvnode.server.gateway.native.zmtp cimport ClientFrames, Frame, RouterFrames

cdef enum SocketState:
    OPENING  # no input is passed on yet
    OPEN
    CLOSING  # the client is gone, but libzmq has not closed its end
    EMPTYING  # it has, but the ROUTER may still hold messages
    CLOSED

# Why a client's input is not passed on.
cdef enum InputWait:
    NOT_WAITING
    FOR_HANDSHAKE  # for the state OPEN, or for libzmq's answer to the last command
    FOR_FLOOD_SHARE  # it sends ZMTP heartbeats too fast
    FOR_GATEWAY  # it is over its receive limit
    FOR_MEMORY  # for the rest of a frame, or of a message in pieces

# What a socket's reservation in the pool of requests is for.
cdef enum UploadPhase:
    NO_UPLOAD
    FRAME_ARRIVING
    PIECES_ARRIVING
    ARRIVED  # the message has not been handled yet


cdef class NativeSocket:
    cdef NativeSockets table
    cdef SocketState state
    cdef InputWait wait
    cdef readonly bint ended  # the gateway has disconnected the client, and ignores its messages
    cdef object client, router  # the transports of the TCP connection and of the Unix socket
    cdef readonly object peer  # the client's address
    cdef bytes name  # the address of this end of the Unix socket
    cdef object routing_id  # the ROUTER's number for it; None before its first message
    cdef bytes announced_id  # the routing id that the client has chosen
    cdef object on_closed  # or None
    cdef AccountHolder holder
    cdef int64_t charged  # see `recount`
    cdef int faults  # messages that were answered with ERROR
    cdef int64_t allowance  # the message bytes that it may still send before a HELLO is accepted
    cdef int sweeps  # timeout checks since it was accepted
    cdef int stalled_sweeps  # since a frame was delivered, while some are undelivered

    cdef ClientFrames input
    cdef bytearray unread
    cdef size_t unread_at  # the bytes before this have been passed on
    cdef bint is_after_heartbeat  # the last frame that was passed on is one
    cdef uint64_t heartbeat_due_ns  # heartbeats before this time exceed the rate
    cdef int64_t flood_share  # heartbeats that may be passed on in spite of that

    # What libzmq holds for it.
    cdef int64_t metadata_bytes  # of the handshake
    cdef int64_t frames, frame_bytes  # of undelivered messages
    cdef int64_t buffers  # at most so many of libzmq's read buffers contain those frames
    cdef int64_t heartbeats  # unanswered ones

    cdef object unhandled  # a deque of the delivered messages that have not been handled
    cdef int64_t unhandled_bytes
    cdef int64_t joined_bytes  # of the message that arrives in pieces
    cdef int64_t missing_bytes  # of that message, or 0 unless it is large
    cdef int64_t begun_bytes  # the size of the small frame that is arriving, or 0
    cdef Reservation upload
    cdef UploadPhase upload_phase
    cdef AccountHolder requests  # is charged for the requests of its connection, or None
    cdef uint64_t waiting_since_ns  # for memory
    cdef double delay  # seconds for which its input has waited for memory (invariant 5)
    cdef int delay_sweeps  # since the end of that wait
    cdef bint wants_output_turn  # libzmq's next output may free a reservation

    cdef RouterFrames output
    cdef int64_t sent_bytes  # of all messages that the ROUTER has taken for it
    cdef int64_t orphaned_bytes  # the part that is in libzmq, and whose connection has ended

    cdef InputWait pass_frames(self) except *
    cdef void count_passed(self, Frame frame) noexcept
    cdef bint is_ahead(self) except -1
    cdef InputWait begin_frame(self, int64_t size) except *
    cdef bint needs_pool(self, int64_t size) noexcept
    cdef InputWait reserve(self, UploadPhase phase, int64_t size) except *
    cdef void end_upload(self) noexcept
    cdef int time_wait(self, InputWait wait) except -1
    cdef bint is_empty(self) except -1
    cdef bint may_pass_heartbeat(self) noexcept
    cdef int pass_flood(self, int64_t heartbeats) except -1
    cdef int recount(self) except -1
    cdef int on_delivered(self, size_t size) except -1
    cdef int push_unhandled(self, message) except -1
    cdef int replace_first(self, rest) except -1
    cdef int count_pieces(self, int64_t joined_bytes, int64_t size) except -1
    cdef int on_handled(self) except -1
    cdef int on_identified(self, uint32_t routing_id, bytes announced_id) except -1
    cdef void on_hello_accepted(self) noexcept
    cdef int on_output(self, bytes data) except -1
    cdef int charge_output(self, int64_t size) except -1
    cdef int on_router_empty(self) except -1
    cdef int sweep(self) except -1
    cdef int end_for(self, str reason) except -1
    cpdef int end(self) except -1
    cdef int close(self) except -1

    cdef inline bint is_waiting(self) noexcept:
        return self.wait == FOR_GATEWAY or self.wait == FOR_MEMORY
    cdef inline bint has_waiting_input(self) noexcept:
        return self.is_waiting() or len(self.unhandled) > 0
    cdef inline int64_t queued_bytes(self) noexcept:
        return self.sent_bytes - self.output.message_bytes
    cdef inline void count_sent(self, size_t size) noexcept:
        self.sent_bytes += size
    cdef inline void attach_requests(self, AccountHolder holder) noexcept:
        self.requests = holder
    cdef inline void request_turn_on_output(self) noexcept:
        self.wants_output_turn = True
    cdef inline void count_fault(self) noexcept:
        self.faults += 1
    cdef inline void call_when_closed(self, callback) noexcept:
        self.on_closed = callback


cdef class NativeSockets:
    cdef MemoryAccounts accounts
    cdef object loop, request_turn
    cdef bint encrypted
    cdef double delay_max  # in seconds; a write that has waited longer is refused
    cdef bytearray buffer  # all connections read into this
    cdef object short_buffer  # its first bytes
    cdef dict by_name  # all NativeSockets
    cdef dict by_routing_id
    cdef readonly set opening  # those whose Unix socket libzmq has not accepted yet
    cdef readonly set waiting  # those that wait FOR_GATEWAY or FOR_MEMORY
    cdef readonly dict due  # as keys, those that go on once the ROUTER has been emptied
    cdef readonly dict flooding  # as keys, those that wait FOR_FLOOD_SHARE; the first is next
    cdef bint has_flood_timer

    cdef NativeSocket identify(self, uint32_t routing_id, int fd, const char *announced_id)
    cdef int on_router_empty(self) except -1
    cdef int queue_flood(self, NativeSocket socket) except -1
