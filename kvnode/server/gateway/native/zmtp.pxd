"""Checks the ZMTP frames of a client, and follows those of libzmq. See zmtp.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice

cpdef enum FrameKind:
    GREETING  # any part of the greeting
    HANDSHAKE
    HEARTBEAT
    MESSAGE

cdef enum:
    HEADER_BYTES_MAX = 9

cdef struct Frame:
    FrameKind kind
    uint64_t size  # on the wire. Until the header is complete, this is only the header's size.
    uint64_t content  # the bytes of the message before encryption, or of a handshake's metadata


cdef class ClientFrames:
    cdef bint encrypted
    cdef uint64_t message_bytes_max
    cdef size_t greeting_bytes  # that have been passed on
    cdef readonly int commands  # of the handshake, likewise

    cdef Frame check(self, const uint8_t *p, size_t n) except *
    cdef void advance(self, Frame frame) noexcept
    cdef Frame check_greeting(self, const uint8_t *p, size_t n) except *
    cdef Frame check_handshake(self, uint8_t flags, uint64_t size, kv_slice body) except *
    cdef Frame check_traffic(self, uint8_t flags, uint64_t size, kv_slice body) except *


cdef class RouterFrames:
    cdef bint encrypted
    cdef bint is_in_greeting
    cdef uint8_t[HEADER_BYTES_MAX] header
    cdef size_t header_bytes  # that have arrived
    cdef uint64_t left  # bytes of the greeting, or of the current frame's body
    cdef readonly int commands  # of the handshake, without an ERROR
    cdef readonly bint has_refused  # the handshake has ended with an ERROR
    cdef readonly int64_t pongs
    cdef readonly int64_t message_bytes  # before encryption

    cpdef void scan(self, bytes data) noexcept
    cdef void count(self, uint64_t size) noexcept


cdef bint may_be_heartbeat(bint encrypted, uint64_t content) noexcept
