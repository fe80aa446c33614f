"""Starts threads that never run Python."""

from posix.signal cimport SIG_SETMASK, sigfillset, sigset_t

ctypedef void *(*thread_main)(void *) noexcept nogil

cdef extern from "threads.h" nogil:
    ctypedef struct pthread_t:
        pass
    int pthread_sigmask(int how, const sigset_t *signals, sigset_t *old)
    int pthread_create(pthread_t *thread, void *attr, thread_main run, void *arg)
    int pthread_join(pthread_t thread, void **result)


cdef inline int start_thread(pthread_t *thread, thread_main run, void *arg) noexcept nogil:
    """Starts a thread with all signals blocked, so that they reach Python. Returns 0 or errno."""
    cdef sigset_t all_signals, before
    sigfillset(&all_signals)
    pthread_sigmask(SIG_SETMASK, &all_signals, &before)
    cdef int error = pthread_create(thread, NULL, run, arg)
    pthread_sigmask(SIG_SETMASK, &before, NULL)
    return error
