"""The limit on open files. Each connection of a client takes one file descriptor.

A login shell has a soft limit of 1,024, for the sake of programs that call select(2). Like Go's
runtime, a node raises it to the hard limit.

Invariant: clients don't keep the last descriptors. A gateway needs those to open a new database,
to import a module, or to reach a process that has restarted. libzmq accepts connections without
asking, so native clients can hold them for a moment, until the gateway disconnects those clients.
"""

from __future__ import annotations

import logging
import os
import resource
from contextlib import suppress

from kvnode.base.system.repeats import Repeats

log = logging.getLogger("connections")

RESERVED_MAX = 64

_repeats = Repeats()


def raise_limit() -> None:
    """Raises the soft limit to the hard one, for this process and its future children."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # a sandbox may forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def has_room_for_client(accepted_fd: int = -1) -> bool:
    """Returns whether a descriptor is free, beside the reserve. If not, warns once a minute.

    If libzmq has accepted the client already, its `accepted_fd` must be outside the reserve too.
    Otherwise one free descriptor would admit every client of a burst.
    """
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    reserved = min(RESERVED_MAX, limit // 8)
    with suppress(OSError):
        # The kernel hands out the lowest free number, so one call replaces counting the files.
        lowest_free = os.open("/", os.O_PATH)
        os.close(lowest_free)
        if max(lowest_free, accepted_fd) < limit - reserved:
            return True
    if _repeats.should_log():
        log.warning(
            "new clients have to wait, because this process may open only %d files: raise "
            "the hard limit (`ulimit -Hn`, or systemd's LimitNOFILE), and restart",
            limit,
        )
    return False
