"""Makes a thread send its native and its Python stack to the supervisor, from a signal handler.

The supervisor logs these dumps. The handlers are in stack_dumps.h.

    a crash, such as SIGSEGV   the crashed thread sends a dump, and the process dies
    SIGQUIT                    all threads send a dump, and the process dies
    SIGUSR1                    all threads send a dump, and the process continues
    SIGUSR2                    one thread asks another for its dump

A dump is one packet of text. Both stacks start with the innermost call:

    dump applier 4711 4713 11        the process's title, its pid, the thread and the signal
    frame 1a2f0 /lib/liblmdb.so.0    a hexadecimal address within a binary, and the binary
      File "worker.py", line 68 in _run

Invariants (tests/faults/processes/test_stack_dumps.py):
  1. A dump has only code locations. It has no arguments, registers or memory.
  2. A handler needs neither malloc nor the GIL, and never waits for the reader of the dumps.
  3. A crashed process dies of its signal, even if the handler hangs or crashes.
  4. A crashed child does not wait for its other threads, which may be working on corrupt memory.

libzmq blocks all signals in its own threads. They send a dump only if they call `abort`.
"""

import faulthandler
import os
import signal
import sys
import threading

from libc.stdlib cimport free, malloc
from posix.signal cimport SS_DISABLE, sigaltstack, stack_t


cdef extern from "stack_dumps.h":
    enum:
        KV_DUMP_BYTES_MAX
        KV_WORDS_MAX
    ctypedef struct kv_dump_settings:
        int sender, receiver, draft_read, draft_write
        const char *title
        double *requested_at
        char **reporter
    kv_dump_settings kv_dumps
    void kv_install_handlers() noexcept

DUMP_BYTES_MAX = KV_DUMP_BYTES_MAX
cdef size_t HANDLER_STACK_BYTES = 128 * 1024  # takes memory only once a handler runs

cdef list kept_objects = []  # kv_dumps points into these
cdef object this_thread = threading.local()


cdef class _HandlerStack:
    """A second stack for the thread that creates it. Handlers can run there after an overflow."""

    cdef void *memory

    def __cinit__(self):
        cdef stack_t stack
        self.memory = malloc(HANDLER_STACK_BYTES)
        if self.memory == NULL:
            raise MemoryError
        stack.ss_sp = self.memory
        stack.ss_size = HANDLER_STACK_BYTES
        stack.ss_flags = 0
        sigaltstack(&stack, NULL)

    def __dealloc__(self):
        cdef stack_t stack
        sigaltstack(NULL, &stack)
        if stack.ss_sp == self.memory:  # after a fork, one thread frees the stacks of all others
            stack.ss_flags = SS_DISABLE
            sigaltstack(&stack, NULL)
        free(self.memory)


def install(int sender, int receiver, reporter, double[::1] request_time):
    """Installs the handlers in the supervisor. Its children inherit them. Call it only once.

    sender, receiver: the two ends of a socket pair for the dumps.
    reporter: a command that the supervisor's own handlers run, with `receiver` as its input.
    request_time: gets the monotonic time of each request for stacks.
    """
    assert len(reporter) <= KV_WORDS_MAX
    kv_dumps.sender = sender
    kv_dumps.receiver = receiver
    kept_objects.append(request_time)
    kv_dumps.requested_at = &request_time[0]
    for i, word in enumerate(reporter):
        kv_dumps.reporter[i] = keep_text(word)
    set_title("supervisor")
    open_draft()
    this_thread.handler_stack = _HandlerStack()
    kv_install_handlers()
    threading.setprofile(_on_new_thread)  # Python has no other hook for the start of a thread
    os.register_at_fork(after_in_child=_on_fork)


def set_title(title):
    """Sets the name that this process has in its dumps. It must be one word."""
    kv_dumps.title = keep_text(title)


cdef char *keep_text(text) except NULL:
    cdef bytes encoded = os.fsencode(text)
    kept_objects.append(encoded)
    return encoded


cdef int open_draft() except -1:
    """Opens the pipe in which a dump is put together, because faulthandler writes only to files."""
    kv_dumps.draft_read, kv_dumps.draft_write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    # A second call changes only the file, and leaves the signal's handler as it is.
    faulthandler.register(signal.SIGUSR2, kv_dumps.draft_write, all_threads=False)
    return 0


def _on_new_thread(frame, event, argument):
    sys.setprofile(None)
    this_thread.handler_stack = _HandlerStack()


def _on_fork():
    kv_dumps.reporter[0] = NULL
    set_title("child")
    os.close(kv_dumps.draft_read)
    os.close(kv_dumps.draft_write)
    open_draft()
