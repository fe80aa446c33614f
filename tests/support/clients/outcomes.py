"""Starts requests on a blocking `Client` without waiting for them, and classifies the outcomes."""

from collections.abc import Iterable
from enum import Enum, auto
from functools import partial

from kvnode.base.codes import Kind
from kvnode.base.errors import AppliedError, RequestError, UnavailableError, UncertainError
from kvnode.client.client import Client
from kvnode.client.concurrency import loop_thread

Pending = loop_thread.PendingCall[bytes]


class Outcome(Enum):
    """The outcome of a request, as far as the client knows."""

    OPEN = auto()
    EXECUTED = auto()
    APPLIED = auto()
    """An earlier attempt was executed, but its response is no longer available."""
    REFUSED = auto()
    UNKNOWN = auto()
    NOT_SENT = auto()


def start_all(client: Client, requests: Iterable[tuple[Kind, bytes]]) -> list[Pending]:
    """Starts the requests in one turn of the client's loop, as `asyncio.gather` would."""
    thread = client._background.thread()
    calls = [(Pending(thread), partial(client._async.call, *request)) for request in requests]
    thread.post(lambda: [pending._start(call) for pending, call in calls])
    return [pending for pending, _ in calls]


def start(client: Client, kind: Kind, body: bytes = b"") -> Pending:
    """Starts one request."""
    return start_all(client, [(kind, body)])[0]


def call_all(client: Client, requests: Iterable[tuple[Kind, bytes]]) -> list[bytes]:
    """Sends the requests together. Returns their responses, or raises the first error."""
    return [pending.result() for pending in start_all(client, requests)]


def error_of(pending: Pending) -> BaseException | None:
    """Waits for a request. Returns its error, or None."""
    return pending._wait()[1]


def wait_all(requests: Iterable[Pending]) -> None:
    """Waits until each request has a response or an error."""
    for pending in requests:
        error_of(pending)


def outcome_of(pending: Pending) -> Outcome:
    """Returns the outcome of a request started by `start`."""
    if not pending.done():
        return Outcome.OPEN
    error = error_of(pending)
    if error is None:
        return Outcome.EXECUTED
    if isinstance(error, RequestError):
        return Outcome.REFUSED
    if isinstance(error, AppliedError):
        return Outcome.APPLIED
    if isinstance(error, UncertainError):
        return Outcome.UNKNOWN
    assert isinstance(error, UnavailableError), error
    return Outcome.NOT_SENT
