# distutils: language = c++
"""Monitors the TCP connections of the native port, and ends those that take too much memory.

libzmq accepts connections and buffers their messages in its own thread, without a limit in bytes.
Its monitor names each connection's descriptor, and the kernel knows how much libzmq has read from
it. The part that has not been delivered is charged to the client. For example, if libzmq has read
10 MB, and the gateway has received messages of 4 MB, libzmq holds 6 MB.

A connection is *silent* until the gateway has sent it a message, normally the answer to its HELLO.
Until then its client is unauthenticated, and may send only a few bytes. Its *credit* is the number
of bytes of unanswered requests that the protocol allows it.

`emptied` means that the ROUTER socket has had no message left at some time since the last count.
All messages that were complete at that count have then been delivered.

Invariants:
  1. A descriptor is used only right after `poll`. libzmq reports a connection's end before it
     closes the descriptor, so the number can't belong to one of this thread's files by then.
  2. A connection is ended if it sends more than PIECE_BYTES before it gets a message, or if twice
     its credit is undelivered.
  3. A closed connection's last messages carry a descriptor that may have a new owner. So only the
     kernel's counts can lift a limit.
"""

from kvnode._core.codec.native cimport CREDIT_BYTES, HELLO_MS, PIECE_BYTES
from kvnode._core.shared.meters cimport meter_now_ns

from kvnode._core.shared.refusals import report_ended_client
from kvnode.base.limits import NATIVE_CONNECTION_BYTES

cdef extern from *:
    """
    #include <netinet/in.h>
    #include <linux/sockios.h>
    #include <linux/tcp.h>
    #include <sys/ioctl.h>
    #include <sys/socket.h>
    /* Returns the bytes that have been read from a TCP socket, or fewer if more just arrived. */
    static inline int64_t kv_tcp_read(int fd) {
      struct tcp_info info = {};
      socklen_t n = sizeof(info);
      int unread;
      if (getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &n) || ioctl(fd, FIONREAD, &unread))
        return 0;
      return (int64_t)info.tcpi_bytes_received - unread;
    }
    /* Returns the bytes that have been written to a TCP socket, or fewer if an ACK just arrived. */
    static inline int64_t kv_tcp_written(int fd) {
      struct tcp_info info = {};
      socklen_t n = sizeof(info);
      int unacked;
      if (getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &n) || ioctl(fd, SIOCOUTQ, &unacked))
        return 0;
      return (int64_t)info.tcpi_bytes_acked + unacked;
    }
    /* Resets the connection and discards its unread bytes. libzmq then closes the descriptor. */
    static inline void kv_tcp_reset(int fd) {
      struct sockaddr nowhere = {AF_UNSPEC};
      if (connect(fd, &nowhere, sizeof(nowhere))) shutdown(fd, SHUT_RDWR);
    }
    """
    int64_t kv_tcp_read(int fd) noexcept nogil
    int64_t kv_tcp_written(int fd) noexcept nogil
    void kv_tcp_reset(int fd) noexcept nogil

cdef enum:
    HANDSHAKE_FACTOR = 16  # libzmq keeps a handshake's properties in two maps
    PLAIN_HANDSHAKE_BYTES = 128  # libzmq writes 107, and a message has at least 34
    CURVE_HANDSHAKE_BYTES = 320  # 307, and at least 67
    UNDELIVERED_MAX = 2 * CREDIT_BYTES  # the credit leaves out the headers


