"""Isolates errors, so that they end one call or connection, and not the process.

Code that works for a single client or peer passes its exceptions to `report`, and closes the call
or connection. Code that changes shared state, such as a gateway's turn, lets them end the process.

Invariant: `log` writes each message at most LINES_MAX times per PERIOD_SECONDS, so nobody can flood
the server log. Use it for every line that an unauthenticated client can cause, with a constant
format string.
"""

import logging
from collections import Counter
from collections.abc import Callable

from kvnode._core.shared import metrics
from kvnode.base.errors import PeerError

LINES_MAX = 10
PERIOD_SECONDS = 10


class RateLimit(logging.Filter):
    """Drops the records that exceed the rate."""

    def __init__(self) -> None:
        self.period = 0.0
        self.counts: Counter[object] = Counter()  # by format string

    def filter(self, record: logging.LogRecord) -> bool:
        if (period := record.created // PERIOD_SECONDS) != self.period:
            self.period = period
            self.counts.clear()
        self.counts[record.msg] += 1
        return self.counts[record.msg] <= LINES_MAX


rate_limit = RateLimit()
log = logging.getLogger("connections")
log.addFilter(rate_limit)


def report(error: BaseException) -> None:
    """Counts and logs an error. Anything but a PeerError is a bug, and gets a traceback."""
    metrics.CONNECTION_ERRORS.add()
    if isinstance(error, PeerError):
        log.warning("a connection broke the protocol: %s", error)
    else:
        log.error("an unexpected error ended a call or a connection", exc_info=error)


def contain_errors(work: Callable[..., object], close: Callable[[], object]) -> Callable[..., None]:
    """Returns a callback that runs `work`. If that raises, it reports the error and closes."""

    def run(*arguments: object) -> None:
        try:
            work(*arguments)
        except Exception as error:
            report(error)
            close()

    return run
