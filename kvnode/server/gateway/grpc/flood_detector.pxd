"""Counts the frames that an HTTP/2 client could flood a gateway with. See flood_detector.pyx."""

from libc.stdint cimport uint32_t, uint64_t


cdef class FloodDetector:
    cdef uint64_t ping_min_us
    cdef uint64_t ping_received_us
    cdef int ping_strikes
    cdef bint sent_since_ping
    cdef uint32_t useless_frames  # since the last request data or response
    cdef uint32_t refusals  # since the client last used less than half of its memory

    cdef bint count_ping(self, uint64_t now_us) noexcept
    cdef bint count_useless_frame(self) noexcept
    cdef bint count_refusal(self) noexcept

    cdef inline void on_output(self) noexcept:
        self.sent_since_ping = True
        self.useless_frames = 0
    cdef inline void on_request_data(self) noexcept:
        self.useless_frames = 0
    cdef inline void forget_refusals(self) noexcept:
        self.refusals = 0
