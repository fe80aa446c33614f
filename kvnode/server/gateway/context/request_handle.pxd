# distutils: language = c++
"""What identifies a request from its arrival to its response, whatever its protocol."""

from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t
from libcpp cimport bool as cpp_bool

# Why a write is not proposed yet. writes/write_scheduler returns the first reason that it finds.
cdef enum WaitReason:
    NO_WAIT
    WAIT_EARLIER_WRITE  # an earlier write of its client waits in the same queue
    WAIT_ESTIMATE  # the memory for its deletes and its response has not been estimated yet
    WAIT_WRITE_WINDOW  # the write window is full, or its client has its share of it
    WAIT_RANGE_SCANS  # the open writes have too many scans
    WAIT_UNREAD_OUTPUT  # its client or the gateway has no memory for the response

# Where the memory for a write's response is reserved.
cdef enum ResponseMemory:
    NO_VALUES  # the write returns none
    SMALL_RESPONSE  # in the general memory
    LARGE_RESPONSE  # in a pool, by its estimate
    WORST_CASE  # in the general memory, without an estimate

# Identifies a request. It stays safe to use after the client has gone.
cdef struct RequestHandle:
    uint16_t writer  # the number of its ResponseWriter
    uint8_t kind  # of a native request
    uint8_t wait_reason  # the last WaitReason that delayed a write
    uint32_t account
    uint32_t conn  # the writer defines the meaning of conn, reuse_count and id
    uint32_t reuse_count
    uint32_t id
    uint32_t size  # of the request, in bytes
    uint32_t reserved  # the bytes for a write's response
    uint8_t reserved_in  # a ResponseMemory
    cpp_bool is_pooled  # the write itself counts in the pool of requests
    uint32_t user  # as recorded in the Raft log; 0 is anonymous
    uint64_t arrived_us  # monotonic; 0 if SlowRequests must ignore it

# A write's position in its client's session. Sequence 0 means that it has no session.
cdef struct SessionPosition:
    uint64_t session
    uint64_t sequence
    uint64_t lowest  # the lowest sequence whose response the client still awaits
