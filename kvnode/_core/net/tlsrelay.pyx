# distutils: language = c++
"""TLS between members: a thread that relays bytes between peers' sockets and libzmq's.

The thread accepts connections, runs handshakes, encrypts and decrypts, all without the GIL. Its
caller, net/tls_links, gets finished handshakes from `reports` and responds with `open` or `drop`.
The caller also handles files, names, addresses and retries.

    libzmq -- Unix socket -- relay == TLS over TCP == relay -- Unix socket -- libzmq

Invariants:
  1. When one end of a link closes, the earlier bytes are delivered and the other end is closed.
  2. Each turn relays about SLICE_BYTES per link and direction, then advances one handshake. So
     neither a snapshot nor a flood of connections delays a heartbeat.
  3. Memory is bounded. There are at most LINKS_MAX links, and only open ones have buffers. Above
     HANDSHAKES_MAX, the oldest incoming handshake is dropped. Each has HANDSHAKE_SECONDS to finish.
  4. The thread owns all links. It receives commands through one pipe and reports through another.
  5. A dropped link is freed only when `run` takes it from a queue. Until then, pointers to it in
     epoll events or in `expire` stay valid.
"""

from libc.errno cimport EAGAIN, EINTR, errno
from libc.stdint cimport uint8_t, uint32_t, uint64_t, uintptr_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy, strncpy
from libcpp.algorithm cimport find
from libcpp.deque cimport deque
from libcpp.vector cimport vector
from posix.unistd cimport close, read, write

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_free, kv_buf_grow, kv_load_u32, kv_put_u32
from kvnode._core.bytes.threads cimport pthread_join, pthread_t, start_thread
from kvnode._core.net.sockets cimport (
    EPOLL_CLOEXEC, EPOLL_CTL_ADD, EPOLL_CTL_MOD, EPOLLERR, EPOLLET, EPOLLHUP, EPOLLIN, EPOLLOUT,
    EPOLLRDHUP, EVENTS, MSG_DONTWAIT, MSG_NOSIGNAL, SOCK_CLOEXEC, SOCK_NONBLOCK, accept4,
    epoll_create1, epoll_ctl, epoll_event, epoll_wait, recv, send, setsockopt, sockaddr, socklen_t,
)
from kvnode._core.shared.meters cimport meter_now_ns

import _ssl
import ctypes
import os
import ssl
from typing import NamedTuple

from kvnode.base.errors import KvnodeError

cdef extern from "<netinet/tcp.h>" nogil:
    int SOL_TCP, TCP_NODELAY

# --- OpenSSL --------------------------------------------------------------------------------------

cdef enum:
    SSL_ERROR_WANT_READ = 2
    SSL_ERROR_WANT_WRITE = 3
    SSL_CTRL_MODE = 33
    SSL_CTRL_HOST_NAME = 55
    SSL_MODES = 1 | 2         # allow partial writes, and retries from a buffer that has moved

ctypedef void *(*fn_pointer)(void *) noexcept nogil
ctypedef void (*fn_void)(void *) noexcept nogil
ctypedef int (*fn_int)(void *) noexcept nogil
ctypedef long (*fn_long)(void *) noexcept nogil
ctypedef int (*fn_with_int)(void *, int) noexcept nogil
ctypedef long (*fn_ctrl)(void *, int, long, void *) noexcept nogil
ctypedef int (*fn_io)(void *, void *, int) noexcept nogil
ctypedef void *(*fn_item)(void *, int) noexcept nogil
ctypedef int (*fn_encode)(void *, uint8_t **) noexcept nogil
ctypedef const char *(*fn_text)(long) noexcept nogil
ctypedef unsigned long (*fn_error)() noexcept nogil
ctypedef void (*fn_clear)() noexcept nogil


cdef uintptr_t openssl(str name) except 0:
    """Returns a function's address in the OpenSSL that Python's `ssl` creates its contexts with."""
    library = ctypes.CDLL(getattr(_ssl, "__file__", None))
    try:
        return ctypes.cast(library[name], ctypes.c_void_p).value
    except AttributeError as error:
        raise KvnodeError(
            f"TLS between members needs a Python whose OpenSSL is a shared library: {error}"
        ) from None


