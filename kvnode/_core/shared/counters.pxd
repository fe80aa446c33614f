"""The 64-bit counters that the processes of a node share. See counters.pyx."""

from libc.stdint cimport uint64_t

cdef enum:
    WORD_COMMIT = 0      # bit 63: sole voter, bits 0..62: commit index
    WORD_APPLIED = 1     # applied index of the applier
    WORD_LIFE = 2        # monotonic microseconds of the applier's last turn
    WORD_TERM = 3
    WORD_GENERATION = 4
    WORD_ANSWERED = 6    # last index whose results were sent, possibly before the map's commit
    WORD_WAITING = 7     # processes that wait for WORD_APPLIED
    WORD_DAMAGE = 5      # findings of the scrubber since the applier's start
    WORD_READING = 8     # + gateway number: lowest revision it is reading, 0 = none
    # + gateway number: monotonic microseconds of the gateway's last heartbeat, or 0 if it is not
    # forwarding keep-alives
    WORD_BEAT = 80
    WORD_LEASES = 160    # LEASES frames that this applier has sent on its link to consensus
    WORD_LEASE_COUNT = 161       # live leases; consensus counts the next four since its start
    WORD_LEASES_GRANTED = 162
    WORD_LEASES_REVOKED = 163
    WORD_LEASES_RENEWED = 164    # keep-alives that renewed a lease
    WORD_LEASES_EXPIRED = 165    # revokes proposed because a lease expired
    WORD_QUARANTINE = 176        # 1 while this member's map awaits replacement; nothing is served
    WORD_OTHERS = 177            # number of other members, according to consensus
    # monotonic microseconds until which the gateway needs every commit without delay; the maximum
    # value means always
    WORD_WANTED = 178
    WORD_PULSE = 179             # monotonic microseconds of consensus' last tick
    WORD_COUNT = 256

cdef class SharedCounters:
    cdef uint64_t *words
    cdef object _map
    cdef object _view
    cdef uint64_t load(self, int slot) noexcept nogil
    cdef void store(self, int slot, uint64_t value) noexcept nogil
    cdef void store_applied(self, uint64_t index) noexcept nogil
