"""`Link` and `Stream`: how the client reaches a cluster, whichever protocol it speaks.

`grpc_link` implements them for etcd's API and `native_link` for kvnode's native protocol. A link
picks an endpoint, fails over when that endpoint breaks or is silent, backs off between retries, and
logs in. Bodies are encoded protobuf messages: `messages` encodes them and `results` decodes them.
"""

import asyncio
import logging
import re
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from math import inf
from typing import Any

from kvnode._core.codec.messages import decode_fields
from kvnode.base.backoff import Backoff
from kvnode.base.codes import Kind
from kvnode.base.errors import (
    AppliedError,
    CallerError,
    PeerError,
    RequestError,
    UnavailableError,
    UncertainError,
)
from kvnode.base.text.phrases import DNS_TIMEOUT, NO_RESPONSE_FROM, NOTHING_CHANGED
from kvnode.base.wire import protos
from kvnode.client.concurrency.forks import current_process
from kvnode.client.concurrency.futures import wait_next
from kvnode.client.credentials import TOKEN_REFUSED, Login
from kvnode.client.endpoints import Endpoint, port_advice
from kvnode.client.links.addresses import Addresses
from kvnode.client.misuse import CLOSED
from kvnode.client.results import decode

OUTAGE_WARNINGS = Backoff(60.0, inf)
CONNECT_SECONDS = Backoff(1.0, 8.0)
"""The time for connecting. It grows each time that all addresses have been too slow."""
SILENT_HEARTBEATS = 3
"""A member is lost if nothing arrives from it before this many heartbeats."""
RATE_LIMITED_SECONDS = 0.2
"""The pause after a rate limit has refused a request. Keep-alives may wait as long."""
FAILURES_RESET_SECONDS = 10.0
"""After this long without a failure, the next failure counts as the first."""
REASONS_MAX = 16
"""The maximum number of distinct reasons that are logged immediately during one outage."""
TOKENS_MAX = 3
"""A stream gives up when this many tokens in a row are refused."""
NO_BACKOFF = -inf
"""The backoff deadline when no backoff is in effect."""
IN_DOUBT = "the request may have been executed"


class ConnectionLost(PeerError):
    """The connection has ended, but another connection may work.

    `code` is set if the node gave a reason. `in_doubt` means the request may have been executed.
    """

    def __init__(self, text: str, code: int = 0, in_doubt: bool = False) -> None:
        self.code = code
        self.in_doubt = in_doubt
        super().__init__(text)


class CreditExceeded(RequestError):
    """A request was not sent, because the member allows a client fewer bytes than it has."""


def uncertain_if(in_doubt: bool, error: Exception) -> Exception:
    """Returns `error`, or an UncertainError with its text if a write may have been executed."""
    return UncertainError(f"{error}; {IN_DOUBT}") if in_doubt else error


def conditions_held(applied: AppliedError) -> bool:
    """Returns whether a transaction succeeded. Errors: UncertainError if that is lost too."""
    if applied.succeeded is None:
        raise UncertainError(f"the response is malformed; {IN_DOUBT}") from applied
    return applied.succeeded


def not_done(what: str, error: UncertainError) -> UnavailableError:
    """Returns the error for a step that has failed, whatever became of the write that it sent."""
    return UnavailableError(f"{what}: {error}".replace(f"; {IN_DOUBT}", ""))


def is_serializable(range_request: bytes) -> bool:
    """Returns whether an encoded RangeRequest can be answered without a leader."""
    serializable = protos.RangeRequest.numbers["serializable"]
    return (serializable, True) in decode_fields(range_request, CallerError)


class OutageLog:
    """Logs that no endpoint works: after three failed rounds, then less and less often.

    A new reason is logged at once. For example, a node refuses connections while it restarts, and
    only then turns out to reject the client's certificate.
    """

    def __init__(self) -> None:
        self._last_round_at = -inf
        self._rounds = 0
        self._warn_at = -inf
        self._warnings = 0
        self._reasons: deque[str] = deque(maxlen=REASONS_MAX)
        self._logged: set[str] = set()  # reasons, without their addresses and durations

    def on_failure(self, reason: str) -> None:
        self._reasons.append(reason)

    def on_failed_round(self, now: float, address_count: int) -> None:
        """Records that the last `address_count` failures were a round over all addresses."""
        if now > self._last_round_at + FAILURES_RESET_SECONDS:
            self._rounds = 0
            self._warn_at = now
            self._warnings = 0
            self._logged.clear()
        self._last_round_at = now
        self._rounds += 1
        last_round = list(self._reasons)[-address_count:]
        reasons = {re.sub(r"(?<!\S)\S+://\S+|[\d.]+", "", reason): reason for reason in last_round}
        is_new = len(self._logged) < REASONS_MAX and not self._logged.issuperset(reasons)
        if self._rounds > 2 and (is_new or now >= self._warn_at):
            self._warn_at = now + OUTAGE_WARNINGS.limit(self._warnings)
            self._warnings += 1
            self._logged.update(reasons)
            text = "; ".join(reasons.values())
            logging.getLogger("kvnode.client").warning("still trying to connect: %s", text)


