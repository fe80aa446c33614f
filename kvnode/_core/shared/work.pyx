"""Counts the work of each thread, in the places where it is done.

The stores count each lookup, each step of a cursor and the bytes that they return. The accounts
count the bytes of responses. So a handler counts nothing itself. Whoever runs handlers pauses them:

    until = work_done() + QUEUE_WORK
    while queue and work_done() < until:
        serve(queue.popleft())

Invariant: the count decides only when work is done, never its result. It differs between members.
The verdicts on requests in the log come from txn/work_budget.
"""

cdef extern from * nogil:
    """
    static __thread uint64_t kv_work;
    """
    uint64_t kv_work

cdef enum:
    WORK_TASK = 8192

QUEUE_SHARE = QUEUE_WORK


cdef void count_work(uint64_t units) noexcept nogil:
    global kv_work
    kv_work += units


cpdef uint64_t work_done() noexcept nogil:
    """Returns the units that this thread has counted since it started."""
    return kv_work


def count_python_call(size_t request_bytes):
    count_work(WORK_PYTHON + request_bytes // DECODED_PER_WORK)


def count_python_task():
    """Counts a task and its local calls in advance, because asyncio runs it outside any queue."""
    count_work(WORK_TASK)
