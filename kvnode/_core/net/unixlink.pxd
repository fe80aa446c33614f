"""Declarations of unixlink.pyx."""

from libc.stdint cimport uint8_t

from kvnode._core.net.event_loop cimport Poller

cdef enum:
    HEAD_BYTES = 8
    RECV_BYTES = 262144

cdef class Stream:
    cdef UnixEndpoint endpoint
    cdef object sock
    cdef readonly object peer
    cdef int fd                # -1 once closed
    cdef uint8_t *buffer       # RECV_BYTES
    cdef size_t filled
    cdef bytes big             # the incomplete payload of a frame that doesn't fit into `buffer`
    cdef size_t big_at
    cdef int big_kind
    cdef list out              # unsent buffers; the first one has been sent up to `out_at`
    cdef size_t out_at
    cdef bint writing          # EPOLLOUT is requested

    cdef read(self, list messages)
    cdef split(self, list messages)
    cdef send_frame(self, uint8_t *frame, int kind, size_t size)
    cdef enqueue(self, data)
    cdef flush(self)
    cdef watch_writable(self)
    cdef close(self)

cdef class UnixEndpoint(Poller):
    cdef dict streams          # by descriptor
    cdef Stream outgoing       # the only stream of an endpoint that has connected
    cdef list gone             # GONE messages for the next `receive`
    cdef object listener
    cdef int listener_fd
    cdef str path
