"""Tells Ctrl-C from the other signals that stop a command, and ends a process as Ctrl-C does.

After Ctrl-C, a shell stops its script or loop only if the running command has died of SIGINT. Any
exit status, even 130, tells it that the command has handled the signal, and that it should go on.
"""

import os
import signal
from typing import NoReturn

EXIT_SIGINT = 128 + signal.SIGINT
"""The status that a shell shows for a command that has died of SIGINT."""


class Terminated(KeyboardInterrupt):
    """A signal such as SIGTERM has stopped the work. It gets the same cleanup as Ctrl-C."""


def interrupt(number: int, _frame: object = None) -> NoReturn:
    """Raises KeyboardInterrupt for SIGINT, and otherwise Terminated. It can be a signal handler."""
    raise KeyboardInterrupt if number == signal.SIGINT else Terminated


def is_from_sigint(error: BaseException) -> bool:
    """Returns whether an error is Ctrl-C, or was raised because of it or during its cleanup."""
    chain = [error]
    for link in chain:
        if isinstance(link, KeyboardInterrupt) and not isinstance(link, Terminated):
            return True
        earlier = link.__cause__, link.__context__
        chain += [each for each in earlier if each is not None and each not in chain]
    return False


def die_of_sigint() -> NoReturn:
    """Ends this process at once, without flushing its output."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.raise_signal(signal.SIGINT)
    os._exit(EXIT_SIGINT)  # A container's first process survives its own signals.
