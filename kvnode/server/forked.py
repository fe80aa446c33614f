"""Forks the node's processes from the supervisor.

The supervisor imports their code first, so each module is loaded once and its memory is shared.

Invariants:
  1. A child never returns into the supervisor's code and never frees its objects. They own
     descriptors whose numbers the child may have reused.
  2. Until a child installs its own handlers, SIGTERM and SIGINT have their default effect.
  3. The kernel sends a child SIGKILL when the supervisor exits, for whatever reason.
"""

import contextlib
import gc
import os
import select
import signal
import sys
import traceback
from collections.abc import Callable
from typing import NoReturn

from kvnode.base.system.journal import print_error
from kvnode.base.system.system_calls import PR_SET_PDEATHSIG, call, pidfd_open, pidfd_send_signal

HANDLED = (signal.SIGTERM, signal.SIGINT)
# A new child must not dump its stacks while it still takes itself for the supervisor.
_BLOCKED_IN_FORK = (*HANDLED, signal.SIGUSR1, signal.SIGQUIT)


class ForkedProcess:
    """A child process that calls `release` to close the supervisor's descriptors, then `main`.

    Its exit status is the one passed to `sys.exit`, or 1 after an exception.
    """

    def __init__(self, main: Callable[[], None], release: Callable[[], None]) -> None:
        # Otherwise garbage collection in the child would write to the shared pages.
        gc.freeze()
        parent = os.getpid()
        former_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _BLOCKED_IN_FORK)
        try:
            self.pid = os.fork()
            if self.pid == 0:
                _run_child(parent, main, release)
        except OSError as error:
            raise OSError(
                f"a node needs more processes, but clone failed ({error.strerror}): allow that "
                "call, or raise the limit on processes or memory"
            ) from None
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, former_mask)
        self.pidfd = pidfd_open(self.pid)

    def send(self, number: signal.Signals) -> None:
        """Sends a signal, unless the process has exited."""
        with contextlib.suppress(ProcessLookupError):
            pidfd_send_signal(self.pidfd, number)

    def wait(self, seconds: float | None = None) -> int | None:
        """Returns the exit status (negative for a signal), or None if the process is still running.
        Once it has returned a status, it must not be called again."""
        poll = select.poll()
        poll.register(self.pidfd, select.POLLIN)
        if not poll.poll(None if seconds is None else seconds * 1000):
            return None
        _, status = os.waitpid(self.pid, 0)
        os.close(self.pidfd)
        return os.waitstatus_to_exitcode(status)


def die_with(parent: int) -> None:
    """Makes the kernel send this process SIGKILL when its parent exits."""
    call("prctl", PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)  # The parent has already exited.


def _run_child(parent: int, main: Callable[[], None], release: Callable[[], None]) -> NoReturn:
    status = 1
    try:
        die_with(parent)
        signal.set_wakeup_fd(-1)
        for number in HANDLED:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _BLOCKED_IN_FORK)
        release()
        with open(os.devnull, "rb") as null:
            os.dup2(null.fileno(), 0)
        main()
        status = 0
    except SystemExit as end:
        if end.code is None:
            status = 0
        elif isinstance(end.code, int):
            status = end.code
    except BaseException:
        print_error(traceback.format_exc().rstrip())
    finally:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(status)
