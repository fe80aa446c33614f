"""Counts the work of each thread, in the places where it is done.

The count bounds each step of a long job, and each client's share of a turn of the event loop.

The stores count each lookup, each move of a cursor and the bytes that they return. A gateway's
accounts count the bytes of responses. So a handler counts nothing itself.

The count can't know that a page is on a slow disk, where a lookup takes 3,000 times as long. So
turns and steps end by the work clock, which advances with the count and with real time:

    until = work_clock() + QUEUE_WORK
    while queue and not work_clock_reached(until):
        serve(queue.popleft())

For example, a step has 10,000 units. With cached pages, the count ends it after about 1 ms. If
each lookup waits 1 ms for the disk, time ends it after 5 to 10 lookups, and not after 3,000.

Invariants:
  1. The count and the clock decide only when work is done, never its result. They differ between
     members. Only txn/work_budget decides whether a request in the Raft log costs too much.
  2. Until `use_real_time`, the clock equals the count. So the simulator is deterministic.
  3. Work without a deadline never reads the clock. That includes the execution of a log entry.
  4. `work_clock_reached` reads the time only after some work. So the loop above serves at least
     one request, even if the process is frozen right after it has computed `until`.
"""

from posix.time cimport CLOCK_MONOTONIC_COARSE, clock_gettime, timespec

cdef extern from * nogil:
    """
    static __thread uint64_t kv_work, kv_time, kv_time_read_at;
    """
    uint64_t kv_work
    uint64_t kv_time  # the real time that the clock has last taken over, in units
    uint64_t kv_time_read_at  # the value of kv_work at the last reading

cdef enum:
    WORK_TASK = 8192
    # The coarse clock is cheap, but usually advances in jumps of 4 ms. At this rate, a jump is
    # 8,000 units, which is less than a step. At 100 ns, each jump would end one.
    NS_PER_WORK = 500
    WORK_PER_READING = 16  # reading the time would add a tenth to each move of a cursor

cdef bint uses_real_time = False
cdef object replaced_time = None

STEP_SHARE = STEP_WORK
QUEUE_SHARE = QUEUE_WORK


cdef void count_work(uint64_t units) noexcept nogil:
    global kv_work
    kv_work += units


cpdef uint64_t work_done() noexcept nogil:
    """Returns the units that this thread has counted since it started."""
    return kv_work


cdef uint64_t read_replaced_time() noexcept with gil:
    return replaced_time()


cdef uint64_t read_time() noexcept nogil:
    global kv_time_read_at
    cdef timespec now
    kv_time_read_at = kv_work
    if replaced_time is not None:
        return read_replaced_time()
    if not uses_real_time:
        return kv_time
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now)
    return (<uint64_t>now.tv_sec * 1_000_000_000 + now.tv_nsec) // NS_PER_WORK


cpdef uint64_t work_clock() noexcept nogil:
    """Returns this thread's count plus the real time, in units. Only differences mean something."""
    global kv_time
    kv_time = read_time()
    return kv_work + kv_time


cdef bint work_clock_reached(uint64_t until) noexcept nogil:
    """Like `work_clock() >= until`, for tight loops.

    It may notice the real time a few iterations late.
    """
    if until == UINT64_MAX:  # no deadline
        return False
    # The coarse clock may jump by 4 ms during a read of 0.3 ms. Those 8,000 units would end its
    # step, although it has not waited. So real time counts only once it amounts to a whole step,
    # which takes two such jumps.
    if kv_work - kv_time_read_at >= WORK_PER_READING and read_time() - kv_time >= STEP_WORK:
        return work_clock() >= until
    return kv_work + kv_time >= until


def use_real_time(bint enabled=True):
    """Makes the work clock of this process advance with real time too. Call it between turns."""
    global uses_real_time
    uses_real_time = enabled


def replace_time(clock):
    """Makes the work clock read `clock()`, in units, instead of the real time. None undoes that.

    Tests use it to choose where operations pause. Call it between turns.
    """
    global replaced_time
    replaced_time = clock


def count_python_call(size_t request_bytes):
    count_work(WORK_PYTHON + request_bytes // DECODED_PER_WORK)


def count_python_task():
    """Counts a task and its local calls in advance, because asyncio runs it outside any queue."""
    count_work(WORK_TASK)
