"""Runs the kvnode command with a probe, and with short waits.

`SEEDED_LEAK` in the environment gives a node two leaks, to show that they are found.
"""

import ctypes
import os
import sys
from typing import Any

from kvnode.base.backoff import Backoff
from tests.leaks import probe
from tests.support.servers import patched_node

_NO_THREAD_CACHE = "GLIBC_TUNABLES=glibc.malloc.tcache_count=0"
"""Each thread's cache slowly fills with up to 240 KiB of free blocks, which count as in use."""
COMMAND = "env", _NO_THREAD_CACHE, sys.executable, "-m", "tests.leaks.short_timers"
SEEDED_LEAK = "KVNODE_TEST_SEEDED_LEAK"


def shorten_node_timers() -> None:
    from kvnode.server.applier import defrag
    from kvnode.server.consensus import member_links
    from kvnode.server.consensus.catch_up import outgoing_snapshots
    from kvnode.server.gateway.load import queries
    from kvnode.server.gateway.member import local_member
    from kvnode.server.gateway.responses import request_log, slow_log

    shorten(defrag, POLL_SECONDS=0.005)
    shorten(member_links, ROUTES_MAX=50)  # Until it is full, this set looks like a leak.
    shorten(outgoing_snapshots, KEEP_SECONDS=0.2, MAKE_SECONDS=0.2, ABSENT_SECONDS=0.1)
    shorten(local_member, LOAD_PERIOD_SECONDS=0.5)
    shorten(queries, PAUSE_SECONDS=0, ANSWER_SECONDS=0.5)
    shorten(request_log, PERIOD_FLUSHES=1)
    shorten(slow_log, SPANS_MAX=16)  # This ring fills with time, and not with events.


def shorten_archiver_timers() -> None:
    from kvnode.backup import capture, retention

    shorten(capture, TICK_SECONDS=0.005, CALL_SECONDS=1)
    shorten(retention, GRACE_MS=0)
    patched_node.archive_hour_ms("40")


def shorten_retries() -> None:
    shorten(Backoff, pause=lambda self, step, jitter: self.limit(step) / 200)


def shorten(owner: object, **values: object) -> None:
    for name, value in values.items():
        assert hasattr(owner, name), f"{owner} has no {name} any more"
        setattr(owner, name, value)


def seed_leaks() -> None:
    """Makes each login leave one Python object behind, and 500 bytes that only malloc knows."""
    from kvnode.server.gateway.auth.authenticator import Authenticator

    log_in = Authenticator.log_in
    malloc = ctypes.CDLL(None).malloc
    kept = []

    def leak(*arguments: Any) -> None:
        kept.append(set())
        malloc(500)
        log_in(*arguments)

    Authenticator.log_in = leak


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        shorten_node_timers()
    else:
        shorten_retries()
    if sys.argv[1] == "backup":
        shorten_archiver_timers()
    if os.environ.get(SEEDED_LEAK):
        seed_leaks()
    probe.install()
    patched_node.run()
