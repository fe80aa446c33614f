"""The limit on open files. A client's connection takes one descriptor, or three on the native port.

A login shell has a soft limit of 1,024, for the sake of programs that call select(2). Like Go's
runtime, a node raises it to the hard limit.

Invariant: clients don't keep the last descriptors. A gateway needs those to open a new database,
to import a module, or to reach a process that has restarted. And libzmq ends the process if it has
no descriptor to accept a connection on a Unix socket.
"""

import logging
import os
import resource
from contextlib import ExitStack, suppress

from kvnode.base.system.repeats import Repeats

log = logging.getLogger("connections")

RESERVED_MAX = 64

_repeats = Repeats()


def raise_limit() -> None:
    """Raises the soft limit to the hard one, for this process and its future children."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # a sandbox may forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def has_room_for_client(files: int = 1) -> bool:
    """Returns whether so many descriptors are free, beside the reserve. Warns once a minute."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    reserved = min(RESERVED_MAX, limit // 8)
    with suppress(OSError), ExitStack() as opened:
        # The kernel hands out the lowest free number, so a few calls replace counting the files.
        for _ in range(files):
            highest = os.open("/", os.O_PATH)
            opened.callback(os.close, highest)
        if highest < limit - reserved:
            return True
    if _repeats.should_log():
        log.warning(
            "new clients have to wait, because this process may open only %d files: raise "
            "the hard limit (`ulimit -Hn`, or systemd's LimitNOFILE), and restart",
            limit,
        )
    return False
