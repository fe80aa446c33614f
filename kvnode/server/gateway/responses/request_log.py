"""Logs who was refused, who asked for maintenance and, at debug level, every request.

A refusal is an error that the operator may have to act on: credentials, permissions, the quota or a
limit. An answer such as "lease not found" is not a refusal.

A client in a retry loop can be refused thousands of times a second, and must not flood the server
log. So the number of lines is limited in each period of PERIOD_FLUSHES seconds. A request first
asks for a line (`try_take_line`), so that no work goes into describing one that gets none.

Invariants:
  1. A period has at most REFUSALS_MAX lines for refusals. Half of them are kept for each client's
     first line, so that a few noisy clients can't hide the others.
  2. Other requests get at most DEBUG_LINES_MAX lines per flush, and take none from refusals.
  3. A request that gets no line is counted.
"""

import logging
from collections import Counter
from collections.abc import Callable, Mapping
from typing import NamedTuple

from kvnode._core.shared.metrics import native_path
from kvnode.base.codes import Code, Kind
from kvnode.base.connections.authors import ClientIdentity, author_of
from kvnode.base.connections.source_address import SocketAddress, address_of
from kvnode.server.gateway.responses.log_fields import (
    LogFields,
    client_fields,
    key_fields,
    seconds,
)

log = logging.getLogger("gateway")

PERIOD_FLUSHES = 10
REFUSALS_MAX = 200
CLIENT_REFUSALS_MAX = 20
DEBUG_LINES_MAX = 1000

# Wrong passwords are missing here, because only the caller of `on_failed_login` knows their user.
REFUSALS = frozenset(
    code.name
    for code in (
        Code.PERMISSION_DENIED,
        Code.USER_EMPTY,
        Code.INVALID_AUTH_TOKEN,
        Code.AUTH_OLD_REVISION,
        Code.NO_SPACE,
        Code.RATE_LIMITED,
        Code.TOO_MANY_REQUESTS,
        Code.TOO_MANY_OPS,
        Code.TOO_MUCH_WORK,
        Code.REQUEST_TOO_LARGE,
        Code.DELETE_TOO_LARGE,
        Code.NESTED_TOO_DEEP,
        Code.NAME_TOO_LONG,
    )
)
_MESSAGES = {logging.WARNING: "refused a request", logging.DEBUG: "answered a request"}
_MISSED_MESSAGES = {logging.WARNING: "more refused requests", logging.DEBUG: "more requests"}


class _Line(NamedTuple):
    """A line that waits for `flush`. The client's fields go between `head` and `details`."""

    level: int
    head: LogFields
    client: ClientIdentity
    details: LogFields


class RequestLog:
    """`name_of` returns the name of a user's number. The owner calls `flush` once a second.

    An `outcome` is the name of a `Code`, or of a gRPC status that has none.
    """

    def __init__(self, name_of: Callable[[int], str]) -> None:
        self.wants_all = log.isEnabledFor(logging.DEBUG)
        self._name_of = name_of
        self._lines: list[_Line] = []
        self._missed: Counter[int] = Counter()  # by level
        self._refusals: Counter[tuple[int, bytes, bytes]] = Counter()  # this period's lines
        self._refusals_left = REFUSALS_MAX
        self._debug_lines_left = DEBUG_LINES_MAX
        self._flushes = 0

    def try_take_line(self, outcome: str, client: ClientIdentity) -> bool:
        """Returns whether a request gets a line. If so, the caller must add it."""
        if outcome in REFUSALS:
            return self._try_take_refusal(client)
        if not self.wants_all:
            return False
        if not self._debug_lines_left:
            self._missed[logging.DEBUG] += 1
            return False
        self._debug_lines_left -= 1
        return True

    def _try_take_refusal(self, client: ClientIdentity) -> bool:
        """Takes a line of this period. The second half is only for clients that have none yet."""
        user, author, address, _ = client
        source = user, author, address.rpartition(b":")[0]  # ignores the port and the name
        lines = self._refusals[source]
        reserved = REFUSALS_MAX // 2 if lines else 0
        if lines >= CLIENT_REFUSALS_MAX or self._refusals_left <= reserved:
            self._missed[logging.WARNING] += 1
            return False
        self._refusals[source] += 1
        self._refusals_left -= 1
        return True

    def add_request(
        self,
        kind: int,
        body: bytes,
        code: int,
        client: ClientIdentity,
        response_bytes: int = 0,
        took_us: int = 0,
    ) -> None:
        """Adds the line that `try_take_line` has allowed."""
        details = key_fields(kind, body)
        if details:  # the size of another request could reveal the length of a password
            details |= {"request-bytes": len(body), "response-bytes": response_bytes}
        self._add(native_path(kind), Code(code).name, client, took_us, details)

    def on_call(self, path: str, outcome: str, client: ClientIdentity, took_us: int) -> None:
        """Notes the end of a call, without its request."""
        if self.try_take_line(outcome, client):
            self._add(path, outcome, client, took_us, {})

    def on_failed_login(
        self, code: Code, user: int, peer: SocketAddress, client_name: bytes
    ) -> None:
        """`user` is 0 for an unknown name. That is not logged: it may be a misplaced password."""
        client = user, author_of(peer), address_of(peer).encode(), client_name
        if self._try_take_refusal(client):
            head: LogFields = {"method": Kind.AUTHENTICATE.request.rpc, "code": code.name}
            details: LogFields = {} if user else {"reason": "no such user"}
            self._lines.append(_Line(logging.WARNING, head, client, details))

    def write_now(
        self, message: str, client: ClientIdentity, details: Mapping[str, object]
    ) -> None:
        """Writes a line that no flood may hide. Use it only for calls that need the role root."""
        log.info(message, extra={"fields": {**client_fields(client, self._name_of), **details}})

    def _add(
        self, path: str, outcome: str, client: ClientIdentity, took_us: int, details: LogFields
    ) -> None:
        level = logging.WARNING if outcome in REFUSALS else logging.DEBUG
        head: LogFields = {"method": path, "code": outcome}
        self._lines.append(_Line(level, head, client, details | {"time spent": seconds(took_us)}))

    def flush(self) -> None:
        """Writes the lines that were added since the last call."""
        lines, self._lines = self._lines, []
        for level, head, client, details in lines:
            fields = head | client_fields(client, self._name_of) | details
            log.log(level, _MESSAGES[level], extra={"fields": fields})
        for level, count in self._missed.items():
            log.log(level, _MISSED_MESSAGES[level], extra={"fields": {"count": count}})
        self._missed.clear()
        self._debug_lines_left = DEBUG_LINES_MAX
        self._flushes += 1
        if self._flushes % PERIOD_FLUSHES == 0:
            self._refusals.clear()
            self._refusals_left = REFUSALS_MAX
