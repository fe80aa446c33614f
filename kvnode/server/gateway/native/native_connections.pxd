# distutils: language = c++
"""The connections of native clients and their pending responses. See native_connections.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libcpp.list cimport list as linked_list
from libcpp.unordered_map cimport unordered_map
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_buf
from kvnode._core.shared.codes cimport Code
from kvnode.net.zeromq.zmq_functions cimport Zmq, zmq_msg
from kvnode.server.gateway.admission.request_reports cimport RequestReports
from kvnode.server.gateway.context.request_handle cimport RequestHandle
from kvnode.server.gateway.memory.accounts cimport Account, AccountHolder
from kvnode.server.gateway.memory.pools cimport Reservation
from kvnode.server.gateway.native.native_sockets cimport NativeSocket, NativeSockets
from kvnode.server.gateway.responses.responses cimport ResponseWriter

cdef enum ConnectionPhase:
    UNUSED = 0  # in NativeConnections.unused
    AWAITING_HELLO = 1  # no HELLO has been accepted yet
    ACCEPTED = 2

# The reservation for a large response, which lasts until libzmq has passed that on.
cdef struct CoveredResponse:
    Reservation reservation
    int64_t end  # its end, counted in all bytes that are sent to the client

cdef cppclass ClientConnection:
    uint32_t number
    uint32_t reuse_count
    uint32_t routing_id  # ZeroMQ's
    ConnectionPhase phase
    bint blocked  # the socket did not accept its responses; each turn retries
    bint active  # in NativeConnections.active
    Account *account
    int64_t charged  # the unsent response bytes that `covered` leaves to the account
    linked_list[CoveredResponse] covered
    int64_t covered_bytes  # their sizes
    uint32_t user
    uint64_t session  # of its HELLO; 0 if it has none
    uint64_t inflight  # bytes of unanswered requests
    uint64_t credit  # the limit for `inflight`
    uint64_t blocked_us  # when it was last able to send
    uint64_t receiving_us  # when RECEIVING was last sent
    uint64_t seen_us  # when a message of its client was last handled
    uint32_t streams  # open streams (native_streams)
    uint32_t held  # requests that wait for a rate limit
    uint32_t responses  # in `out`
    kv_buf out
    linked_list[kv_buf] long_out  # the messages that are sent in pieces, before `out`
    size_t long_bytes  # their sizes
    size_t long_sent  # the bytes of the first that libzmq has accepted
    kv_buf long_in  # the pieces that have arrived of the client's next message
    uint32_t long_in_size  # the length of that message


cdef inline bint in_use(const ClientConnection *conn) noexcept:
    return conn.phase != UNUSED


cdef inline uint64_t key_of(const ClientConnection *conn) noexcept:
    """Returns a key that stays unique when the connection's number is reused."""
    return <uint64_t> conn.reuse_count << 32 | conn.number


cdef inline int64_t event_cost(uint32_t size) noexcept:
    """Returns the memory that Python needs while it handles a request of this size."""
    return 1024 + 2 * <int64_t> size


cdef class NativeConnections(ResponseWriter):
    cdef:
        Zmq zmq
        void *sock
        vector[ClientConnection *] conns
        vector[ClientConnection *] unused
        unordered_map[uint32_t, ClientConnection *] by_routing_id
        vector[ClientConnection *] active  # connections with responses in `out` or in libzmq
        NativeSockets sockets
        list socket_of  # the NativeSocket of each connection, by number
        list login_of  # likewise the Login of its token, or None
        list holder_of  # likewise its AccountHolder
        uint64_t now_us
        readonly uint64_t sends  # send attempts on the socket
        list events
        readonly RequestReports reports
        vector[uint64_t] ended  # keys of connections that closed with open streams
        size_t open_at  # where the open response starts in `out`

    # Starts a pass over the socket's input. Its time applies until the next one.
    cdef inline void start_reading(self, uint64_t now_us) noexcept:
        self.now_us = now_us
    cdef int add_event(self, tuple event) except -1
    cdef NativeSocket sender_of(self, zmq_msg *ident, zmq_msg *body)
    cdef ClientConnection *conn_of(self, NativeSocket socket) except NULL
    cdef ClientConnection *find(self, uint32_t number, uint32_t reuse_count) noexcept
    cdef int64_t queued_bytes(self, ClientConnection *conn) noexcept
    cdef bint charge(self, ClientConnection *conn) noexcept
    cdef void set_charge(self, ClientConnection *conn, int64_t unsent) noexcept
    cdef uint8_t *add_response(
        self, ClientConnection *conn, uint32_t id, Code code, int state, size_t n
    ) except NULL
    cdef void activate(self, ClientConnection *conn) noexcept
    cdef int count_response(self, ClientConnection *conn, int kind, Code code, size_t n) except -1
    cdef int64_t stream_space(self, ClientConnection *conn) noexcept
    cdef bint send_frame(self, zmq_msg *message, int flags) noexcept
    cdef bint send_ident(self, ClientConnection *conn) noexcept
    cdef int send_message(
        self, ClientConnection *conn, int op, uint32_t count, const uint8_t *p, size_t n
    ) noexcept
    cdef bint send_batch(
        self, ClientConnection *conn, int op, uint32_t count, const uint8_t *p, size_t n
    ) noexcept
    cdef void queue_long(self, ClientConnection *conn) noexcept
    cdef bint send_pieces(self, ClientConnection *conn) noexcept
    cdef bint send_responses(self, ClientConnection *conn) noexcept
    cdef void send_plain(self, ClientConnection *conn, int op, bytes body) noexcept
    cdef int fail(self, ClientConnection *conn, Code code, bytes text) except -1
    cdef int drop_with_error(self, ClientConnection *conn, Code code, bytes text) except -1
    cdef void drop(self, ClientConnection *conn) noexcept
    cdef int disconnect_for(self, ClientConnection *conn, str reason) except -1
    cdef void disconnect(self, ClientConnection *conn) noexcept