cdef fn_pointer SSL_new = <fn_pointer> openssl("SSL_new")
cdef fn_void SSL_free = <fn_void> openssl("SSL_free")
cdef fn_int SSL_CTX_up_ref = <fn_int> openssl("SSL_CTX_up_ref")
cdef fn_void SSL_CTX_free = <fn_void> openssl("SSL_CTX_free")
cdef fn_with_int SSL_set_fd = <fn_with_int> openssl("SSL_set_fd")
cdef fn_void SSL_set_accept_state = <fn_void> openssl("SSL_set_accept_state")
cdef fn_void SSL_set_connect_state = <fn_void> openssl("SSL_set_connect_state")
cdef fn_ctrl SSL_ctrl = <fn_ctrl> openssl("SSL_ctrl")
cdef fn_with_int SSL_set_read_ahead = <fn_with_int> openssl("SSL_set_read_ahead")
cdef fn_int SSL_do_handshake = <fn_int> openssl("SSL_do_handshake")
cdef fn_io SSL_read = <fn_io> openssl("SSL_read")
cdef fn_io SSL_write = <fn_io> openssl("SSL_write")
cdef fn_with_int SSL_get_error = <fn_with_int> openssl("SSL_get_error")
cdef fn_long SSL_get_verify_result = <fn_long> openssl("SSL_get_verify_result")
cdef fn_pointer SSL_get0_verified_chain = <fn_pointer> openssl("SSL_get0_verified_chain")
cdef fn_int OPENSSL_sk_num = <fn_int> openssl("OPENSSL_sk_num")
cdef fn_item OPENSSL_sk_value = <fn_item> openssl("OPENSSL_sk_value")
cdef fn_encode i2d_X509 = <fn_encode> openssl("i2d_X509")
cdef fn_text X509_verify_cert_error_string = <fn_text> openssl("X509_verify_cert_error_string")
cdef fn_error ERR_peek_error = <fn_error> openssl("ERR_peek_error")
cdef fn_clear ERR_clear_error = <fn_clear> openssl("ERR_clear_error")
cdef fn_text ERR_reason_error_string = <fn_text> openssl("ERR_reason_error_string")


cdef bint would_block(void *tls, int result) noexcept nogil:
    cdef int error = SSL_get_error(tls, result)
    return error == SSL_ERROR_WANT_READ or error == SSL_ERROR_WANT_WRITE


# --- links ----------------------------------------------------------------------------------------

cdef enum:
    BUFFER_BYTES = 65536
    SLICE_BYTES = 131072
    HANDSHAKES_MAX = 256
    LINKS_MAX = 1024
    HANDSHAKE_SECONDS = 10
    LINGER_SECONDS = 5        # for delivering the last bytes after one end has closed
    TICK_MS = 500
    ADDRESS_BYTES = 28        # the size of sockaddr_in6
    ERROR_BYTES = 128
    INCOMING = 1 << 30        # incoming links have numbers above this

cdef enum Stage:
    LISTENING, HANDSHAKING, REPORTED, OPEN, DROPPED

cdef enum Command:
    SET_CONTEXT, LISTEN, DIAL, ADMIT, DROP, STOP

cdef struct command_t:
    Command kind
    int fd
    uint64_t link
    void *tls

cdef struct buffer_t:
    uint8_t *p
    size_t at               # the bytes from `at` to `end` are not written yet
    size_t end

cdef struct link_t:
    uint64_t number
    int stage
    int net                 # the socket to the peer
    int local               # the socket to libzmq
    bint net_ready          # the socket may be readable
    bint local_ready
    bint local_closed       # libzmq has closed its end
    bint queued
    uint64_t until_ns       # when the link times out, or 0
    void *tls
    buffer_t outbound       # from libzmq to the peer
    buffer_t inbound
    uint8_t address[ADDRESS_BYTES]

ctypedef link_t *link_p

cdef struct report_t:
    uint64_t link
    uint8_t address[ADDRESS_BYTES]
    char error[ERROR_BYTES]
    kv_buf chain            # u32 length and DER bytes of each certificate

cdef cppclass relay_t:
    pthread_t thread
    int poll
    int commands            # the thread's ends of the two pipes
    int reports
    void *context           # for incoming connections
    vector[link_p] links    # oldest first
    deque[link_p] busy      # links that may have bytes to relay
    deque[link_p] handshaking       # links whose handshake may be able to advance
    uint64_t accepted
    int handshakes
    uint64_t reported_ns    # when a failed incoming handshake was last reported


