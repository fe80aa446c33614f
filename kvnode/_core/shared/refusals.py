"""Counts and logs the refusals that etcd doesn't have. docs/design/crowds.md lists them.

Each reason names the flag that raises its limit, or else says what the client must change. A
reason is a constant, because the log limits the rate of each text.
"""

from __future__ import annotations

from kvnode._core.shared import metrics
from kvnode._core.shared.connection_errors import log
from kvnode.base.codes import Code

NO_MEMORY = "it has no memory left: raise --max-client-bytes and --max-all-clients-bytes"
NOT_READING = "it has stopped reading its response"
LARGE_HEADERS = "its headers are too large"

_REASONS: dict[int, str] = {
    Code.TOO_MANY_REQUESTS: NO_MEMORY,
    Code.DELETE_TOO_LARGE: "its keys take too much memory: raise --memory-limit-bytes",
    Code.TOO_MUCH_WORK: "it exceeds the work budget, which no flag raises: split it",
    Code.NESTED_TOO_DEEP: "its transactions are nested too deep",
    Code.NAME_TOO_LONG: "the name of its user or role is too long",
}


def report_refused_call(reason: str) -> None:
    metrics.CALLS_REFUSED.add()
    log.warning("a call was refused, because " + reason)


def report_ended_client(reason: str) -> None:
    metrics.CLIENTS_ENDED.add()
    log.warning("a client was disconnected, because " + reason)


def report_if_limit(code: int) -> None:
    """Reports a call that ends with this code, if the code stands for a limit that etcd lacks."""
    if code in _REASONS:
        report_refused_call(_REASONS[code])


def report_dropped_response() -> None:
    metrics.CALLS_REFUSED.add()
    log.warning(
        "a write was executed, but its response was too large to send: read less in it, "
        "or raise --max-all-clients-bytes"
    )
