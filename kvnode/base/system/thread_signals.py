"""The signals that a background thread blocks. For C threads, see _core/bytes/thread_start."""

import signal


def leave_signals_to_main_thread() -> None:
    """Blocks all signals in this thread, except those that make it send its stacks.

    After a fault whose signal is blocked, the kernel ends the process without calling a handler.
    """
    faults = {signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGFPE, signal.SIGTRAP}
    signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - faults - {signal.SIGUSR2})