cdef class AcceptedSocket:
    """One TCP connection."""

    def __cinit__(self, AcceptedSockets table, int fd):
        self.table = table
        self.fd = fd
        self.holder = AccountHolder(table.accounts, (<object> self).end, NATIVE_CONNECTION_BYTES)
        self.accepted_ns = meter_now_ns()

    cdef int on_message(self, int64_t size) except -1:
        """Counts a delivered message, which had at least `size` bytes on the wire."""
        if self.delivered == 0:
            self.recount()
            self.holder.add(HANDSHAKE_FACTOR * self.read)
        self.delivered += size
        if self.table.emptied:
            # This message was incomplete at the last count, so nothing counted then is left.
            # Otherwise heartbeats and encryption would count as undelivered bytes for ever.
            self.delivered = max(self.delivered, self.read)
        self.holder.set_buffered(max(self.read - self.delivered, 0))
        return 0

    cdef int recount(self) except -1:
        self.read = kv_tcp_read(self.fd)
        if self.ended or self.read <= 0:
            return 0
        self.delivered = min(self.delivered, self.read)  # invariant 3
        cdef int64_t held = self.read - self.delivered
        self.holder.set_buffered(held)
        silent = self.table.silent
        if self.delivered and self in silent:
            if kv_tcp_written(self.fd) > self.table.handshake_bytes:
                silent.remove(self)
        if held > UNDELIVERED_MAX or (self.read > PIECE_BYTES and self in silent):
            if self in silent:
                what = "too much before its HELLO was accepted"
            else:
                what = "more than its credit"
            report_ended_client("it sent " + what, self.holder.remote)
            self.end()
        return 0

    cpdef int end(self) except -1:
        """Disconnects the client. Its undelivered messages must be ignored."""
        self.table.poll()
        self.reset()
        return 0

    cdef void reset(self) noexcept:
        """The same, for a caller that has just polled (invariant 1)."""
        if self.fd >= 0 and not self.ended:
            kv_tcp_reset(self.fd)
        self.ended = True

    cdef void count_fault(self) noexcept:
        self.faults += 1

    cdef int on_closed(self) except -1:
        self.fd = -1
        return self.holder.close()


cdef class AcceptedSockets:
    """`events()` yields the new events of the ROUTER's monitor: (descriptor, whether it opened)."""

    def __cinit__(self, MemoryAccounts accounts not None, events, bint encrypted):
        self.accounts = accounts
        self.events = events
        self.handshake_bytes = CURVE_HANDSHAKE_BYTES if encrypted else PLAIN_HANDSHAKE_BYTES
        self.open = {}
        self.silent = set()

    @property
    def count(self) -> int:
        """The number of connections at the last `poll`."""
        return len(self.open)

    cpdef int poll(self) except -1:
        """Handles the monitor's events, and ends the connections for which there is no room."""
        cdef AcceptedSocket sock
        surplus = []
        for fd, opened in self.events():
            if opened:
                sock = self.open[fd] = AcceptedSocket(self, fd)
                self.silent.add(sock)
                self.accounts.make_room()
                if not self.accounts.can_connect(fd):
                    surplus.append(sock)
            elif fd in self.open:
                sock = self.open.pop(fd)
                self.emptied = False  # its last messages may be unread
                sock.on_closed()
                self.silent.discard(sock)
        for sock in surplus:
            sock.reset()
        return 0

    def recount(self) -> None:
        """Charges each client for what libzmq holds. It takes about 1 µs per connection."""
        cdef AcceptedSocket sock
        self.poll()
        self.emptied = False
        for sock in list(self.open.values()):
            sock.recount()

    def end_above(self, int64_t size) -> None:
        """Ends the connections for which libzmq held more than `size` bytes at the last count."""
        cdef AcceptedSocket sock
        for sock in list(self.open.values()):
            if sock.read - sock.delivered > size and not sock.ended:
                report_ended_client(
                    "clients have exceeded --max-all-clients-bytes", sock.holder.remote
                )
                sock.end()

    def check_silent(self) -> None:
        """Enforces the limits of size and time on connections that have got no message yet."""
        cdef AcceptedSocket sock
        self.poll()
        for sock in list(self.silent):
            sock.recount()
            if not self.emptied or sock not in self.silent:
                continue
            age_ms = (meter_now_ns() - sock.accepted_ns) // 1000000
            # A HELLO that waits has its own timeout, which ends with an ERROR.
            if age_ms > (3 * HELLO_MS if sock.delivered else HELLO_MS):
                sock.end()
