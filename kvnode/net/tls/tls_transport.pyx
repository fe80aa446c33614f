"""Decrypts and encrypts the records of a TLS connection on uvloop, with Python's `ssl`.

It takes over a connection after net/tls/handshake. asyncio's own TLS transport is not used, because
it runs the handshake in the loop, and has large buffers.

OpenSSL never sees the socket. It reads ciphertext from one memory buffer (`ssl.MemoryBIO`),
`self.incoming`, and writes it to another, `self.outgoing`.

Invariants:
  1. A transport holds at most one read of its socket. It reads none while its protocol is paused.
  2. One MemoryBIO holds at most one read, and the other one record of data, because they never
     give memory back.
"""

import asyncio
from contextlib import suppress
from ssl import SSLError, SSLWantReadError, SSLZeroReturnError

cimport cython
from cpython.buffer cimport PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from libc.stdint cimport uint64_t
from libc.string cimport memcpy

from kvnode._core.shared.meters cimport meter_now_ns

RECORD_BYTES = 16384
EXHAUSTED_READ_BYTES = 256  # the loop reads a socket up to 32 times in a row
# A read that takes longer to decrypt is its connection's last in this turn. 16 KiB of key updates
# take 12 ms.
SLOW_READ_SECONDS = 0.0005


# Whether the other side still sends.
cdef enum EofState:
    OPEN
    ENDED  # the protocol learns of it after the remaining bytes
    END_REPORTED


def record_methods(tls) -> tuple:
    """Returns built-in methods that do the same as `read` and `write` of an `ssl.SSLObject`.

    The public methods are interpreted, and only call these. This uses a private attribute, so a
    test compares both pairs.
    """
    return tls._sslobj.read, tls._sslobj.write


cdef Py_ssize_t copy_into(buffer, bytes data) except -1:
    """Copies as much of `data` as fits into a writable buffer, and returns that size."""
    cdef Py_buffer view
    PyObject_GetBuffer(buffer, &view, PyBUF_WRITABLE)
    cdef Py_ssize_t size = min(view.len, len(data))
    memcpy(view.buf, <const char *> data, size)
    PyBuffer_Release(&view)
    return size


cdef object part_of(data, Py_ssize_t start, Py_ssize_t size_max):
    """Returns a part of `data` without a copy. Usually that is all of it, which needs no view."""
    if start == 0 and len(data) <= size_max:
        return data
    return memoryview(data)[start : start + size_max]