cdef void enqueue(deque[link_p] *queue, link_t *k) noexcept nogil:
    if not k.queued:
        queue.push_back(k)
        k.queued = True


cdef link_t *dequeue(deque[link_p] *queue) noexcept nogil:
    cdef link_t *k = queue.front()
    queue.pop_front()
    k.queued = False
    return k


cdef void watch(relay_t *r, link_t *k, int fd, int change, uint32_t more) noexcept nogil:
    """Watches a socket, edge-triggered. The lowest bit of the event's data marks `local`."""
    cdef epoll_event event
    event.events = EPOLLIN | EPOLLRDHUP | EPOLLET | more
    event.data.u64 = <uint64_t> <uintptr_t> k | (fd == k.local)
    epoll_ctl(r.poll, change, fd, &event)


cdef link_t *new_link(relay_t *r, uint64_t number, int stage, int net, void *tls) noexcept nogil:
    """Creates a link that takes ownership of `net` and `tls`. Returns NULL if out of memory."""
    cdef link_t *k = <link_t *> calloc(1, sizeof(link_t))
    cdef int on = 1
    if k == NULL:
        close(net)
        SSL_free(tls)
        return NULL
    k.number, k.stage, k.net, k.local, k.tls = number, stage, net, -1, tls
    r.links.push_back(k)
    if stage == HANDSHAKING:
        r.handshakes += 1
        k.until_ns = meter_now_ns() + <uint64_t> HANDSHAKE_SECONDS * 1000000000
        setsockopt(net, SOL_TCP, TCP_NODELAY, &on, sizeof(on))
        SSL_ctrl(tls, SSL_CTRL_MODE, SSL_MODES, NULL)
        SSL_set_read_ahead(tls, 1)
        SSL_set_fd(tls, net)
        enqueue(&r.handshaking, k)
    watch(r, k, net, EPOLL_CTL_ADD, EPOLLOUT)
    return k


cdef void drop(relay_t *r, link_t *k) noexcept nogil:
    """Closes both ends, and queues the link to be freed (invariant 5)."""
    if k.stage == DROPPED:
        return
    if k.stage == HANDSHAKING:
        r.handshakes -= 1
    k.stage = DROPPED
    SSL_free(k.tls)
    close(k.net)
    if k.local >= 0:
        close(k.local)
    free(k.outbound.p)
    free(k.inbound.p)
    r.links.erase(find(r.links.begin(), r.links.end(), k))
    enqueue(&r.busy, k)


cdef link_t *find_link(relay_t *r, uint64_t number) noexcept nogil:
    for k in r.links:
        if k.number == number:
            return k
    return NULL


# --- handshakes -----------------------------------------------------------------------------------


cdef void accept_all(relay_t *r, link_t *listener) noexcept nogil:
    """Accepts all waiting connections."""
    cdef uint8_t address[ADDRESS_BYTES]
    cdef socklen_t size
    cdef link_t *k
    cdef void *tls
    cdef int fd
    while True:
        size = ADDRESS_BYTES
        fd = accept4(listener.net, <sockaddr *> address, &size, SOCK_NONBLOCK | SOCK_CLOEXEC)
        if fd < 0:
            if errno == EINTR:
                continue
            return      # if descriptors have run out, `expire` tries again
        if r.handshakes >= HANDSHAKES_MAX:
            for k in r.links:
                if k.stage == HANDSHAKING and k.number >= INCOMING:
                    drop(r, k)
                    break
        tls = SSL_new(r.context) if r.links.size() < LINKS_MAX else NULL
        if tls == NULL:
            close(fd)
            continue
        SSL_set_accept_state(tls)
        r.accepted += 1
        k = new_link(r, INCOMING + r.accepted, HANDSHAKING, fd, tls)
        if k != NULL:
            memcpy(k.address, address, ADDRESS_BYTES)


cdef bint send_report(relay_t *r, link_t *k, const char *error) noexcept nogil:
    """Reports a finished handshake, with `error` NULL on success. Returns whether it was sent."""
    cdef report_t *report = <report_t *> calloc(1, sizeof(report_t))
    cdef void *chain = SSL_get0_verified_chain(k.tls) if error == NULL else NULL
    cdef uint8_t *p
    cdef int i, size
    if report == NULL:
        return False
    report.link = k.number
    memcpy(report.address, k.address, ADDRESS_BYTES)
    if error != NULL:
        strncpy(report.error, error, ERROR_BYTES - 1)
    for i in range(OPENSSL_sk_num(chain) if chain != NULL else 0):
        size = i2d_X509(OPENSSL_sk_value(chain, i), NULL)
        kv_put_u32(&report.chain, size)
        p = kv_buf_grow(&report.chain, size)
        if p != NULL:
            i2d_X509(OPENSSL_sk_value(chain, i), &p)
    if report.chain.err or write(r.reports, &report, sizeof(report)) != sizeof(report):
        kv_buf_free(&report.chain)
        free(report)
        return False
    return True


