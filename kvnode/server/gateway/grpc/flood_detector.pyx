"""Counts the pings, useless frames and refused calls of one HTTP/2 connection.

They cost a client almost nothing, and no memory limit bounds them. This module only counts.
`session` supplies the time, and disconnects a client that has exceeded a limit.
"""

cdef enum:
    USELESS_FRAMES_MAX = 10000
    REFUSALS_MAX = 100
    STRIKES_MAX = 2


cdef class FloodDetector:
    """`ping_min_us` is the shortest time between the client's pings."""

    def __cinit__(self, uint64_t ping_min_us):
        self.ping_min_us = ping_min_us

    cdef bint count_ping(self, uint64_t now_us) noexcept:
        """Counts a ping. Returns True if the client has exceeded the limit.

        The rule is grpc-go's: an early ping is a strike, and output clears the strikes. grpc-go
        also forbids pings while no call is open. etcd doesn't enforce that over TLS, and clients
        such as jetcd rely on it.
        """
        if self.sent_since_ping:
            self.sent_since_ping = False
            self.ping_strikes = 0
        elif self.ping_received_us and self.ping_received_us + self.ping_min_us > now_us:
            self.ping_strikes += 1
        self.ping_received_us = now_us
        return self.ping_strikes > STRIKES_MAX

    cdef bint count_useless_frame(self) noexcept:
        """Counts a frame without a request. Returns True if the client has exceeded the limit."""
        self.useless_frames += 1
        return self.useless_frames > USELESS_FRAMES_MAX

    cdef bint count_refusal(self) noexcept:
        """Counts a refused call. Returns True if the client has exceeded the limit."""
        self.refusals += 1
        return self.refusals > REFUSALS_MAX
