"""Crashes and hangs in C, for test_stack_dumps.py. Each function keeps the GIL."""

from kvnode._core.bytes.thread_start cimport pthread_join, pthread_t, start_thread


cdef extern from * nogil:
    """
    #include <link.h>
    #include <sys/syscall.h>

    #define KEPT static __attribute__((noinline))

    static int *volatile nowhere;

    KEPT void *write_to_null(void *unused) { *nowhere = 1; return NULL; }
    KEPT int recurse(int depth) {
      volatile char frame[256] = {depth};
      return nowhere ? 0 : recurse(depth + 1) + frame[0];
    }
    KEPT void free_twice(void) {
      void *volatile block = malloc(5000);  // too large for the caches that need no lock
      void *volatile neighbour = malloc(5000);
      free(block);
      free(block);
      free(neighbour);
    }
    KEPT void call_null(void) { ((void (*)(void))nowhere)(); }
    KEPT long read_input(void) { char byte; return read(0, &byte, 1); }

    static int crash_main(struct dl_phdr_info *binary, size_t size, void *unused) {
      syscall(SYS_tgkill, getpid(), getpid(), SIGSEGV);
      for (;;) pause();
    }
    static void *crash_main_under_lock(void *unused) {
      dl_iterate_phdr(crash_main, NULL);
      return NULL;
    }
    """
    void *write_to_null(void *unused) noexcept
    int recurse(int depth) noexcept
    void free_twice() noexcept
    void call_null() noexcept
    long read_input() noexcept
    void *crash_main_under_lock(void *unused) noexcept


def null_pointer():
    write_to_null(NULL)


def null_function():
    call_null()


def stack_overflow():
    return recurse(0)


def double_free():
    """glibc aborts while it holds malloc's lock, if the process has several threads."""
    free_twice()


def in_c_thread():
    cdef pthread_t thread
    start_thread(&thread, write_to_null, NULL)
    pthread_join(thread, NULL)


def with_loader_locked():
    """Crashes while another thread holds a lock that the handler needs."""
    cdef pthread_t thread
    start_thread(&thread, crash_main_under_lock, NULL)
    pthread_join(thread, NULL)


def wait_for_input():
    """Returns the result of a single `read` of one byte, which is -1 after EINTR."""
    return read_input()