cdef void fail(relay_t *r, link_t *k, const char *error) noexcept nogil:
    """Drops a failed handshake. Incoming ones are reported only with a reason, once per second."""
    cdef uint64_t now = meter_now_ns()
    if k.number < INCOMING:
        if error == NULL:
            error = b"closed"
        send_report(r, k, error)
    elif error != NULL and now - r.reported_ns > 1000000000:
        r.reported_ns = now
        send_report(r, k, error)
    drop(r, k)


cdef void advance_handshake(relay_t *r, link_t *k) noexcept nogil:
    ERR_clear_error()
    cdef int result = SSL_do_handshake(k.tls)
    if result == 1:
        r.handshakes -= 1
        k.stage = REPORTED
        if not send_report(r, k, NULL):
            drop(r, k)
    elif not would_block(k.tls, result):
        verify_error, error = SSL_get_verify_result(k.tls), ERR_peek_error()
        if verify_error:
            fail(r, k, X509_verify_cert_error_string(verify_error))
        else:
            fail(r, k, ERR_reason_error_string(<long> error) if error else NULL)


# --- bytes ----------------------------------------------------------------------------------------


cdef int relay_outbound(link_t *k) noexcept nogil:
    """Relays from libzmq to the peer. Returns 1 if there may be more, 0 to wait, -1 if closed."""
    cdef buffer_t *b = &k.outbound
    cdef ssize_t n
    cdef size_t moved = 0
    while moved < SLICE_BYTES:
        if b.at == b.end:
            if not k.local_ready:
                return 0
            n = recv(k.local, b.p, BUFFER_BYTES, MSG_DONTWAIT)
            if n < 0 and errno == EINTR:
                continue
            if n < 0 and errno == EAGAIN:
                k.local_ready = False
                return 0
            if n <= 0:
                return -1
            if n < BUFFER_BYTES and not k.local_closed:
                k.local_ready = False       # the socket is empty, and epoll will signal more
            b.at, b.end = 0, n
        ERR_clear_error()
        n = SSL_write(k.tls, b.p + b.at, <int> (b.end - b.at))
        if n <= 0:
            return 0 if would_block(k.tls, <int> n) else -1
        b.at += n
        moved += n
    return 1


cdef int relay_inbound(relay_t *r, link_t *k) noexcept nogil:
    """Relays from the peer to libzmq. Returns the same values as `relay_outbound`."""
    cdef buffer_t *b = &k.inbound
    cdef ssize_t n
    cdef size_t moved = 0
    cdef bint closed = False
    while moved < SLICE_BYTES:
        if b.at == b.end:
            b.at = b.end = 0
            while k.net_ready and not closed and b.end < BUFFER_BYTES:
                ERR_clear_error()
                n = SSL_read(k.tls, b.p + b.end, <int> (BUFFER_BYTES - b.end))
                if n > 0:
                    b.end += n
                elif would_block(k.tls, <int> n):
                    k.net_ready = False
                else:
                    closed = True
            if not b.end:
                return -1 if closed else 0
        n = send(k.local, b.p + b.at, b.end - b.at, MSG_DONTWAIT | MSG_NOSIGNAL)
        if n < 0 and errno == EINTR:
            continue
        if n < 0 and errno == EAGAIN:
            # Request EPOLLOUT only now, because a Unix socket signals it after every read.
            watch(r, k, k.local, EPOLL_CTL_MOD, EPOLLOUT)
            return 0
        if n < 0:
            return -1
        b.at += n
        moved += n
    return 1


cdef void serve(relay_t *r, link_t *k) noexcept nogil:
    """Does one turn's work for a link that was taken from a queue."""
    if k.stage == DROPPED:
        free(k)
    elif k.stage == HANDSHAKING:
        advance_handshake(r, k)
    elif k.stage == OPEN:
        outbound = relay_outbound(k)
        inbound = relay_inbound(r, k) if outbound >= 0 else -1
        if inbound < 0:
            drop(r, k)
        elif outbound or inbound:
            enqueue(&r.busy, k)


