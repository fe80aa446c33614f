# distutils: language = c++
"""Decides whose write goes next when the write window is full. Inline functions only.

The applier sizes the window (server/applier/write_window). docs/design/slow-disks.md has the rules.
"""

from libc.stdint cimport uint64_t
from libcpp cimport bool as cpp_bool

from kvnode._core.admission.memory_accounts cimport (
    PLAIN_WRITES,
    VALUE_WRITES,
    Account,
    MemoryAccounts,
)

cdef enum:
    SMALL_WRITE_BYTES = 4096
    # A write goes this long before its deadline. By then no result has come for seconds, and the
    # write must not fail only because it was held.
    MARGIN_SECONDS = 3


cdef inline bint passes_window(
    MemoryAccounts accounts, const Account *client, size_t n, double seconds_left
) noexcept:
    """Returns whether a write of `n` bytes may start even if the window is full."""
    if (client.write_bytes == 0 and n <= SMALL_WRITE_BYTES) or seconds_left < MARGIN_SECONDS:
        return True
    return not accounts.may_hold_writes(client)


cdef inline bint is_its_turn(
    const Account *client, uint64_t window, uint64_t sharers, bint others_wait
) noexcept:
    """Returns whether a client may use free room in the window."""
    if others_wait and client.waiting_count == 0:
        return False
    return client.write_bytes * sharers < window


cdef inline cpp_bool has_waited_longer_to_write(Account *a, Account *b) noexcept nogil:
    return a.write_turn < b.write_turn


cdef inline int older_write_queue(Account *client) noexcept:
    """Returns the queue that goes first, so that the other can't keep the whole window."""
    cdef int plain = PLAIN_WRITES, values = VALUE_WRITES
    if client.waiting[plain].empty() or client.waiting[values].empty():
        return plain
    if client.waiting[values].front().turn < client.waiting[plain].front().turn:
        return values
    return plain
