"""The `Link` for the native protocol (tcp://): when to connect, send, retry and fail over.

It uses one connection at a time, and runs on the caller's event loop. Its parts are:

    native_states      the connection's state, and the table of its transitions
    native_requests    the open requests, their credit, and their outcomes
    native_handshake   HELLO and the token
    native_heartbeat   PING and PONG

`call` queues a request, and `_work` sends the requests of this turn in one message. `_on_responses`
completes them. If the connection is lost, the open requests are sent first on the next one. A write
keeps its session and sequence number, so the node executes it only once.

Invariants:
  1. The first write opens the session and waits for it. So a client that only reads adds nothing to
     the Raft log, and can make serializable reads from a member that has no leader.
  2. The timer runs only while requests or streams are open, so an idle client sends no PING. Its
     next request reconnects if the gateway may have dropped the connection.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import NoReturn

from kvnode.base.backoff import Backoff
from kvnode.base.codes import RETRYABLE, STATUS, Code, Kind
from kvnode.base.errors import CallerError, DecodeError, RequestError
from kvnode.base.system.clock import random_fraction
from kvnode.base.text.phrases import SEES_NO_LEADER
from kvnode.base.wire import protos
from kvnode.base.wire.protocol import VERSION, Limit, Opcode, State
from kvnode.client.concurrency.futures import NEVER, EarliestTimer
from kvnode.client.credentials import TOKEN_REFUSED, CredentialCache, Credentials, Login
from kvnode.client.endpoints import Endpoint
from kvnode.client.links.link import (
    NO_BACKOFF,
    RATE_LIMITED_SECONDS,
    ConnectionLost,
    Link,
    is_serializable,
)
from kvnode.client.links.native_connection import NativeConnection
from kvnode.client.links.native_handshake import ClientHandshake
from kvnode.client.links.native_heartbeat import Heartbeat
from kvnode.client.links.native_requests import (
    READS,
    WRITES,
    NativeRequest,
    NativeResponse,
    OpenRequests,
)
from kvnode.client.links.native_session import NO_SEQUENCE, NO_SESSION
from kvnode.client.links.native_states import Departure, LinkEvent, LinkState, Phase
from kvnode.client.links.native_stream import NativeStream
from kvnode.client.misuse import CLOSED
from kvnode.net import native

BURST_REQUESTS = 256
"""This many requests are sent without waiting for the end of the turn. The node then executes them
while the program makes the next ones. Otherwise each side would be idle while the other works."""

STALE_SECONDS = Limit.SILENT_MS / 1000 / 3
"""An idle connection is replaced after this long, well before the gateway would drop it."""
BACKOFF = Backoff(0.04, 1.6)  # jitter may halve a pause, and the protocol asks for at least 20 ms

TRY_ELSEWHERE = RETRYABLE - {Code.AUTH_OLD_REVISION, Code.RATE_LIMITED}
"""Refusals after which another member may accept the request."""
MEMBER_SPECIFIC = frozenset({Code.NOT_FOR_LEARNER, Code.CORRUPT})
"""Refusals by a learner or a corrupt member. They are final once every endpoint has sent one."""
LOGIN_REFUSED = frozenset(
    {Code.USER_EMPTY, Code.AUTH_FAILED, Code.NO_PASSWORD_USER, Code.INVALID_AUTH_TOKEN}
)
"""Refusals of the user, which are the same at every endpoint."""


class NativeLink(Link):
    """Uses the first endpoint that responds. With session=False, writes are sent at most once."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        credentials: Credentials,
        login: Login,
        *,
        name: str = "python",
        session: bool = True,
    ) -> None:
        super().__init__(endpoints, login)
        self._curve_keys = CredentialCache(credentials, credentials.curve_keys)
        self._curve_keys.current()  # only the first call can fail
        self._connection: NativeConnection | None = None
        self._state = LinkState()
        self._requests = OpenRequests(uses_session=session)
        self._streams: dict[int, NativeStream] = {}
        self._handshake = ClientHandshake(login, name)
        self._heartbeat = Heartbeat(self._requests)
        self._refusals: Counter[str] = Counter()  # MEMBER_SPECIFIC ones, by endpoint
        self._work_scheduled = False
        self._timer = EarliestTimer(self.loop, self._on_timer)

    # --- the Link interface -----------------------------------------------------------------------

    @property
    def endpoint(self) -> str:
        return self._addresses.endpoint.url if self._state.phase is Phase.READY else ""

    async def call(
        self,
        kind: int,
        body: bytes,
        timeout: float | None = None,
        repeats: bool = False,
        is_long: bool = False,
    ) -> bytes:
        self.check_open()
        deadline = NEVER if timeout is None else self.loop.time() + timeout
        future: asyncio.Future[bytes] = asyncio.Future(loop=self.loop)
        request = NativeRequest(kind, body, future, deadline, repeats or kind in READS, is_long)
        self._requests.add(request)
        if len(self._requests.queue) == BURST_REQUESTS:
            self._work()
        elif not self._work_scheduled:
            self._schedule()
        try:
            return await future
        except BaseException:
            self._abandon(request)
            raise

    async def stream(self, kind: int) -> NativeStream:
        self.check_open()
        state = self._state
        while state.phase is not Phase.READY or state.departure is not Departure.STAYING:
            await self._wait_hello()
        number = self._requests.take_stream_id()
        stream = NativeStream(number, kind, self._send, self._cancel_stream)
        self._streams[number] = stream
        self._schedule()
        return stream

    async def _wait_hello(self) -> None:
        self.check_open()
        waiter = self.loop.create_future()
        self._handshake.add_waiter(waiter)
        self._schedule()
        await waiter

    def extend_deadlines(self, kind: Kind, seconds: float) -> None:
        for request in self._requests.all():
            if request.kind == kind:
                request.deadline += seconds

    def forget_token(self) -> None:
        if self._login.renews:
            self._handshake.forget_token()
            if self._state.phase is Phase.READY:
                self._start_handshake()

    def close(self) -> None:
        """Fails the open requests, closes the session and sends GOODBYE."""
        if self._closed:
            return
        super().close()
        self._handshake.fail_waiters(CallerError(CLOSED))
        self._timer.cancel()
        self._last_error = "the client was closed"
        for request in self._requests.all():
            self._give_up(request)
        if self._connection is not None:
            session = self._requests.session.number
            # Without SESSION_CLOSE, the session ends like any idle one.
            if session and self._state.phase is Phase.READY:
                self._connection.send(_encode_session_close(session))
            self._connection.close(goodbye=native.encode_message(Opcode.GOODBYE, session=session))
        self._disconnect(ConnectionLost("the client was closed"))

    def _send(self, message: bytes) -> None:
        if self._connection is not None:
            self._connection.send(message)

    def _cancel_stream(self, number: int) -> None:
        if self._streams.pop(number, None) is not None:
            self._send(native.encode_cancel(number))

    # --- turns ------------------------------------------------------------------------------------

    def _schedule(self) -> None:
        """Schedules `_work`, so that all requests of this turn are sent together."""
        if not self._work_scheduled:
            self._work_scheduled = True
            self.loop.call_soon(self._work)

    def _work(self) -> None:
        self._work_scheduled = False
        if self._closed:
            return
        now = self.loop.time()
        if self._resume_at <= now:
            self._resume_at = NO_BACKOFF  # a time in the past would make the timer fire at once
        requests = self._requests
        lacks_session = requests.needs_session and requests.session.number == NO_SESSION
        if lacks_session or self._state.phase is not Phase.READY:
            requests.prune_queue()
            self._handshake.prune_waiters()
        try:
            if self._connection is not None:
                self._leave_if_due(self._connection, now)
            if self._resume_at == NO_BACKOFF:
                self._connect_or_send()
        except (ConnectionLost, DecodeError) as error:
            self._fail_over(error)
        self._set_timer()

    def _leave_if_due(self, connection: NativeConnection, now: float) -> None:
        """Closes a stale connection. Errors: ConnectionLost if it is time to switch members."""
        if self._state.departure is not Departure.STAYING and self._can_leave():
            self._resume_at = NO_BACKOFF
            raise ConnectionLost(f"{connection.endpoint}: {self._last_error}")
        is_idle = not (self._requests.sent or self._streams)
        if is_idle and now - connection.last_sent > STALE_SECONDS and self._has_unsent_work():
            self._disconnect(ConnectionLost("the connection was idle"))

    def _connect_or_send(self) -> None:
        requests = self._requests
        if self._connection is None:
            if self._has_unsent_work():
                self._connect()
        elif self._state.phase is Phase.READY:
            sent = requests.sent.values()
            if requests.session.lost and not any(request.sequence for request in sent):
                requests.replace_session()
            if requests.needs_session and requests.session.number == NO_SESSION:
                self._start_handshake()
            elif self._state.departure is not Departure.DRAINING:
                requests.send_queued(self._connection.send)

    def _can_leave(self) -> bool:
        """Whether leaving loses no request. A draining gateway still answers its open requests."""
        if self._state.departure is Departure.DRAINING:
            return not self._requests.sent
        return all(request.repeats for request in self._requests.sent.values())

    def _has_unsent_work(self) -> bool:
        return bool(self._requests.queue or self._handshake.waiters)

    def _expects_input(self) -> bool:
        if self._state.phase is not Phase.READY:
            return False
        return bool(self._requests.sent or self._requests.abandoned or self._streams)

    # --- timeouts ---------------------------------------------------------------------------------

    def _set_timer(self) -> None:
        """Schedules the next check for timeouts, unless an earlier check is scheduled."""
        if self._heartbeat.due_at == NEVER and self._expects_input():
            self._heartbeat.schedule(self.loop.time())
        when = min(self._requests.next_deadline, self._handshake.deadline, self._heartbeat.due_at)
        if self._resume_at != NO_BACKOFF and self._has_unsent_work():
            when = min(when, self._resume_at)
        self._timer.fire_by(when)

    def _on_timer(self) -> None:
        if self._connection is not None:
            self._connection.read()  # responses may have arrived while the loop was blocked
        now = self.loop.time()
        try:
            if self._requests.next_deadline <= now:
                self._expire_requests(now)
            if self._connection is not None:
                self._probe_gateway(self._connection, now)
        except ConnectionLost as error:
            self._fail_over(error)
        self._work()

    def _expire_requests(self, now: float) -> None:
        """Fails the requests that have timed out, and fails over after a missed lease renewal."""
        missed_renewal = False
        for request in self._requests.advance_deadlines(now):
            if request.kind == Kind.LEASE_KEEP_ALIVE and request.id in self._requests.sent:
                missed_renewal = True  # its lease has time for only one more attempt
            self._give_up(request)
        if missed_renewal and self._connection is not None:
            # A renewal that waits for a long message says nothing about the member.
            excused_until = self._connection.last_piece + 2 * self._heartbeat.interval_seconds
            if now > excused_until:
                self._leave_slow_member()

    def _probe_gateway(self, connection: NativeConnection, now: float) -> None:
        """Sends the heartbeat's PING. Errors: ConnectionLost if the gateway is silent."""
        if now >= self._handshake.deadline:
            # The response to a repeated HELLO may have to wait for other messages.
            self._handshake.expect_response_by(connection.last_received + self._connect_timeout())
            if now >= self._handshake.deadline:
                raise self._count_connect_timeout("no response to HELLO")
        if now >= self._heartbeat.due_at:
            self._heartbeat.unschedule()
            if self._expects_input():
                self._heartbeat.ping(connection, self._silence_limit())

    def _leave_slow_member(self) -> NoReturn:
        raise ConnectionLost(f"{self._addresses.endpoint.url}: a request was not answered in time")

    # --- connections ------------------------------------------------------------------------------

    def _connect(self) -> None:
        self._connection = NativeConnection(
            self._addresses.endpoint,
            self._addresses.current,
            self._curve_keys.current(),
            self._on_message,
            self._fail_over,
        )
        self._start_handshake()

    def _start_handshake(self) -> None:
        """Starts a connection's handshake, or repeats it to open a session or to log in again."""
        assert self._connection is not None
        self._state.on_event(LinkEvent.HANDSHAKE_STARTED)
        self._handshake.expect_response_by(self.loop.time() + self._connect_timeout())
        if self._handshake.must_fetch_token:
            self.spawn(self._fetch_token_and_greet(self._connection))
        else:
            self._send_hello(self._connection)

    def _send_hello(self, connection: NativeConnection) -> None:
        hello = self._handshake.encode_hello(
            self._requests.session.number, want_session=self._requests.needs_session
        )
        connection.send(hello)

    async def _fetch_token_and_greet(self, connection: NativeConnection) -> None:
        try:
            await self._handshake.fetch_token()
        except Exception as error:
            self._fail_waiting(error)
        else:
            if connection is self._connection:
                self._send_hello(connection)

    def _on_message(self, message: bytes) -> None:
        try:
            header = native.decode_header(message)
            opcode = header.opcode
            self._connect_timeouts = 0
            if opcode == Opcode.RESPONSES:
                self._on_responses(native.decode_responses(message, header.items))
            elif opcode == Opcode.HELLO_OK:
                self._on_hello_ok(native.decode_hello_ok(message))
            elif opcode == Opcode.PONG:
                late_request = self._heartbeat.count_pong(message[native.HEADER_BYTES :])
                if late_request is not None:
                    self._leave_slow_member()
            elif opcode == Opcode.RECEIVING and self._connection is not None:
                self._connection.on_piece_confirmed()
            elif opcode == Opcode.CREDIT:
                self._requests.on_credit(native.decode_credit(message))
            elif opcode == Opcode.LEAVING:
                self._state.on_event(LinkEvent.GATEWAY_LEAVING)
                self._last_error = "the node is shutting down"
                self._schedule()
            elif opcode == Opcode.ERROR:
                code, text = native.decode_error(message)
                raise ConnectionLost(f"{self._addresses.endpoint.url}: {text}", code)
        except (ConnectionLost, DecodeError) as error:
            self._fail_over(error)

    def _on_hello_ok(self, hello: native.HelloOk) -> None:
        if hello.version != VERSION:
            raise DecodeError(
                f"{self._addresses.endpoint.url} chose version {hello.version} of "
                f"the protocol, but this client speaks version {VERSION}"
            )
        self._state.on_event(LinkEvent.HELLO_ACCEPTED)
        if hello.leader:
            self._leaderless_members.clear()
        else:
            self._note_no_leader(SEES_NO_LEADER)
        self._requests.on_hello_ok(hello)
        self._heartbeat.on_hello_ok(hello)
        self._handshake.on_hello_ok(hello)
        self._schedule()

    def _fail_over(self, error: Exception) -> None:
        """Drops the connection and moves on to the next address."""
        if self._closed:
            return
        in_handshake = self._state.phase is not Phase.READY
        self._last_error = str(error)
        self._outage.on_failure(self._last_error)
        code = getattr(error, "code", 0)
        if code == Code.NO_LEADER:
            self._note_no_leader(SEES_NO_LEADER)
        elif in_handshake:
            self._note_unreachable()
        self._disconnect(ConnectionLost(str(error), code))
        self._addresses.advance()
        self._failures += 1
        rounds, rest = divmod(self._failures, len(self._addresses))
        if rest == 0:
            self._back_off(rounds)
            self._outage.on_failed_round(self.loop.time(), len(self._addresses))
        if isinstance(error, ConnectionLost) and error.code:
            self._on_error(error, in_handshake)
        self._schedule()

    def _on_error(self, error: ConnectionLost, in_handshake: bool) -> None:
        """Handles an ERROR message whose cause a different endpoint would not fix."""
        code = error.code
        if code == Code.OUTCOME_UNKNOWN and self._requests.session.number != NO_SESSION:
            self._requests.session.on_lost()
        elif code == Code.INVALID_AUTH_TOKEN and self._login.renews and self._handshake.token:
            self._handshake.forget_token()  # it has expired, so the next HELLO logs in again
        elif in_handshake and code in set(Code) - RETRYABLE - {Code.TOO_MANY_REQUESTS}:
            detail = "" if code in LOGIN_REFUSED else str(error)
            self._fail_waiting(RequestError(Code(code), detail))

    def _fail_waiting(self, error: Exception) -> None:
        """Fails the queued requests and streams, because no endpoint would accept them."""
        self._handshake.fail_waiters(error)
        self._requests.fail_queued(error)

    def _disconnect(self, error: ConnectionLost) -> None:
        """Closes the connection, and ends its streams with `error`."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        self._state.on_event(LinkEvent.CONNECTION_CLOSED)
        self._handshake.on_disconnected()
        self._heartbeat.on_disconnected()
        for stream in self._streams.values():
            stream.end(error)
        self._streams.clear()
        self._requests.on_disconnected(str(error))

    # --- responses --------------------------------------------------------------------------------

    def _on_responses(self, responses: list[NativeResponse]) -> None:
        requests = self._requests
        if self._leaderless_members and any(map(self._proves_leader, responses)):
            self._leaderless_members.clear()
        successes = len(responses)
        for request, (number, code, state, body) in requests.complete(responses):
            successes -= 1
            if request is None:
                self._on_stream_response(number, code, state, body)
            else:
                self._on_refusal(request, code, state, body)
        if successes:
            self._failures = 0
        is_leaving = self._state.departure is not Departure.STAYING
        if requests.queue or requests.session.lost or is_leaving:
            self._schedule()

    def _proves_leader(self, response: NativeResponse) -> bool:
        number, code, _state, _body = response
        request = self._requests.sent.get(number)
        if code or request is None:
            return False
        if request.kind == Kind.RANGE:
            return not is_serializable(request.body)
        return request.kind in WRITES

    def _note_refusal(self, code: int) -> None:
        """Records the reason, for the error of a request that times out later."""
        self._last_error = STATUS[Code(code)][1]
        if code == Code.NO_LEADER:
            self._note_no_leader(self._last_error)

    def _on_stream_response(self, number: int, code: int, state: int, body: bytes) -> None:
        stream = self._streams.get(number)
        if stream is None:  # it was closed, or this answers an abandoned request
            return
        if not state & State.MORE:
            del self._streams[number]
            if code in TRY_ELSEWHERE or code in MEMBER_SPECIFIC:
                self._note_refusal(code)
                self._state.on_event(LinkEvent.MEMBER_REFUSED)
        stream.on_response(code, state, body)

    def _on_refusal(self, request: NativeRequest, code: int, state: int, body: bytes) -> None:
        try_others = code in MEMBER_SPECIFIC
        if try_others:
            self._refusals[self._addresses.endpoint.url] += 1
            try_others = not self._addresses.all_refused(self._refusals)
        elif code not in RETRYABLE:
            self._failures = 0
            self._refusals.clear()
        if code in TOKEN_REFUSED and self._login.renews:
            self._requests.retry_after_login(request)
            self._back_off(request.attempts)
            self.forget_token()
        elif code == Code.RATE_LIMITED or ((code in RETRYABLE or try_others) and request.repeats):
            self._requests.retry(request, code)
            self._note_refusal(code)
            if len(self._addresses) > 1 and (try_others or code in TRY_ELSEWHERE):
                self._state.on_event(LinkEvent.MEMBER_REFUSED)
            self._back_off(request.attempts)
            if code == Code.RATE_LIMITED:
                self._resume_at = min(self._resume_at, self.loop.time() + RATE_LIMITED_SECONDS)
        else:
            self._requests.on_refusal(request, code, state, body)

    # --- failed requests --------------------------------------------------------------------------

    def _give_up(self, request: NativeRequest) -> None:
        """Fails a request whose deadline has passed or whose client was closed."""
        error = self.timeout_error(in_doubt=self._requests.may_be_executed(request))
        self._requests.fail(request, error)
        self._abandon(request)

    def _abandon(self, request: NativeRequest) -> None:
        """Forgets a request whose caller has stopped waiting."""
        if request.kind == Kind.RANGE and self._requests.is_unanswered(request):
            self._send(native.encode_cancel(request.id))
        self._requests.abandon(request)
        if self._state.phase is not Phase.READY:
            self._schedule()

    def _back_off(self, failures: int) -> None:
        self._resume_at = self.loop.time() + BACKOFF.pause(max(failures - 1, 0), random_fraction())


def _encode_session_close(session: int) -> bytes:
    """The request belongs to no session, and nobody waits for its response."""
    unused_id = lowest_open = 0
    item = (unused_id, Kind.SESSION_CLOSE, NO_SEQUENCE, protos.SessionClose.encode(session=session))
    return native.encode_requests(NO_SESSION, lowest_open, [item])