# --- the thread -----------------------------------------------------------------------------------


cdef void admit(relay_t *r, link_t *k, int local) noexcept nogil:
    """Attaches libzmq's socket and starts relaying."""
    k.local, k.until_ns, k.stage = local, 0, OPEN
    k.outbound.p, k.inbound.p = <uint8_t *> malloc(BUFFER_BYTES), <uint8_t *> malloc(BUFFER_BYTES)
    if k.outbound.p == NULL or k.inbound.p == NULL:
        drop(r, k)
        return
    k.local_ready = k.net_ready = True
    watch(r, k, local, EPOLL_CTL_ADD, 0)
    enqueue(&r.busy, k)


cdef bint run_commands(relay_t *r) noexcept nogil:
    """Executes the waiting commands. Returns False after STOP."""
    cdef command_t command
    cdef link_t *k
    while read(r.commands, &command, sizeof(command)) == sizeof(command):
        if command.kind == STOP:
            return False
        if command.kind == SET_CONTEXT:
            SSL_CTX_free(r.context)
            r.context = command.tls
        elif command.kind == LISTEN:
            new_link(r, 0, LISTENING, command.fd, NULL)
        elif command.kind == DIAL:
            new_link(r, command.link, HANDSHAKING, command.fd, command.tls)
        else:
            k = find_link(r, command.link)
            if command.kind == ADMIT and k != NULL and k.stage == REPORTED:
                admit(r, k, command.fd)
            elif command.kind == ADMIT:
                close(command.fd)
            elif k != NULL:
                drop(r, k)
    return True


cdef void on_event(relay_t *r, uint64_t data, uint32_t events) noexcept nogil:
    """Handles an epoll event for one of a link's sockets."""
    cdef link_t *k = <link_t *> <uintptr_t> (data & ~<uint64_t> 1)
    cdef bint closed = (events & (EPOLLRDHUP | EPOLLHUP | EPOLLERR)) != 0
    if k.stage == LISTENING:
        accept_all(r, k)
    elif k.stage == HANDSHAKING:
        enqueue(&r.handshaking, k)
    elif k.stage == OPEN:
        if data & 1:
            k.local_ready = k.local_ready or closed or (events & EPOLLIN) != 0
            k.local_closed = k.local_closed or closed
            if events & EPOLLOUT and not closed:
                watch(r, k, k.local, EPOLL_CTL_MOD, 0)
        else:
            k.net_ready = k.net_ready or closed or (events & EPOLLIN) != 0
        if closed and not k.until_ns:
            k.until_ns = meter_now_ns() + <uint64_t> LINGER_SECONDS * 1000000000
        enqueue(&r.busy, k)


cdef void expire(relay_t *r, uint64_t now) noexcept nogil:
    """Drops the links that have timed out, and retries accepting."""
    cdef vector[link_p] links = r.links     # a copy, because the loop adds and drops links
    for k in links:
        if k.stage == LISTENING:
            accept_all(r, k)
        elif k.until_ns and k.until_ns < now:
            if k.stage == HANDSHAKING and k.number < INCOMING:
                fail(r, k, b"timed out")
            else:
                drop(r, k)


cdef void *run(void *relay) noexcept nogil:
    cdef relay_t *r = <relay_t *> relay
    cdef epoll_event events[EVENTS]
    cdef uint64_t ticked = 0, now
    cdef bint running = True
    cdef int i, timeout
    while running:
        timeout = TICK_MS if r.busy.empty() and r.handshaking.empty() else 0
        for i in range(epoll_wait(r.poll, events, EVENTS, timeout)):
            if events[i].data.u64:
                on_event(r, events[i].data.u64, events[i].events)
            else:
                running = run_commands(r)
        for _ in range(r.busy.size()):
            serve(r, dequeue(&r.busy))
        if not r.handshaking.empty():
            serve(r, dequeue(&r.handshaking))
        now = meter_now_ns()
        if now - ticked > <uint64_t> TICK_MS * 1000000:
            ticked = now
            expire(r, now)
    while not r.links.empty():
        drop(r, r.links.front())
    while r.busy.size() or r.handshaking.size():
        free(dequeue(&r.busy if r.busy.size() else &r.handshaking))
    return NULL


# --- the Python interface -------------------------------------------------------------------------

