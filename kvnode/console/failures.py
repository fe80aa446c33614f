"""Turns a request's error into a text that says what to do, and an HTTP status.

The status tells the page which state the store is in. static/api.js has the same list.
"""

from __future__ import annotations

from http import HTTPStatus

from kvnode.base.codes import Code
from kvnode.base.errors import PeerError, RequestError, UncertainError, command_line_text, reason_of
from kvnode.console.access import Access, NoQuorumError
from kvnode.pipeline.errors import CompactedReadError

NO_QUORUM = HTTPStatus.FAILED_DEPENDENCY
UNKNOWN_OUTCOME = HTTPStatus.GATEWAY_TIMEOUT
LOGIN_REFUSED = HTTPStatus.NETWORK_AUTHENTICATION_REQUIRED
_LOGIN_CODES = Code.AUTH_FAILED, Code.INVALID_AUTH_TOKEN, Code.USER_EMPTY, Code.USER_NOT_FOUND
_ROUTES_FOR_ROOT = "clients", "cluster"


def explain_failure(error: Exception, route: str, writes: bool, access: Access) -> tuple[str, int]:
    """Returns the text and the status. After a refusal, `access` looks up the roles again."""
    reason = command_line_text(error) if writes else reason_of(error)
    code = error.code if isinstance(error, RequestError) else None
    if code == Code.PERMISSION_DENIED:
        if route not in _ROUTES_FOR_ROOT:  # every page keeps asking for the cluster
            access.forget()  # the user's roles may have changed
        needed = _needed_permission(route, writes, access)
        return f"{access.name} has no permission for this. {needed}", HTTPStatus.FORBIDDEN
    if code in _LOGIN_CODES:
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
