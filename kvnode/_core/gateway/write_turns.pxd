# distutils: language = c++
"""Decides whose write goes next when the write window is full. Inline functions only.

The log has one order. If 2 MB of a bulk load are in it, and the applier manages 200 kB a second,
the next put waits ten seconds. So a gateway keeps only as many bytes of writes *open* (proposed,
and not yet answered) as the applier executes in 0.1 s. That is the *write window*. Further writes
are *held* in their client's account, where the writes of other clients can pass them.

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
    # A held write is released this long before its deadline, so that it still has time to commit.
    # It must not fail only because it was held.
    MARGIN_SECONDS = 3


cdef inline bint passes_window(
    MemoryAccounts accounts, const Account *client, size_t n, double seconds_left
) noexcept:
    """Returns whether a write of `n` bytes may start even if the window is full.

    A client's only write passes if it is small, such as a put that takes a lock. A bulk load gains
    little from that, because its next write is no longer the only one.
    """
    if (client.write_bytes == 0 and n <= SMALL_WRITE_BYTES) or seconds_left < MARGIN_SECONDS:
        return True
    return not accounts.may_hold_writes(client)


cdef inline bint is_its_turn(
    const Account *client, uint64_t window, uint64_t sharers, bint others_wait
) noexcept:
    """Returns whether a client may use free room in the window.

    `sharers` is the number of clients that were held in the last turn. With four of them and a
    window of 1 MB, each may start writes until it has 250 kB open. A newcomer queues up behind
    those that wait, or a stream of newcomers would take all the room.
    """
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
