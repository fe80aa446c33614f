"""The 64-bit counters that the processes of a node share. See counters.pyx."""

from libc.stdint cimport uint64_t

cdef enum:
    COUNTER_COMMIT = 0  # bit 63: sole voter, bits 0..62: commit index
    COUNTER_APPLIED = 1  # applied index of the applier
    # monotonic microseconds of the applier's last turn, or 0 while it waits for a hung flush
    COUNTER_APPLIER_LIVENESS = 2
    COUNTER_TERM = 3
    COUNTER_GENERATION = 4
    COUNTER_DAMAGE = 5  # findings of the scrubber since the applier's start
    COUNTER_WAITING = 6  # bit n: gateway n wants to learn of each commit at once
    COUNTER_WRITING = 7  # bit n: gateway n has an open proposal
    COUNTER_READING = 8  # + gateway number: lowest revision it is reading, 0 = none
    # + gateway number: monotonic microseconds of the gateway's last heartbeat, or 0 if it is not
    # forwarding keep-alives
    COUNTER_GATEWAY_LIVENESS = 80
    COUNTER_LEASES = 160  # the applied index in the last LEASES frame that was sent
    COUNTER_LEASE_COUNT = 161  # live leases; consensus counts the next four since its start
    COUNTER_LEASES_GRANTED = 162
    COUNTER_LEASES_REVOKED = 163
    COUNTER_LEASES_RENEWED = 164  # keep-alives that renewed a lease
    COUNTER_LEASES_EXPIRED = 165  # revokes proposed because a lease expired
    COUNTER_QUARANTINE = 176  # 1 while the database awaits replacement; nothing is served
    COUNTER_OTHERS = 177  # number of other voters, according to consensus
    COUNTER_CONSENSUS_LIVENESS = 179  # monotonic microseconds of consensus' last tick
    COUNTER_STORED_MAX = 184  # from the applier, for the groups that gateways propose (state/quota)
    # Each of the next three is a storage/disk/disk_space.Shortage. Gateways obey the highest.
    COUNTER_SHORTAGE = 185  # from the applier, for the database's disk
    COUNTER_LOG_SHORTAGE = 186  # from consensus, for the log's disk
    COUNTER_QUORUM_SHORTAGE = 187  # from consensus: the voters that have space are no quorum
    COUNTER_COUNT = 256

cdef class SharedCounters:
    cdef uint64_t *slots
    cdef object _map
    cdef object _view
    cdef uint64_t load(self, int slot) noexcept nogil
    cdef void store(self, int slot, uint64_t value) noexcept nogil
