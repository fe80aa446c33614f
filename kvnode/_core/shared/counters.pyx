"""The 64-bit counters that the processes of a node share through an in-memory file.

They let one process read another's progress without a message. The applier stores its applied
index, and each gateway the lowest revision that it is reading. Loads and stores are atomic and
sequentially consistent.

If this member is the only voter, a linearizable read takes the commit index from here. That index
must cover every acknowledged write. So consensus stores it, with the sole-voter flag, before it
sends it anywhere.

The supervisor recreates the file whenever the node starts. The slots are listed in counters.pxd.
"""

from libc.stdint cimport uint64_t

import mmap
import os

cdef extern from *:
    """
    #define kv_counter_load(p) __atomic_load_n(p, __ATOMIC_SEQ_CST)
    #define kv_counter_store(p, v) __atomic_store_n(p, v, __ATOMIC_SEQ_CST)
    #define kv_counter_or(p, v) __atomic_fetch_or(p, v, __ATOMIC_SEQ_CST)
    #define kv_counter_and(p, v) __atomic_fetch_and(p, v, __ATOMIC_SEQ_CST)
    #define kv_counter_fence() __atomic_thread_fence(__ATOMIC_SEQ_CST)
    """
    uint64_t kv_counter_load(uint64_t *p) noexcept nogil
    void kv_counter_store(uint64_t *p, uint64_t v) noexcept nogil
    void kv_counter_or(uint64_t *p, uint64_t v) noexcept nogil
    void kv_counter_and(uint64_t *p, uint64_t v) noexcept nogil
    void kv_counter_fence() noexcept nogil

SOLE = 1 << 63  # in COMMIT: this member is the only voter


cpdef int gateway_slot(int slot, int gateway) except -1:
    """Returns where the gateway with this number has `slot`, such as READING."""
    assert FIRST_GATEWAY_SLOT <= slot < FIRST_GATEWAY_SLOT + GATEWAY_SLOTS
    return slot + GATEWAY_SLOTS * gateway


cdef class SharedCounters:
    """Maps the counters in the file at `path`. `create` makes a zeroed file with mode 0600.

    The path `fd:N` selects descriptor N, a memfd. A store into a regular file's page could block
    on its disk.
    """

    def __init__(self, str path, bint create=False):
        flags = os.O_RDWR | os.O_NOFOLLOW | (os.O_CREAT | os.O_TRUNC if create else 0)
        fd = os.dup(int(path[3:])) if path.startswith("fd:") else os.open(path, flags, 0o600)
        try:
            if create:
                os.ftruncate(fd, SLOTS * 8)
            self._map = mmap.mmap(fd, SLOTS * 8)
        finally:
            os.close(fd)
        cdef unsigned char[::1] view = self._map
        self._view = view  # an mmap can't be closed while it has a view, so `slots` stays valid
        self.slots = <uint64_t *> &view[0]

    cdef uint64_t load(self, int slot) noexcept nogil:
        return kv_counter_load(self.slots + slot)

    cdef void store(self, int slot, uint64_t value) noexcept nogil:
        kv_counter_store(self.slots + slot, value)

    cpdef uint64_t get(self, int slot):
        """Returns the value in `slot`."""
        assert 0 <= slot < SLOTS
        return kv_counter_load(self.slots + slot)

    cpdef set(self, int slot, uint64_t value):
        """Stores `value` (0 to 2**64 - 1) in `slot`."""
        assert 0 <= slot < SLOTS
        kv_counter_store(self.slots + slot, value)

    cpdef set_bit(self, int slot, int bit, bint value):
        """Changes one bit (0 to 63) of `slot`. No later load, of any memory, can overtake this.

        A gateway sets its bit in WAITING, and then looks for new commits. The applier commits, and
        then wakes the gateways whose bit is set. If the gateway's look came first, each could miss
        the other, and a watch would sleep through a commit.
        """
        assert 0 <= slot < SLOTS and 0 <= bit < 64
        if value:
            kv_counter_or(self.slots + slot, <uint64_t> 1 << bit)
        else:
            kv_counter_and(self.slots + slot, ~(<uint64_t> 1 << bit))
        kv_counter_fence()

    def of_gateways(self, int slot, int gateways) -> list:
        """Returns the values in `slot` of the first `gateways`, without those that are 0."""
        values = [self.get(gateway_slot(slot, gateway)) for gateway in range(gateways)]
        return [value for value in values if value]

    def reset_gateway(self, int gateway) -> None:
        """Clears the record that a previous gateway with this number has left.

        A gateway can die at any moment, so it is its successor that cleans up. This clears the
        whole record, so a slot that is added later needs no cleanup of its own.
        """
        cdef int first = gateway_slot(FIRST_GATEWAY_SLOT, gateway)
        for slot in range(first, first + GATEWAY_SLOTS):
            self.set(slot, 0)
