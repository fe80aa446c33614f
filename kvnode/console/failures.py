"""Turns a request's error into a text that says what to do, and an HTTP status.

The status tells the page which state the store is in. static/api.js has the same list.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus

from kvnode.base.codes import STATUS, Code
from kvnode.base.errors import (
    KvnodeError,
    PeerError,
    RequestError,
    UnavailableError,
    UncertainError,
    reason_of,
)
from kvnode.base.text.phrases import SEES_NO_LEADER
from kvnode.client.client import Client
from kvnode.console.access import LOGIN_CODES, PROBE_SECONDS, Access, NoQuorumError
from kvnode.pipeline.changes import PartialWriteError
from kvnode.pipeline.errors import CompactedReadError

NO_QUORUM = HTTPStatus.FAILED_DEPENDENCY
PARTLY_WRITTEN = HTTPStatus.CONFLICT
UNKNOWN_OUTCOME = HTTPStatus.GATEWAY_TIMEOUT
LOGIN_REFUSED = HTTPStatus.NETWORK_AUTHENTICATION_REQUIRED
_ROUTES_FOR_ROOT = "clients", "cluster"


def find_cause(
    error: Exception, urls: list[str], connect_anonymously: Callable[[str], Client] | None
) -> Exception:
    """Returns a NoQuorumError if a request has failed for its login, and otherwise `error`.

    Without a quorum, a member does not answer a password, so it seems to be down. But it tells a
    new client without a login that it has no leader.

    connect_anonymously: makes such a client for a URL. It is None if the console has no password.
    Blocking: for up to PROBE_SECONDS.
    """
    if connect_anonymously is None or type(error) is not UnavailableError:
        return error

    def has_no_leader(url: str) -> bool:
        try:
            with connect_anonymously(url) as client:
                # Each protocol has another request that looks for a leader before it needs a user.
                if url.startswith("tcp:"):
                    client.status(timeout=PROBE_SECONDS)
                else:
                    client.range(b"\0", count_only=True, timeout=PROBE_SECONDS)
        except KvnodeError as answer:
            return STATUS[Code.NO_LEADER][1] in str(answer) or SEES_NO_LEADER in str(answer)
        return False

    # One client for all URLs could spend its time on those that are down.
    with ThreadPoolExecutor() as pool:
        if not any(pool.map(has_no_leader, urls)):
            return error
    return NoQuorumError(
        "A member responds, but there is no quorum to check the password. The console logs in as "
        "soon as a majority of the members responds."
    )


def explain_failure(error: Exception, route: str, writes: bool, access: Access) -> tuple[str, int]:
    """Returns the text and the status. After a refusal, `access` looks up the roles again."""
    reason = reason_of(error)
    code = error.code if isinstance(error, RequestError) else None
    if code == Code.PERMISSION_DENIED:
        if route not in _ROUTES_FOR_ROOT:  # every page keeps asking for the cluster
            access.forget()  # the user's roles may have changed
        needed = _needed_permission(route, writes, access)
        return f"{access.name} has no permission for this. {needed}", HTTPStatus.FORBIDDEN
    if code in LOGIN_CODES:
        return (
            f"The store refuses the console's login ({reason}). Stop kvnode ui, and run it again "
            "with a valid user and password, token or certificate."
        ), LOGIN_REFUSED
    if code == Code.COMPACTED or isinstance(error, CompactedReadError):
        text = "That part of the history has been compacted. Choose a later revision."
        return text, HTTPStatus.BAD_REQUEST
    if code == Code.NO_SPACE:
        return (
            "The store is full, so nothing was written. Make room, and try again. If you compact "
            "for that, changes up to that revision can't be undone."
        ), HTTPStatus.BAD_REQUEST
    if isinstance(error, NoQuorumError):
        return reason, NO_QUORUM
    if isinstance(error, UncertainError) and writes:
        return reason, UNKNOWN_OUTCOME
    if isinstance(error, PartialWriteError):
        return reason, PARTLY_WRITTEN
    if isinstance(error, UnavailableError) and writes:
        # The client says that nothing was changed, but it knows nothing of earlier attempts.
        reason = f"This attempt has failed: {reason}"
    if isinstance(error, PeerError):
        text = f"{reason}. Check that the members are running, and can be reached from here."
        return text, HTTPStatus.SERVICE_UNAVAILABLE
    return reason, HTTPStatus.BAD_REQUEST


def _needed_permission(route: str, writes: bool, access: Access) -> str:
    if route in _ROUTES_FOR_ROOT:
        return "It needs the role root. Ask for that role, or run kvnode ui --user root."
    if writes:
        return "It needs write permission for each key that it changes, and all keys of its lease."
    examples = ", ".join(access.readable_examples())
    instead = f"open what is readable, such as {examples}" if examples else "open a smaller folder"
    return f"It needs read permission for each key that it covers. Ask for that, or {instead}."
