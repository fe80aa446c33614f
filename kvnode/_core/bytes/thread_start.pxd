"""Starts threads that never run Python."""

from libc.signal cimport SIGBUS, SIGFPE, SIGILL, SIGSEGV, SIGTRAP, SIGUSR2
from posix.signal cimport SIG_SETMASK, sigdelset, sigfillset, sigset_t

ctypedef void *(*thread_main)(void *) noexcept nogil

cdef extern from "threads.h" nogil:
    ctypedef struct pthread_t:
        pass
    int pthread_sigmask(int how, const sigset_t *signals, sigset_t *old)
    int pthread_create(pthread_t *thread, void *attr, thread_main run, void *arg)
    int pthread_join(pthread_t thread, void **result)


cdef inline int start_thread(pthread_t *thread, thread_main run, void *arg) noexcept nogil:
    """Starts a thread with signals blocked, so that they reach Python. Returns 0 or errno."""
    cdef sigset_t blocked, before
    sigfillset(&blocked)
    # These make the thread send its stack (server/stack_dumps).
    sigdelset(&blocked, SIGSEGV)
    sigdelset(&blocked, SIGBUS)
    sigdelset(&blocked, SIGILL)
    sigdelset(&blocked, SIGFPE)
    sigdelset(&blocked, SIGTRAP)
    sigdelset(&blocked, SIGUSR2)
    pthread_sigmask(SIG_SETMASK, &blocked, &before)
    cdef int error = pthread_create(thread, NULL, run, arg)
    pthread_sigmask(SIG_SETMASK, &before, NULL)
    return error
