"""Tells the client that it runs in a forked child.

A child inherits the client's sockets but not its thread, so the client must notice a fork. Python's
own fork hooks miss a fork in C code, as in uWSGI. A process ID may be reused, and asking for it
takes several times as long as a read from a mirror. So a handler in libc counts the forks.
"""

ctypedef void (*fork_handler)() noexcept nogil

cdef extern from "<pthread.h>":
    int pthread_atfork(fork_handler prepare, fork_handler parent, fork_handler child)

cdef long forks = 0


cdef void count_fork() noexcept nogil:
    global forks
    forks += 1


if pthread_atfork(NULL, NULL, count_fork):
    raise MemoryError


def current_process() -> int:
    """Returns a number that differs from that of every process from which this one descends."""
    return forks
