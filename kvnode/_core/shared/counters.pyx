"""The 64-bit counters that the processes of a node share through an in-memory file.

They let one process read another's progress without a message. Consensus stores the commit index
and the sole-voter flag before it sends that index anywhere. The applier stores its applied index,
and each gateway the lowest revision that it is reading. Loads and stores are atomic and
sequentially consistent.

The supervisor recreates the file whenever the node starts. The slots are listed in counters.pxd.
"""

from libc.stdint cimport int64_t, uint64_t

import mmap
import os

cdef extern from *:
    """
    #include <linux/futex.h>
    #include <stdint.h>
    #include <sys/syscall.h>
    #include <time.h>
    #include <unistd.h>
    #define kv_counter_load(p) __atomic_load_n(p, __ATOMIC_SEQ_CST)
    #define kv_counter_store(p, v) __atomic_store_n(p, v, __ATOMIC_SEQ_CST)
    #define kv_counter_add(p, n) __atomic_add_fetch(p, n, __ATOMIC_SEQ_CST)
    // A futex has 32 bits, so these two use the low half of the counter.
    static inline void kv_counter_wait(uint64_t *p, uint64_t seen, long us) {
      struct timespec t = {us / 1000000, us % 1000000 * 1000};
      syscall(SYS_futex, (uint32_t *)p, FUTEX_WAIT, (uint32_t)seen, &t, NULL, 0);
    }
    static inline void kv_counter_wake(uint64_t *p) {
      syscall(SYS_futex, (uint32_t *)p, FUTEX_WAKE, 0x7fffffff, NULL, NULL, 0);
    }
    """
    uint64_t kv_counter_load(uint64_t *p) noexcept nogil
    void kv_counter_add(uint64_t *p, int64_t n) noexcept nogil
    void kv_counter_wait(uint64_t *p, uint64_t seen, long us) noexcept nogil
    void kv_counter_wake(uint64_t *p) noexcept nogil
    void kv_counter_store(uint64_t *p, uint64_t v) noexcept nogil

SOLE = 1 << 63
ALWAYS = (1 << 64) - 1

COMMIT = COUNTER_COMMIT
APPLIED = COUNTER_APPLIED
APPLIER_LIVENESS = COUNTER_APPLIER_LIVENESS
TERM = COUNTER_TERM
GENERATION = COUNTER_GENERATION
ACKNOWLEDGED = COUNTER_ACKNOWLEDGED
DAMAGE = COUNTER_DAMAGE
READING = COUNTER_READING
GATEWAY_LIVENESS = COUNTER_GATEWAY_LIVENESS
LEASES = COUNTER_LEASES
LEASE_COUNT = COUNTER_LEASE_COUNT
LEASES_GRANTED = COUNTER_LEASES_GRANTED
LEASES_REVOKED = COUNTER_LEASES_REVOKED
LEASES_RENEWED = COUNTER_LEASES_RENEWED
LEASES_EXPIRED = COUNTER_LEASES_EXPIRED
QUARANTINE = COUNTER_QUARANTINE
OTHERS = COUNTER_OTHERS
WANTED = COUNTER_WANTED
STORED_MAX = COUNTER_STORED_MAX
CONSENSUS_LIVENESS = COUNTER_CONSENSUS_LIVENESS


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
                os.ftruncate(fd, COUNTER_COUNT * 8)
            self._map = mmap.mmap(fd, COUNTER_COUNT * 8)
        finally:
            os.close(fd)
        cdef unsigned char[::1] view = self._map
        self._view = view
        self.slots = <uint64_t *> &view[0]

    cdef uint64_t load(self, int slot) noexcept nogil:
        return kv_counter_load(self.slots + slot)

    cdef void store(self, int slot, uint64_t value) noexcept nogil:
        kv_counter_store(self.slots + slot, value)

    cdef void store_applied(self, uint64_t index) noexcept nogil:
        """Stores the applied index and wakes the processes that wait for it."""
        kv_counter_store(self.slots + COUNTER_APPLIED, index)
        if kv_counter_load(self.slots + COUNTER_WAITING):
            kv_counter_wake(self.slots + COUNTER_APPLIED)

    def wait_applied(self, uint64_t index, long timeout_us) -> bool:
        """Blocks for up to about `timeout_us`, and returns whether `index` has been applied."""
        cdef uint64_t *applied = self.slots + COUNTER_APPLIED
        cdef uint64_t seen
        cdef int tries = 0
        with nogil:
            kv_counter_add(self.slots + COUNTER_WAITING, 1)
            seen = kv_counter_load(applied)
            while seen < index and tries < 4:
                kv_counter_wait(applied, seen, timeout_us // 4)
                seen = kv_counter_load(applied)
                tries += 1
            kv_counter_add(self.slots + COUNTER_WAITING, -1)
        return seen >= index

    def get(self, int slot) -> int:
        """Returns the value in `slot`."""
        assert 0 <= slot < COUNTER_COUNT
        return kv_counter_load(self.slots + slot)

    def set(self, int slot, value) -> None:
        """Stores `value` (0 to 2**64 - 1) in `slot`."""
        assert 0 <= slot < COUNTER_COUNT
        kv_counter_store(self.slots + slot, <uint64_t> value)