CLOSED = "closed"       # the error if a peer closes its connection without a TLS alert


class Report(NamedTuple):
    """The outcome of a handshake."""

    link: int
    address: bytes              # the peer's struct sockaddr, or zeros for an outgoing link
    chain: tuple[bytes, ...]    # the peer's verified certificates in DER, its own first
    error: str                  # "" on success; the link then waits for `open` or `drop`


cdef void *context_of(context) except NULL:
    """Returns the SSL_CTX of an `ssl.SSLContext`. In every CPython version so far, it is the first
    field after the object header."""
    if not isinstance(context, ssl.SSLContext):
        raise TypeError("not an SSLContext")
    return (<void **> (<char *> <void *> context + <size_t> object.__basicsize__))[0]


cdef class TlsRelay:
    """Controls the thread. Call `dial` and `reports` from a single thread. The relay takes
    ownership of every descriptor passed to it, and these must be non-blocking."""

    cdef relay_t *r
    cdef int commands, report_fd
    cdef uint64_t dialled

    def __cinit__(self):
        cdef epoll_event event
        self.r = new relay_t()
        self.r.context = NULL
        self.r.accepted = self.r.handshakes = self.r.reported_ns = 0
        self.r.commands, self.commands = os.pipe2(os.O_CLOEXEC)
        self.report_fd, self.r.reports = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        os.set_blocking(self.r.commands, False)
        self.r.poll = epoll_create1(EPOLL_CLOEXEC)
        event.events, event.data.u64 = EPOLLIN, 0
        epoll_ctl(self.r.poll, EPOLL_CTL_ADD, self.r.commands, &event)
        if start_thread(&self.r.thread, run, self.r):
            raise KvnodeError("can't start the thread for TLS: the thread limit is reached")

    cdef submit(self, Command kind, uint64_t link, int fd, void *tls):
        cdef command_t command = command_t(kind, fd, link, tls)
        os.write(self.commands, (<char *> &command)[:sizeof(command)])

    def fileno(self) -> int:
        """Returns a descriptor that is readable when there are reports."""
        return self.report_fd

    def set_context(self, context) -> None:
        """Sets the context for future incoming connections."""
        SSL_CTX_up_ref(context_of(context))
        self.submit(SET_CONTEXT, 0, -1, context_of(context))

    def listen(self, int fd) -> None:
        """Accepts connections from a listening socket."""
        self.submit(LISTEN, 0, fd, NULL)

    def dial(self, int fd, context, bytes name) -> int:
        """Starts a handshake on a connected socket and returns the link's number. `name` is the
        server name (SNI), or empty."""
        cdef void *tls = SSL_new(context_of(context))
        if tls == NULL:
            raise MemoryError
        if name:
            SSL_ctrl(tls, SSL_CTRL_HOST_NAME, 0, <char *> name)
        SSL_set_connect_state(tls)
        self.dialled += 1
        self.submit(DIAL, self.dialled, fd, tls)
        return self.dialled

    def open(self, uint64_t link, int fd) -> None:
        """Starts relaying between a link and the local socket `fd`."""
        self.submit(ADMIT, link, fd, NULL)

    def drop(self, uint64_t link) -> None:
        """Closes a link."""
        self.submit(DROP, link, -1, NULL)

    def reports(self) -> list:
        """Returns the handshakes that have finished since the last call. Blocking: never."""
        cdef report_t *report
        cdef size_t at, end
        found = []
        while read(self.report_fd, &report, sizeof(report)) == sizeof(report):
            chain, at = [], 0
            while at < report.chain.n:
                end = at + 4 + kv_load_u32(report.chain.p + at)
                chain.append(report.chain.p[at + 4:end])
                at = end
            error = report.error.decode(errors="replace")
            found.append(Report(report.link, report.address[:ADDRESS_BYTES], tuple(chain), error))
            kv_buf_free(&report.chain)
            free(report)
        return found

    def close(self) -> None:
        """Closes all links and stops the thread. Blocking: until it has finished its turn."""
        if self.r == NULL:
            return
        self.submit(STOP, 0, -1, NULL)
        with nogil:
            pthread_join(self.r.thread, NULL)
        self.reports()
        SSL_CTX_free(self.r.context)
        for fd in (self.r.commands, self.r.reports, self.r.poll, self.commands, self.report_fd):
            os.close(fd)
        del self.r
        self.r = NULL
