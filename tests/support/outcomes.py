"""Classifies the outcomes of a client's requests."""

from __future__ import annotations

from enum import Enum, auto

from kvnode.base.errors import AppliedError, RequestError, UnavailableError, UncertainError
from kvnode.client import background

Pending = background.Pending[bytes]


class Outcome(Enum):
    """The outcome of a request, as far as the client knows."""

    OPEN = auto()
    EXECUTED = auto()
    APPLIED = auto()
    """An earlier attempt was executed, but its response is no longer available."""
    REFUSED = auto()
    UNKNOWN = auto()
    NOT_SENT = auto()


def outcome_of(pending: Pending) -> Outcome:
    """Returns the outcome of a request started by `Client.submit`."""
    if not pending.done():
        return Outcome.OPEN
    error = pending.exception()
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