class Stream:
    """A stream of messages to and from one member."""

    def __init__(self) -> None:
        self._messages: deque[bytes] = deque()
        self._ended = False
        self._changed = asyncio.Event()

    def send(self, body: bytes) -> None:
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
            await wait_next(self._changed)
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

    def __init__(self, endpoints: Sequence[Endpoint], login: Login) -> None:
        self.loop = asyncio.get_running_loop()
        self.process = current_process()
        self.tasks: set[asyncio.Task[Any]] = set()
        self._addresses = Addresses(endpoints, self.spawn)
        self._connect_timeouts = 0  # since a member last responded
        self._login = login
        self._closed = False
        self._failures = 0
        self._last_error = ""
        # The members that have reported no leader since there last was one: the texts by address.
        self._leaderless_members: dict[Endpoint, str] = {}
        self._resume_at = NO_BACKOFF  # when the current backoff ends
        self._outage = OutageLog()

    @property
    def inherited(self) -> bool:
        """Whether this process is a forked child, which must not touch the link."""
        return self.process != current_process()

    @property
    def endpoint(self) -> str:
        """The URL of the connected endpoint, or "" if there is none."""
        raise NotImplementedError

    async def call(
        self,
        kind: Kind,
        body: bytes,
        timeout: float | None = None,
        repeats: bool = False,
        is_long: bool = False,
    ) -> bytes:
        """Sends a request and returns the encoded response.

        timeout: in seconds, including retries.
        repeats: the request is idempotent, so it is resent if it gets lost.
        is_long: `timeout` does not end an attempt while its member answers heartbeats.

        Errors: RequestError if the node refused it. UncertainError if a write may have been
        executed. AppliedError if it was, but its response is lost. UnavailableError if no response
        arrived in time and nothing was changed.
        Durability: when a write returns, it is on disk on a quorum and has been applied.
        """
        raise NotImplementedError

    async def request(
        self, kind: Kind, body: bytes, timeout: float | None = None, repeats: bool = False
    ) -> Any:
        """Like `call`, but decodes the response into its class in `results`."""
        self.check_open()
        return decode(kind, await self.call(kind, body, timeout, repeats))

    async def stream(self, kind: Kind) -> Stream:
        """Opens a WATCH, SNAPSHOT or RANGE_STREAM, retrying with backoff until a member responds.

        Errors: RequestError if it is refused.
        """
        raise NotImplementedError

    async def wants_fragments(self, timeout: float | None) -> bool:
        """Returns whether a watch should ask for large responses in fragments.

        Errors: UnavailableError.
        """
        return True

    def extend_deadlines(self, kind: Kind, seconds: float) -> None:
        """Gives the open requests of a kind more time. Only the native link's requests get it."""

    def forget_token(self) -> None:
        """Makes the next call or stream log in first."""

    def renew_login(self, code: int, refusals: int) -> bool:
        """Forgets the token if a new login may help a refused stream. Returns whether it did.

        refusals: how often in a row the stream has been refused, including this time.
        """
        renews = code in TOKEN_REFUSED and self._login.renews and refusals < TOKENS_MAX
        if renews:
            self.forget_token()
        return renews

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Starts background work, which is cancelled when the link is closed."""
        task = self.loop.create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    def call_from_any_thread(self, function: Callable[..., object], *args: object) -> None:
        """Schedules a call on the link's loop, unless that is closed or in another process."""
        if not self.inherited:
            with suppress(RuntimeError):
                self.loop.call_soon_threadsafe(function, *args)

    def close(self) -> None:
        """Ends all open calls, streams and background work."""
        self._closed = True
        self._leaderless_members.clear()  # that is not why the open calls fail
        for task in self.tasks:
            task.cancel()

    def check_open(self) -> None:
        """Raises CallerError if the link can't be used any more."""
        if self._closed:
            raise CallerError(CLOSED)
        if self.process != current_process():
            raise CallerError("this object was opened before a fork: open it again in the child")

    def _connect_timeout(self) -> float:
        """Returns the seconds for the next handshake. A single member gets more from the start."""
        count = len(self._addresses)
        rounds = self._connect_timeouts // count
        if count == 1:
            rounds += 1
        return CONNECT_SECONDS.limit(rounds)

    def _count_connect_timeout(self, reason: str) -> ConnectionLost:
        """Counts a handshake that took too long, and returns its error."""
        self._connect_timeouts += 1
        endpoint = self._addresses.endpoint
        if not self._addresses.resolved:
            reason = f"{DNS_TIMEOUT} for {endpoint.host}"
        return ConnectionLost(f"{endpoint.url}: {reason}")

    def _silence_limit(self) -> int:
        """Returns the heartbeats for which a member may be silent. A single member gets more."""
        return SILENT_HEARTBEATS * (2 if len(self._addresses) == 1 else 1)

    def _note_no_leader(self, text: str) -> None:
        """Records that the current member has no leader, in its own words."""
        self._leaderless_members[self._addresses.address] = (
            f"{self._addresses.endpoint.url}: {text}"
        )

    def _note_unreachable(self) -> None:
        """Forgets what the current member has reported, because connecting to it has failed."""
        self._leaderless_members.pop(self._addresses.address, None)

    def timeout_error(self, in_doubt: bool) -> PeerError:
        """Returns the error for a call that timed out. in_doubt: a write may be executed."""
        urls = sorted(endpoint.url for endpoint in self._addresses.endpoints)
        text = f"{NO_RESPONSE_FROM} {', '.join(urls)} in time; "
        reason = f": {self._last_error}" if self._last_error else ""
        if self._leaderless_members:
            # Without a quorum most members are down, so the last error rarely shows the cause.
            reason = f": {min(self._leaderless_members.values())}"
        if in_doubt:
            return UncertainError(f"{text}{IN_DOUBT}{reason}")
        if advice := port_advice(self._addresses.endpoints):
            reason += f" ({advice})"
        return UnavailableError(f"{text}{NOTHING_CHANGED}{reason}")
