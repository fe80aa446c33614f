"""`Link` and `Stream`: how the client reaches a cluster, whichever protocol it speaks.

`grpclink` implements them for etcd's API and `nativelink` for kvnode's native protocol. A link
picks an endpoint, fails over when that endpoint breaks or is silent, backs off between retries, and
logs in. Bodies are encoded protobuf messages: `messages` encodes them and `results` decodes them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Any

from kvnode.base.codes import Kind
from kvnode.base.errors import CallerError, PeerError, UnavailableError, UncertainError
from kvnode.client.credentials import Credentials, Login
from kvnode.client.endpoints import Endpoint
from kvnode.client.loop import Event, Loop
from kvnode.client.results import decode

CONNECT_SECONDS = 2.0
CONNECT_SECONDS_FIRST = 1.0
"""The connect timeout while there are endpoints that have not been tried."""
FAILURES_RESET_SECONDS = 10.0
"""After this long without a failure, the next failure counts as the first."""
IN_DOUBT = "the request may have been executed"


class ConnectionLost(PeerError):
    """The connection has ended, but another connection may work.

    `code` is set if the node gave a reason. `in_doubt` means the request may have been executed.
    """

    def __init__(self, text: str, code: int = 0, in_doubt: bool = False) -> None:
        self.code = code
        self.in_doubt = in_doubt
        super().__init__(text)


class OutageLog:
    """Logs that no endpoint works: after three failed rounds, then less and less often."""

    _last = -inf

    def note(self, now: float, reason: str) -> None:
        """Records a round in which every endpoint failed. `reason` is the last failure."""
        if now > self._last + FAILURES_RESET_SECONDS:
            self._rounds, self._next, self._pause = 0, now, 60.0
        self._last = now
        self._rounds += 1
        if self._rounds > 2 and now >= self._next:
            from logging import getLogger

            self._next = now + self._pause
            self._pause *= 2
            getLogger("kvnode.client").warning("still trying to connect: %s", reason)


class Stream:
    """A stream of messages to and from one member."""

    def __init__(self, loop: Loop) -> None:
        self._messages: deque[bytes] = deque()
        self._ended = False
        self._changed = Event(loop)

    async def send(self, body: bytes) -> None:
        """Queues a message. A SNAPSHOT or RANGE_STREAM sends only one: its request."""

    async def receive(self) -> bytes | None:
        """Returns the next message, or None if the stream has ended normally.

        Errors: RequestError if the member refused the stream. After ConnectionLost, open a new
        stream, which may go to another member.
        """
        while not self._messages:
            if self._ended:
                self._raise_if_failed()
                return None
            await self._changed.wait_next()
        message = self._messages.popleft()
        self._on_consumed(len(message))
        return message

    def close(self) -> None:
        """Cancels the stream. A pending `receive` returns None."""

    def _raise_if_failed(self) -> None:
        """Raises the error that ended the stream, if there was one."""

    def _on_consumed(self, size: int) -> None:
        """Updates flow control after the reader has taken a message."""


class Link:
    """Sends requests and opens streams to a cluster. Each protocol has a subclass."""

    def __init__(
        self, loop: Loop, endpoints: Sequence[Endpoint], credentials: Credentials, login: Login
    ) -> None:
        self.loop = loop
        self._endpoints = deque(endpoints)      # the first is in use or is tried next
        self._credentials = credentials
        self._login = login
        self._closed = False
        self._failures = 0
        self._last_error = ""
        self._resume_at = 0.0                   # when the current backoff ends
        self._outage = OutageLog()
        self._reset()

    @property
    def endpoint(self) -> str:
        """The URL of the connected endpoint, or "" if there is none."""
        raise NotImplementedError

    async def call(
        self, kind: Kind, body: bytes, timeout: float | None = None, repeats: bool = False
    ) -> bytes:
        """Sends a request and returns the encoded response.

        timeout: in seconds, including retries.
        repeats: executing the request twice is harmless, so it is resent if it gets lost.

        Errors: RequestError if the node refused it. UncertainError if a write may have been
        executed. UnavailableError if no response arrived in time and nothing was changed.
        Durability: when a write returns, it is on disk on a quorum and has been applied.
        """
        raise NotImplementedError

    async def request(
        self, kind: Kind, body: bytes, timeout: float | None = None, repeats: bool = False
    ) -> Any:
        """Like `call`, but decodes the response into its class in `results`."""
        return decode(kind, await self.call(kind, body, timeout, repeats))

    def submit(self, kind: Kind, body: bytes, timeout: float | None = None) -> Any:
        """Like `call`, but returns a future, so that many requests can be in flight."""
        return self.loop.create_task(self.call(kind, body, timeout))

    async def stream(self, kind: Kind) -> Stream:
        """Opens a WATCH, SNAPSHOT or RANGE_STREAM, retrying with backoff until a member is there.

        Errors: RequestError if it is refused.
        """
        raise NotImplementedError

    def forget_token(self) -> None:
        """Makes the next call or stream log in first."""

    def close(self) -> None:
        """Ends all open calls and streams."""

    def after_fork(self) -> None:
        """In a forked child, drops the connections and calls, which belong to the parent."""

    def _reset(self) -> None:
        """Initializes the state that a forked child does not inherit."""

    def _check_open(self) -> None:
        if self._closed:
            raise CallerError("the client is closed")

    def _connect_timeout(self) -> float:
        untried = len(self._endpoints) > 1 and self._failures < len(self._endpoints)
        return CONNECT_SECONDS_FIRST if untried else CONNECT_SECONDS

    def _timeout_error(self, in_doubt: bool) -> UnavailableError:
        """Returns the error for a call that timed out. in_doubt: it is a write and was sent."""
        text = f"no response from {', '.join(sorted(one.url for one in self._endpoints))} in time; "
        reason = f": {self._last_error}" if self._last_error else ""
        if in_doubt:
            return UncertainError(f"{text}{IN_DOUBT}{reason}")
        return UnavailableError(f"{text}nothing was changed{reason}")
