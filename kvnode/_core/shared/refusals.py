"""Counts and logs the refusals that etcd doesn't have. See docs/internals/connection-storms.md.

Each reason names the flag that raises its limit, or else says what the client must change. A
reason is a constant, because the server log limits the rate of each text.
"""

from kvnode._core.shared import metrics
from kvnode._core.shared.connection_errors import log
from kvnode.base.codes import Code
from kvnode.base.limits import MEMBERS_MAX, TOKENS_PER_USER_MAX

NO_MEMORY = "it has no memory left: raise --max-client-bytes and --max-all-clients-bytes"
NOT_READING = "it has stopped reading its response"
MOST_CONNECTIONS = "it was idle, the node is full, and its address has the most connections"
TOO_MANY_PINGS = "it sent too many pings: ping less often, or lower --grpc-keepalive-min-time"
LARGE_HEADERS = "its headers are too large"

_REASONS: dict[int, str] = {
    Code.TOO_MANY_REQUESTS: NO_MEMORY,
    Code.DELETE_TOO_LARGE: "its keys take too much memory: raise --memory-limit-bytes",
    Code.TOO_MUCH_WORK: "it exceeds the work budget, which no flag raises: split it",
    Code.NESTED_TOO_DEEP: "its transactions are nested too deep",
    Code.NAME_TOO_LONG: "the name of its user or role is too long",
}

# The client gets an error that etcd has too, so it can't tell that one of these was the cause.
_LIMIT_LINES = {
    "request_size": "a request was too large: split it, or raise --max-request-bytes up to 64 MiB",
    "members": f"a cluster can't have over {MEMBERS_MAX} members, which no flag raises: remove one",
    "long_read": "a read failed, because it went on too long after its revision was compacted, "
    "which no flag allows: read in pages, or keep more history with --auto-compaction-retention",
    "tokens": f"a token was evicted, because its user has {TOKENS_PER_USER_MAX:,}, which no flag "
    "raises: lower --auth-token-ttl, or use signed tokens with --auth-token",
}


def report_refused_call(reason: str) -> None:
    metrics.CALLS_REFUSED.add()
    log.warning("a call was refused, because " + reason)


def report_ended_client(reason: str, remote: str) -> None:
    """`remote` is the client's address. It is empty if unknown."""
    metrics.CLIENTS_ENDED.add()
    fields = {"remote": remote} if remote else {}
    log.warning("a client was disconnected, because " + reason, extra={"fields": fields})


def report_limit(limit: str, **fields: str) -> None:
    """Reports one of `_LIMIT_LINES`."""
    metrics.LIMITS_REACHED.add(1, metrics.LIMITS_REACHED.series(limit=limit))
    log.warning(_LIMIT_LINES[limit], extra={"fields": fields})


def report_if_limit(code: int) -> None:
    """Reports a call that ends with this code, if the code stands for a limit that etcd lacks."""
    if code in _REASONS:
        report_refused_call(_REASONS[code])
    elif code == Code.REQUEST_TOO_LARGE:
        report_limit("request_size")


def report_dropped_response() -> None:
    metrics.CALLS_REFUSED.add()
    log.warning(
        "a write was executed, but its response was too large to send: read less in it, "
        "or raise --max-all-clients-bytes"
    )
