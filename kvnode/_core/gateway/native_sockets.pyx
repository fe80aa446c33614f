# distutils: language = c++
"""Watches the TCP connections of the native port, and ends those that hoard memory.

libzmq accepts connections and buffers their messages in its own thread, without a limit in bytes.
Its monitor names each connection's descriptor, and the kernel knows how much libzmq has read from
it. The part that has not been delivered is charged to the client. Callers: conns, nativerequests,
server/gateway/zmqserver.

Invariants:
  1. A descriptor is used only right after `poll`. libzmq reports a connection's end before it
     closes the descriptor, so the number can't belong to one of this thread's files by then.
  2. A connection is ended if it sends more than HELLO_BYTES up to the end of its first message, or
     if twice its credit is undelivered.
"""

from kvnode._core.codec.native cimport CREDIT_BYTES, HELLO_BYTES, HELLO_MS
from kvnode._core.shared.meters cimport M_CLIENTS_ENDED, meter_add, meter_now_ns

from kvnode._core.shared.connection_errors import log
from kvnode.base.limits import NATIVE_CONNECTION_BYTES

cdef extern from *:
    """
    #include <netinet/in.h>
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
    /* Resets the connection and discards its unread bytes. libzmq then closes the descriptor. */
    static inline void kv_tcp_reset(int fd) {
      struct sockaddr nowhere = {AF_UNSPEC};
      if (connect(fd, &nowhere, sizeof(nowhere))) shutdown(fd, SHUT_RDWR);
    }
    """
    int64_t kv_tcp_read(int fd) noexcept nogil
    void kv_tcp_reset(int fd) noexcept nogil
    ssize_t send(int fd, const char *p, size_t n, int flags) noexcept nogil
    int MSG_NOSIGNAL

cdef enum:
    HANDSHAKE_FACTOR = 16      # libzmq keeps a handshake's properties in two maps
    UNDELIVERED_MAX = 2 * CREDIT_BYTES           # the credit leaves out the headers


cdef class NativeSocket:
    """One TCP connection."""

    def __cinit__(self, NativeSockets table, int fd):
        self.table = table
        self.fd = fd
        self.holder = Holder(table.accounts, (<object> self).end, NATIVE_CONNECTION_BYTES)
        self.accepted_ns = meter_now_ns()

    cdef int on_message(self, int64_t size) except -1:
        """Counts a delivered message, which had at least `size` bytes on the wire."""
        if self.delivered == 0:
            self.recount()
            self.holder.add(HANDSHAKE_FACTOR * self.read)
            self.table.silent.discard(self)
        self.delivered += size
        if self.table.emptied:
            # This message was incomplete at the last count, so nothing counted then is left.
            # Otherwise heartbeats and encryption would add up to a debt.
            self.delivered = max(self.delivered, self.read)
        self.holder.set_buffered(max(self.read - self.delivered, 0))
        return 0

    cdef int recount(self) except -1:
        self.read = kv_tcp_read(self.fd)
        cdef int64_t held = max(self.read - self.delivered, 0)
        if self.ended:
            return 0
        self.holder.set_buffered(held)
        if held > UNDELIVERED_MAX or held > HELLO_BYTES and not self.delivered:
            meter_add(M_CLIENTS_ENDED, 1)
            log.warning("a native client was disconnected: it sent %s", "more than its credit"
                        if self.delivered else "too much before its HELLO was accepted")
            self.end()
        return 0

    cpdef int end(self) except -1:
        """Disconnects the client. Its undelivered messages must be ignored."""
        self.table.poll()
        if self.fd >= 0 and not self.ended:
            kv_tcp_reset(self.fd)
        self.ended = True
        return 0

    cdef int answer_req(self, bytes message) except -1:
        """Sends a short, unencrypted message to a REQ socket, which wants an empty frame first.

        The ROUTER sends only single frames (net/router), so this writes the two frames itself.
        """
        frames = bytes((1, 0, 0, len(message))) + message
        self.table.poll()
        if self.fd >= 0:
            send(self.fd, frames, len(frames), MSG_NOSIGNAL)
        return 0


cdef class NativeSockets:
    """`events()` yields the new events of the ROUTER's monitor: (descriptor, whether it opened)."""

    def __cinit__(self, Accounts accounts not None, events, bint encrypted):
        self.accounts = accounts
        self.events = events
        self.encrypted = encrypted
        self.open = {}
        self.silent = set()

    cpdef int poll(self) except -1:
        """Handles the monitor's events, and ends the connections for which there is no room."""
        cdef NativeSocket s
        surplus = []
        for fd, opened in self.events():
            if opened:
                s = self.open[fd] = NativeSocket(self, fd)
                self.silent.add(s)
                if not self.accounts.can_connect():
                    surplus.append(s)
            elif (s := self.open.pop(fd, None)) is not None:
                s.fd = -1
                self.emptied = False             # its last messages may be unread
                s.holder.close()
                self.silent.discard(s)
        for s in surplus:
            if s.fd >= 0:
                s.ended = True
                kv_tcp_reset(s.fd)
        return 0

    def recount(self) -> None:
        """Charges each client for what libzmq holds. It takes about 1 µs per connection."""
        cdef NativeSocket s
        self.poll()
        self.emptied = False
        for s in list(self.open.values()):
            s.recount()

    def check_silent(self) -> None:
        """Enforces the limits of size and time on connections without a first message."""
        cdef NativeSocket s
        self.poll()
        for s in list(self.silent):
            s.recount()
            if self.emptied and (meter_now_ns() - s.accepted_ns) // 1000000 > HELLO_MS:
                s.end()