@cython.final
cdef class TlsTransport:
    """The protocol of a socket whose `TlsHandshake` is finished, and the transport of `protocol`.

    The socket is read into the memoryview `buffer`, which connections may share. Reads are short
    while the gateway's memory `accounts` are exhausted. `record_bytes` limits the records that it
    sends. After an error of TLS, the protocol's `connection_lost` gets the SSLError.
    """

    cdef object tls, incoming, outgoing
    cdef object socket, protocol, buffer, accounts, failure
    # The methods that run for each record are looked up once.
    cdef object tls_read, tls_write, incoming_write, outgoing_read
    cdef object socket_writelines, socket_is_closing
    cdef dict extra
    cdef bytes unread  # decrypted, and not yet taken by the protocol
    cdef Py_ssize_t record_bytes
    cdef bint protocol_has_buffer, paused
    cdef EofState input

    def __init__(self, handshake, protocol, buffer, record_bytes=RECORD_BYTES, accounts=None):
        self.tls = handshake.tls
        self.incoming = handshake.incoming
        self.outgoing = handshake.outgoing
        self.tls_read, self.tls_write = record_methods(self.tls)
        self.incoming_write = self.incoming.write
        self.outgoing_read = self.outgoing.read
        self.extra = {"sslcontext": handshake.context, "peercert": handshake.certificate}
        self.set_protocol(protocol)
        self.buffer = buffer
        self.record_bytes = record_bytes
        self.accounts = accounts
        self.unread = b""
        self.input = OPEN

    # --- the socket's events --------------------------------------------------------------------

    def connection_made(self, transport):
        self.socket = transport
        self.socket_writelines = transport.writelines
        self.socket_is_closing = transport.is_closing
        self.protocol.connection_made(self)
        self.decrypt()  # the handshake may have read ahead

    def get_buffer(self, sizehint):
        if self.accounts is not None and self.accounts.exhausted:
            # Short reads slow down the growth until the largest clients are disconnected. Under a
            # limit of 64 MiB, an attack took 81 MiB with full reads, and 70 with short ones.
            return self.buffer[:EXHAUSTED_READ_BYTES]
        return self.buffer

    def buffer_updated(self, nbytes):
        if nbytes and self.input == OPEN:
            self.incoming_write(self.buffer[:nbytes])
            self.decrypt()

    def eof_received(self):
        self.end_input()
        self.deliver()
        return True  # keeps the socket open, because `deliver` decides when to close it

    def pause_writing(self):
        self.protocol.pause_writing()

    def resume_writing(self):
        self.protocol.resume_writing()

    def connection_lost(self, error):
        # Let go of the protocol, so that the connection's memory needs no garbage collection.
        protocol = self.protocol
        self.set_protocol(asyncio.Protocol())
        protocol.connection_lost(self.failure or error)

    cdef int decrypt(self) except -1:
        cdef bytes data
        cdef uint64_t started_ns = meter_now_ns()
        try:
            # Each call takes one whole record. So only a partial one costs an exception.
            while self.input == OPEN and self.incoming.pending:
                data = self.tls_read(RECORD_BYTES)
                self.unread = self.unread + data if self.unread else data
                if not data:
                    # An empty read means that the other side has sent close_notify.
                    self.end_input()
        except SSLWantReadError:
            pass  # the rest of the record has not arrived yet
        except SSLZeroReturnError:  # the end, if this side has ended first
            self.end_input()
        except SSLError as error:
            self.fail(error)
        if self.outgoing.pending:  # for example, an alert
            self.send(self.outgoing_read())
        cdef double seconds = (meter_now_ns() - started_ns) * 1e-9
        if seconds > <double> SLOW_READ_SECONDS and not self.is_closing():
            # The loop would read this socket again at once. Pausing lets other connections run.
            self.socket.pause_reading()
            asyncio.get_running_loop().call_soon(self._resume)
        self.deliver()

    cdef int deliver(self) except -1:
        while self.unread and not (self.paused or self.is_closing()):
            data = self.unread
            protocol = self.protocol
            if self.protocol_has_buffer:
                size = copy_into(protocol.get_buffer(len(data)), data)
                self.unread = data[size:] if size < len(data) else b""
                protocol.buffer_updated(size)
            else:
                self.unread = b""
                protocol.data_received(data)
        if self.paused:
            # This also pauses the socket, so that `unread` can't grow (invariant 1).
            self.pause_reading()
        elif self.input == ENDED and not self.is_closing():
            # The protocol has taken all bytes. As in asyncio, it returns True to keep writing.
            self.input = END_REPORTED
            if not self.protocol.eof_received():
                self.close()

    cdef void end_input(self) noexcept:
        if self.input == OPEN:
            self.input = ENDED

    cdef int fail(self, error) except -1:
        self.failure = error.with_traceback(None)  # its frames could form a cycle
        self.abort()

    # --- the protocol's calls -------------------------------------------------------------------

    def write(self, data):
        cdef Py_ssize_t at = 0
        if self.is_closing():
            return
        records = []
        try:
            while at < len(data):
                # Each record leaves the MemoryBIO before the next one is written (invariant 2).
                at += <Py_ssize_t> self.tls_write(part_of(data, at, self.record_bytes))
                records.append(self.outgoing_read())
        except SSLError as error:
            self.fail(error)
        else:
            self.socket_writelines(records)

    cdef int send(self, data) except -1:
        if data and not self.is_closing():
            self.socket_writelines([data])

    def pause_reading(self):
        self.paused = True
        if not self.is_closing():
            self.socket.pause_reading()

    def resume_reading(self):
        if self.paused:
            self.paused = False
            asyncio.get_running_loop().call_soon(self._resume)

    def _resume(self):
        try:
            self.deliver()
        except Exception as error:  # report it as the loop does if a read raises
            self.abort()
            asyncio.get_running_loop().call_exception_handler(
                {
                    "message": "Fatal error: the protocol could not take decrypted bytes",
                    "exception": error,
                    "transport": self,
                    "protocol": self.protocol,
                }
            )
        if self.input == OPEN and not (self.paused or self.is_closing()):
            self.socket.resume_reading()

    def can_write_eof(self):
        return True

    def write_eof(self):
        """Sends TLS's close_notify."""
        with suppress(SSLError):  # it also raises if the other side's has not arrived yet
            self.tls.unwrap()
        self.send(self.outgoing_read())

    def close(self):
        self.write_eof()
        self.socket.close()

    def abort(self):
        self.socket.abort()

    cpdef bint is_closing(self) except -1:
        return self.socket_is_closing()

    def set_protocol(self, protocol):
        self.protocol = protocol
        self.protocol_has_buffer = not hasattr(protocol, "data_received")

    def get_extra_info(self, name, default=None):
        return self.extra[name] if name in self.extra else self.socket.get_extra_info(name, default)

    def get_write_buffer_size(self):
        return self.socket.get_write_buffer_size()

    def set_write_buffer_limits(self, high=None, low=None):
        self.socket.set_write_buffer_limits(high, low)
