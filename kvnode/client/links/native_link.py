"""The `Link` for the native protocol (tcp://): batching, credit, resending and failover.

It uses one connection at a time (`native_connection`) and runs on the caller's event loop.

`call` queues a request. `_send_queue` gives it an id, gives a write its sequence number, and packs
the requests of this turn into one message. `_on_responses` completes it. If the connection is lost,
the open requests are sent first on the next one. A write keeps its session and sequence number, so
the node executes it only once.

Invariants:
  1. A write gets its sequence number when it is first sent and keeps it for the session's lifetime.
     So sequence numbers are sent in order and without gaps, and stay below lowest open + window.
  2. An id is sent at most once on a connection. Unanswered bytes never exceed its credit.
  3. A request that is neither a session's write nor safe to repeat is sent at most once.
  4. The first write opens the session and waits for it. So a client that only reads adds nothing
     to the log, and can make serializable reads from a member that has no leader.
  5. A write that is refused with OUTCOME_UNKNOWN was not executed, unless an earlier attempt is in
     doubt. It is resent in a new session. With an attempt in doubt, its outcome stays unknown.
  6. The timer runs only while requests or streams are open, so an idle client sends no PING. Its
     next request reconnects if the gateway may have dropped the connection.
  7. Only the caller's deadline ends a transfer that is moving. A gateway is lost if nothing arrives
     from it, and a response is late if PONGs overtake it ("Heartbeats" in
     docs/reference/protocol.md).
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Sequence
from typing import Any

from kvnode.base.backoff import Backoff
from kvnode.base.codes import AGAIN, MAYBE, STATUS, Code, Kind
from kvnode.base.errors import (
    CallerError,
    DecodeError,
    RequestError,
    UnavailableError,
    UncertainError,
)
from kvnode.base.system.clock import random_fraction
from kvnode.base.wire import protos
from kvnode.base.wire.protocol import VERSION, Limit, Opcode, State
from kvnode.client.concurrency.futures import reject, resolve
from kvnode.client.credentials import TOKEN_REFUSED, Credentials, Login
from kvnode.client.endpoints import Endpoint
from kvnode.client.links.link import (
    CLOSED,
    IN_DOUBT,
    SILENT_HEARTBEATS,
    ConnectionLost,
    Link,
    uncertain_if,
)
from kvnode.client.links.native_connection import NativeConnection
from kvnode.client.links.native_stream import NativeStream
from kvnode.client.links.sequences import NEVER, READS, WRITES, Request, Session, applied_error
from kvnode.net import native

MESSAGE_BYTES = 256 << 10
"""The target size of a message: large enough to amortize its cost, small enough to pipeline."""
BURST_REQUESTS = 256
"""This many requests are sent without waiting for the end of the turn. The node then executes them
while the program makes the next ones. Otherwise each side would be idle while the other works."""

LATE_PONGS = 2
"""A request is resent on a new connection after this many PONGs have overtaken its response."""
BYTES_PER_PONG = 2 << 20
"""A large request takes long to replicate, so it may wait one more PONG for each so many bytes."""
STALE_SECONDS = Limit.SILENT_MS / 1000 / 3
"""An idle connection is replaced after this long, well before the gateway would drop it."""
BACKOFF = Backoff(0.04, 1.6)  # jitter may halve a pause, and the protocol asks for at least 20 ms

TRY_ELSEWHERE = AGAIN - {Code.AUTH_OLD_REVISION}
"""Refusals after which another member may accept the request."""
MEMBER_SPECIFIC = frozenset({Code.NOT_FOR_LEARNER, Code.CORRUPT})
"""Refusals by a learner or a corrupt member. They are final once every endpoint has sent one."""
LOGIN_REFUSED = frozenset({Code.USER_EMPTY, Code.AUTH_FAILED, Code.NO_PASSWORD_USER,
                           Code.INVALID_AUTH_TOKEN})  # fmt: skip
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
        super().__init__(endpoints, credentials, login)
        self._curve_keys = credentials.curve_keys()
        self._token = login.token if isinstance(login.token, str) else ""
        self._name = name
        self._uses_session = session
        self._connection: NativeConnection | None = None
        self._refusals: Counter[str] = Counter()  # MEMBER_SPECIFIC ones, by endpoint
        self._handshaken = False  # the last HELLO was answered
        self._late = False  # we left the last connection because it was too slow
        self._hello_deadline = NEVER
        self._heartbeat = Limit.HEARTBEAT_MS / 1000
        self._heartbeat_at = NEVER
        self._pings = 0
        self._timed: Request | None = None  # the oldest resendable request at the last PING
        self._credit = 0
        self._switching = False  # switch endpoints as soon as no request can get lost
        self._draining = False  # the gateway is shutting down: send it nothing new
        self._session = Session()
        self._session_lost = False
        self._needs_session = False
        self._queue: deque[Request] = deque()
        self._sent: dict[int, Request] = {}
        self._abandoned: dict[int, int] = {}  # id -> cost, for sent requests without a caller
        self._inflight_bytes = 0
        self._last_id = 0
        self._streams: dict[int, NativeStream] = {}
        self._hello_waiters: list[Any] = []
        self._next_due = NEVER  # no request times out before this time
        self._scheduled = False
        self._timer: Any = None
        self._timer_at = NEVER

    # --- the Link interface -----------------------------------------------------------------------

    @property
    def endpoint(self) -> str:
        return self._addresses.endpoint.url if self._handshaken else ""

    async def call(
        self, kind: int, body: bytes, timeout: float | None = None, repeats: bool = False
    ) -> bytes:
        self.check_open()
        deadline = NEVER if timeout is None else self.loop.time() + timeout
        future: asyncio.Future[bytes] = asyncio.Future(loop=self.loop)
        request = Request(kind, body, future, deadline, repeats or kind in READS)
        if kind in WRITES and self._uses_session:
            self._needs_session = True
        self._queue.append(request)
        if deadline < self._next_due:
            self._next_due = deadline
        if len(self._queue) == BURST_REQUESTS:
            self._work()
        elif not self._scheduled:
            self._schedule()
        try:
            return await future
        except BaseException:
            self._abandon(request)
            raise

    async def stream(self, kind: int) -> NativeStream:
        self.check_open()
        while not self._handshaken or self._draining or self._switching:
            await self._wait_hello()
        stream = NativeStream(self._new_id(), kind, self._send, self._cancel_stream)
        self._streams[stream.number] = stream
        self._schedule()
        return stream

    async def _wait_hello(self) -> None:
        self.check_open()
        waiter = self.loop.create_future()
        self._hello_waiters.append(waiter)
        self._schedule()
        await waiter

    def forget_token(self) -> None:
        if self._login.renews:
            self._token = ""
            if self._handshaken:
                self._start_handshake()

    def close(self) -> None:
        """Fails the open requests, closes the session and sends GOODBYE."""
        if self._closed:
            return
        super().close()
        for waiter in self._hello_waiters:
            reject(waiter, CallerError(CLOSED))
        if self._timer is not None:
            self._timer.cancel()
        self._last_error = "the client was closed"
        for request in [*self._sent.values(), *self._queue]:
            self._give_up(request)
        connection, session, may_send = self._connection, self._session.number, self._handshaken
        self._disconnect(ConnectionLost("the client was closed"))
        if connection is not None:
            if session and may_send:  # without this request, the session ends like any idle one
                body = protos.SessionClose.encode(session=session)
                connection.send(native.encode_requests(0, 0, [(0, Kind.SESSION_CLOSE, 0, body)]))
            connection.close(native.encode_message(Opcode.GOODBYE, session=session))

    def _send(self, message: bytes) -> None:
        if self._connection is not None:
            self._connection.send(message)

    def _cancel_stream(self, number: int) -> None:
        if self._streams.pop(number, None) is not None:
            self._send(native.encode_cancel(number))

    # --- turns ------------------------------------------------------------------------------------

    def _schedule(self) -> None:
        """Schedules `_work`, so that all requests of this turn are sent together."""
        if not self._scheduled:
            self._scheduled = True
            self.loop.call_soon(self._work)

    def _work(self) -> None:
        self._scheduled = False
        if self._closed:
            return
        now = self.loop.time()
        if self._resume_at <= now:
            self._resume_at = 0.0  # a time in the past would make the timer fire continuously
        if not self._handshaken or (self._needs_session and not self._session.number):
            self._drop_abandoned()
        connection = self._connection
        waiting = self._queue or self._hello_waiters
        try:
            if connection is not None and self._should_switch():
                self._resume_at = 0.0
                raise ConnectionLost(f"{connection.endpoint}: {self._last_error}")
            was_idle = not (self._sent or self._streams)
            if connection and waiting and was_idle and now - connection.last_sent > STALE_SECONDS:
                self._disconnect(None)
                connection = None
            if self._resume_at > now:
                pass
            elif connection is None:
                if waiting:
                    self._connect()
            elif self._handshaken:
                if self._session_lost and not any(one.sequence for one in self._sent.values()):
                    self._renew_session()
                if self._needs_session and not self._session.number:
                    self._start_handshake()
                elif not self._draining:
                    self._send_queue(connection)
        except (ConnectionLost, DecodeError) as error:
            self._fail_over(error)
        self._set_timer()

    def _should_switch(self) -> bool:
        """Whether to switch endpoints now. A draining gateway still answers its open requests."""
        if self._draining:
            return not self._sent
        return self._switching and all(request.repeats for request in self._sent.values())

    def _expects_input(self) -> bool:
        return self._handshaken and bool(self._sent or self._streams or self._abandoned)

    def _set_timer(self) -> None:
        """Schedules the next check for timeouts, unless an earlier check is scheduled."""
        if self._heartbeat_at == NEVER and self._expects_input():
            self._heartbeat_at = self.loop.time() + self._heartbeat
        when = min(self._next_due, self._hello_deadline, self._heartbeat_at)
        if self._resume_at and (self._queue or self._hello_waiters):
            when = min(when, self._resume_at)
        if when < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = when
            self._timer = self.loop.call_at(when, self._on_timer)

    def _on_timer(self) -> None:
        self._timer, self._timer_at = None, NEVER
        if self._connection is not None:
            self._connection.read()  # responses may have arrived while the loop was blocked
        now = self.loop.time()
        try:
            if self._next_due <= now:
                self._check_deadlines(now)
            if self._connection is not None:
                self._check_liveness(self._connection, now)
        except ConnectionLost as error:
            self._fail_over(error)
        self._work()

    def _check_deadlines(self, now: float) -> None:
        late = False
        self._next_due = NEVER
        for request in [*self._sent.values(), *self._queue]:
            if request.deadline <= now:
                # After one missed renewal, a lease has time for only one more.
                late |= request.kind == Kind.LEASE_KEEP_ALIVE and request.id in self._sent
                self._give_up(request)
                continue
            self._next_due = min(self._next_due, request.deadline)
        connection = self._connection
        # A renewal that waits for a long message says nothing about the member.
        if late and connection and now > connection.last_piece + 2 * self._heartbeat:
            raise self._too_late()

    def _check_liveness(self, connection: NativeConnection, now: float) -> None:
        """Gives up on a silent gateway, and sends the heartbeat's PING."""
        if now >= self._hello_deadline:
            # The response to a repeated HELLO may have to wait for other messages.
            self._hello_deadline = connection.last_received + self._connect_timeout()
            if now >= self._hello_deadline:
                raise self._connect_timed_out("no response to HELLO")
        if now < self._heartbeat_at:
            return
        self._heartbeat_at = NEVER
        if not self._expects_input():
            return
        self._timed = oldest = next((one for one in self._sent.values() if one.repeats), None)
        connection.silent_heartbeats += 1
        limit = SILENT_HEARTBEATS * oldest.patience if oldest else self._silence_limit()
        if connection.silent_heartbeats >= limit:
            if oldest:
                oldest.patience *= 2
            raise ConnectionLost(f"{connection.endpoint}: no response to PING")
        self._pings += 1
        connection.send(native.encode_message(Opcode.PING, b"%d" % self._pings))

    def _on_pong(self, body: bytes) -> None:
        """Counts a PONG against the oldest request, unless a slow link has delayed the PONG too."""
        request = self._timed
        if request and self._sent.get(request.id) is request and body == b"%d" % self._pings:
            request.pongs += 1
            if request.pongs >= (LATE_PONGS + request.cost // BYTES_PER_PONG) * request.patience:
                request.patience *= 2
                raise self._too_late()

    def _too_late(self) -> ConnectionLost:
        self._late = True
        return ConnectionLost(f"{self._addresses.endpoint.url}: a request was not answered in time")

    # --- connections ------------------------------------------------------------------------------

    def _connect(self) -> None:
        self._connection = NativeConnection(
            self._addresses.endpoint,
            self._addresses.current,
            self._curve_keys,
            self._on_message,
            self._fail_over,
        )
        self._inflight_bytes = 0
        self._abandoned.clear()
        self._switching = self._draining = False
        self._start_handshake()

    def _start_handshake(self) -> None:
        """Starts a connection's handshake, or repeats it to open a session or to log in again."""
        assert self._connection is not None
        self._handshaken = False
        self._hello_deadline = self.loop.time() + self._connect_timeout()
        if callable(self._login.token) and not self._token:
            self.spawn(self._fetch_token(self._connection))
        else:
            self._send_hello(self._connection)

    def _send_hello(self, connection: NativeConnection) -> None:
        user, password = ("", "") if self._token else (self._login.user, self._login.password)
        connection.send(
            native.encode_hello(
                native.Hello(
                    version_min=VERSION,
                    version_max=VERSION,
                    client_name=self._name,
                    token=self._token,
                    session=self._session.number,
                    want_session=self._needs_session,
                    user=user,
                    password=password,
                )
            )
        )

    async def _fetch_token(self, connection: NativeConnection) -> None:
        try:
            self._token = await self._login.fetch_token()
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
                self._on_pong(message[native.HEADER_BYTES :])
            elif opcode == Opcode.RECEIVING and self._connection is not None:
                self._connection.last_piece = self._connection.last_received
            elif opcode == Opcode.CREDIT:
                self._credit = native.decode_credit(message)
            elif opcode == Opcode.LEAVING:
                self._draining = self._switching = True
                self._last_error = "the node is shutting down"
                self._schedule()
            elif opcode == Opcode.ERROR:
                code, text = native.decode_error(message)
                raise ConnectionLost(f"{self._addresses.endpoint.url}: {text}", code)
        except (ConnectionLost, DecodeError) as error:
            self._fail_over(error)

    def _on_hello_ok(self, limits: native.HelloOk) -> None:
        if limits.version != VERSION:
            raise DecodeError(
                f"{self._addresses.endpoint.url} chose version {limits.version} of "
                f"the protocol, but this client speaks version {VERSION}"
            )
        self._handshaken = True
        self._hello_deadline = NEVER
        if self._late and not limits.leader:
            self._last_error = f"{self._addresses.endpoint.url}: this member sees no leader"
        self._late = False
        self._token = limits.token or self._token
        self._credit = limits.credit_bytes or MESSAGE_BYTES
        if limits.heartbeat_ms:
            self._heartbeat = limits.heartbeat_ms / 1000
        if self._session.number and limits.session != self._session.number:
            self._renew_session()
        self._session.number = limits.session if self._uses_session else 0
        self._session.window = limits.window or 1
        for waiter in self._hello_waiters:
            resolve(waiter)
        self._hello_waiters.clear()
        self._schedule()

    def _fail_over(self, error: Exception) -> None:
        """Drops the connection and moves on to the next address."""
        if self._closed:
            return
        in_handshake = not self._handshaken
        self._last_error = str(error)
        self._disconnect(ConnectionLost(str(error), getattr(error, "code", 0)))
        self._addresses.advance()
        self._failures += 1
        rounds, rest = divmod(self._failures, len(self._addresses))
        if rest == 0:
            self._back_off(rounds)
            self._outage.note(self.loop.time(), self._last_error)
        if isinstance(error, ConnectionLost) and error.code:
            self._on_error(error, in_handshake)
        self._schedule()

    def _on_error(self, error: ConnectionLost, in_handshake: bool) -> None:
        """Handles an ERROR message whose cause a different endpoint would not fix."""
        code = error.code
        if code == Code.OUTCOME_UNKNOWN and self._session.number:
            self._session_lost = True
        elif code == Code.INVALID_AUTH_TOKEN and self._login.renews and self._token:
            self._token = ""  # it has expired, so the next HELLO logs in again
        elif in_handshake and code in set(Code) - AGAIN - {Code.TOO_MANY_REQUESTS}:
            detail = "" if code in LOGIN_REFUSED else str(error)
            self._fail_waiting(RequestError(Code(code), detail))

    def _fail_waiting(self, error: Exception) -> None:
        """Fails the queued requests and streams, because no endpoint would accept them."""
        for waiter in self._hello_waiters:
            reject(waiter, error)
        for request in self._queue:
            self._fail(request, uncertain_if(request.in_doubt, error))
        self._hello_waiters.clear()
        self._queue.clear()

    def _disconnect(self, error: ConnectionLost | None) -> None:
        """Closes the connection. Requeues the sent requests that may be resent; fails the rest."""
        connection, self._connection = self._connection, None
        self._handshaken = False
        self._hello_deadline = self._heartbeat_at = NEVER
        self._timed = None
        if connection is not None and not self._closed:
            connection.close()
        streams, self._streams = self._streams, {}
        for stream in streams.values():
            stream.end(error)
        again: list[Request] = []
        for request in self._sent.values():
            if request.repeats:
                request.in_doubt = request.kind not in READS
                again.append(request)
            else:
                self._fail(request, UncertainError(f"{error or self._last_error}; {IN_DOUBT}"))
        again.sort(key=lambda request: (request.resend_order(), request.id))
        self._queue.extendleft(reversed(again))
        self._sent.clear()

    def _renew_session(self) -> None:
        """Replaces a session that the cluster has ended. Its writes can no longer be executed."""
        self._queue = deque(sorted(self._queue, key=Request.resend_order))
        for request in [*self._sent.values(), *self._queue]:
            if request.sequence and request.in_doubt:
                self._fail(request, UncertainError(f"the session has ended; {IN_DOUBT}"))
            if request.sequence:
                request.sequence, request.repeats = 0, False
        self._session = Session()
        self._session_lost = False

    # --- sending ----------------------------------------------------------------------------------

    def _send_queue(self, connection: NativeConnection) -> None:
        """Packs and sends as many requests as the credit and the session's window allow."""
        queue, session = self._queue, self._session
        while queue and not self._session_lost:
            batch: list[Request] = []
            size = 0
            space = min(MESSAGE_BYTES, self._credit - self._inflight_bytes)
            while queue:
                request = queue[0]
                if request.future.done():
                    queue.popleft()
                    continue
                cost = request.cost
                if cost > self._credit:
                    queue.popleft()
                    error = RequestError(
                        Code.REQUEST_TOO_LARGE,
                        (
                            f"{len(request.body)} bytes, this connection's credit is {self._credit} "
                            f"bytes"
                        ),
                    )
                    self._fail(request, uncertain_if(request.in_doubt, error))
                    continue
                if size + cost > space and (batch or self._inflight_bytes + cost > self._credit):
                    break
                if self._uses_session and request.kind in WRITES and not session.assign(request):
                    break
                queue.popleft()
                size += cost
                request.id = self._new_id()
                batch.append(request)
            if not batch:
                return
            items = [(one.id, one.kind, one.sequence, one.body) for one in batch]
            connection.send(native.encode_requests(session.number, session.advance(), items))
            self._inflight_bytes += size
            for request in batch:
                if request.sequence:
                    request.repeats = True
                request.pongs = 0
                request.attempts += 1
                self._sent[request.id] = request

    def _new_id(self) -> int:
        self._last_id = self._last_id % 0xFFFFFFFF + 1
        return self._last_id

    # --- responses --------------------------------------------------------------------------------

    def _on_responses(self, responses: list[tuple[int, int, int, bytes]]) -> None:
        sent, open_sequences = self._sent, self._session.open
        for number, code, state, body in responses:
            request = sent.pop(number, None)
            if request is None:
                self._on_other(number, code, state, body)
                continue
            self._inflight_bytes -= request.cost
            if code:
                self._on_refusal(request, code, state, body)
                continue
            self._failures = 0
            if request.sequence:
                open_sequences.discard(request.sequence)
            if not request.future.done():
                request.future.set_result(body)
        if self._queue or self._session_lost or self._switching:
            self._schedule()

    def _on_other(self, number: int, code: int, state: int, body: bytes) -> None:
        """Handles a response to a stream or to an abandoned request."""
        stream = self._streams.get(number)
        if stream is None:
            self._inflight_bytes -= self._abandoned.pop(number, 0)
            return
        if not state & State.MORE:
            del self._streams[number]
            if code in TRY_ELSEWHERE or code in MEMBER_SPECIFIC:
                self._switching = True
        stream.on_response(code, state, body)

    def _on_refusal(self, request: Request, code: int, state: int, body: bytes) -> None:
        try_others = code in MEMBER_SPECIFIC
        if try_others:
            self._refusals[self._addresses.endpoint.url] += 1
            try_others = not self._addresses.all_refused(self._refusals)
        elif code not in AGAIN:
            self._failures = 0
            self._refusals.clear()
        if code in TOKEN_REFUSED and self._login.renews:
            self._queue.appendleft(request)  # it was not executed: resend it after a new login
            self._back_off(request.attempts)
            self.forget_token()
            return
        if (code in AGAIN or try_others) and request.repeats:
            # The sequence number was not used up, so resend the same request after a pause.
            request.in_doubt |= code in MAYBE and request.kind not in READS
            self._queue.appendleft(request)
            self._last_error = STATUS[Code(code)][1]
            if len(self._addresses) > 1 and (try_others or code in TRY_ELSEWHERE):
                self._switching = True
            self._back_off(request.attempts)
            return
        if code == Code.OUTCOME_UNKNOWN and request.sequence:
            self._session_lost = True
            if not request.in_doubt:
                request.attempts = 0
                self._queue.append(request)
                return
        if code == Code.APPLIED:
            self._fail(request, applied_error(request.kind, body))
            return
        detail = body.decode("utf-8", "replace")
        error = (
            RequestError(Code(code), detail)
            if code in set(Code)
            else UnavailableError(f"unknown refusal code {code}: {detail}")
        )
        # Only a final refusal, which the session has stored, covers the earlier attempts too.
        final = request.sequence != 0 and bool(state & State.FINAL)
        maybe = code == Code.OUTCOME_UNKNOWN or (code in MAYBE and request.kind not in READS)
        self._fail(request, uncertain_if(maybe or (request.in_doubt and not final), error))

    # --- failed requests --------------------------------------------------------------------------

    def _fail(self, request: Request, error: Exception) -> None:
        self._session.open.discard(request.sequence)
        reject(request.future, error)

    def _give_up(self, request: Request) -> None:
        """Fails a request whose deadline has passed or whose client was closed."""
        unanswered = self._sent.get(request.id) is request and request.kind not in READS
        self._fail(request, self.timeout_error(request.in_doubt or unanswered))
        self._abandon(request)

    def _abandon(self, request: Request) -> None:
        """Forgets a request whose caller has stopped waiting."""
        self._session.open.discard(request.sequence)
        if self._sent.get(request.id) is request:
            # Its bytes count against the credit until the gateway responds.
            del self._sent[request.id]
            self._abandoned[request.id] = request.cost
            if request.kind == Kind.RANGE:
                self._send(native.encode_cancel(request.id))
        if not self._handshaken:
            self._schedule()

    def _drop_abandoned(self) -> None:
        """Removes what no caller waits for. Otherwise the queue would grow during an outage."""
        self._queue = deque(one for one in self._queue if not one.future.done())
        self._hello_waiters = [one for one in self._hello_waiters if not one.done()]
        if self._uses_session and not self._session.number:
            # Reads must not wait for a session that nobody needs any more.
            self._needs_session = any(one.kind in WRITES for one in self._queue)

    def _back_off(self, failures: int) -> None:
        self._resume_at = self.loop.time() + BACKOFF.pause(max(failures - 1, 0), random_fraction())
