"""The open requests of a native link, and whether a failed write may have been executed.

A request is queued, sent, and answered. It returns to the queue if it may be resent. This module
has no connection and no clock. Its caller decides when to send and to retry.

The cluster remembers the outcome of each write by its session and sequence number, so a write that
is resent with the same number is executed only once. The deduplication window limits those numbers,
and the credit limits the bytes of unanswered requests. An attempt is in doubt if it may have been
executed, for example because its connection broke. If the write then fails, its caller gets
UncertainError.

The work of a long request, such as a defragmentation, grows with the store, so no fixed timeout
fits. Such a request does not time out while a member has it.

Invariants:
  1. A write gets its sequence number when it is first sent and keeps it for the session's lifetime.
     So sequence numbers are sent in order and without gaps, and stay below the lowest open one plus
     the deduplication window.
  2. An id is sent at most once on a connection. Unanswered bytes never exceed its credit.
  3. A request that is neither a session's write nor safe to repeat is sent at most once.
  4. A write that is refused with OUTCOME_UNKNOWN was not executed, unless an earlier attempt is in
     doubt. It is resent in a new session. With an attempt in doubt, its outcome stays unknown.
"""

from __future__ import annotations

from asyncio import Future
from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain, repeat
from math import inf

from kvnode.base.codes import AMBIGUOUS, REQUESTS, Code, Kind
from kvnode.base.errors import (
    AppliedError,
    DecodeError,
    RequestError,
    UnavailableError,
    UncertainError,
)
from kvnode.base.wire.protocol import State
from kvnode.client.concurrency.futures import NEVER, reject
from kvnode.client.links.link import IN_DOUBT, CreditExceeded, uncertain_if
from kvnode.client.links.native_session import NO_SEQUENCE, NO_SESSION, Session
from kvnode.client.results import TxnResult
from kvnode.net import native

WRITES = frozenset(kind for kind, row in REQUESTS.items() if row.writes)
READS = frozenset(kind for kind, row in REQUESTS.items() if row.repeats)

MESSAGE_BYTES = 256 << 10
"""The target size of a message: large enough to amortize its cost, small enough to pipeline."""


LONG_REQUEST_SECONDS = 1.0
"""The deadline of a long request is extended by this much, while a member has the request."""

NativeResponse = tuple[int, int, int, bytes]
"""The id, the code, the state bits and the body."""


class NativeRequest:
    """The record of one call. `future` receives the encoded response or the error."""

    def __init__(
        self,
        kind: int,
        body: bytes,
        future: Future[bytes],
        deadline: float,
        repeats: bool,
        is_long: bool = False,
    ) -> None:
        self.kind = kind
        self.body = body
        self.cost = len(body) + native.ITEM_BYTES  # in bytes of credit
        self.future = future
        self.deadline = deadline
        self.id = 0  # of its last attempt; ids start at 1
        self.sequence: int = NO_SEQUENCE
        self.attempts = 0
        self.in_doubt = False  # it is a write, and an earlier attempt may have been executed
        self.pongs = 0  # PINGs that were sent after this attempt, but answered before it
        self.patience = 1  # a factor for its time limits, doubled whenever it misses one
        self.repeats = repeats  # it is safe to resend after an unanswered attempt
        self.is_long = is_long  # its member may take any time, so its response is never late
        self.is_overdue = False  # it is long, and has passed its first deadline


class OpenRequests:
    """The requests that have no outcome yet. Without a session, writes are sent at most once."""

    def __init__(self, *, uses_session: bool) -> None:
        self.queue: deque[NativeRequest] = deque()
        self.sent: dict[int, NativeRequest] = {}  # by id, oldest first
        self.abandoned: dict[int, int] = {}  # id -> cost, for sent requests without a caller
        self.next_deadline = NEVER  # no request times out before this time
        self.session = Session()
        self.needs_session = False
        self._uses_session = uses_session
        self._credit_bytes = 0
        self._unanswered_bytes = 0
        self._ids = chain.from_iterable(repeat(range(1, 1 << 32)))  # they wrap around

    def all(self) -> list[NativeRequest]:
        """Returns the sent requests, and then the queued ones."""
        return [*self.sent.values(), *self.queue]

    def is_unanswered(self, request: NativeRequest) -> bool:
        """Whether the request was sent on this connection, and still waits for its response."""
        return self.sent.get(request.id) is request

    def check(self) -> None:
        """Asserts the invariants of the counters and queues. Only tests call it."""
        sent_bytes = sum(request.cost for request in self.sent.values())
        assert self._unanswered_bytes == sent_bytes + sum(self.abandoned.values())
        assert not self.sent.keys() & self.abandoned.keys()
        assert not any(map(self.is_unanswered, self.queue))
        for request in self.all():
            if not request.future.done():
                assert request.deadline >= self.next_deadline
                assert not request.sequence or request.sequence in self.session.open_sequences

    # --- sending ----------------------------------------------------------------------------------

    def add(self, request: NativeRequest) -> None:
        if request.kind in WRITES and self._uses_session:
            self.needs_session = True
        if request.kind == Kind.LEASE_KEEP_ALIVE:
            self.queue.appendleft(request)  # the others may wait long for the deduplication window
        else:
            self.queue.append(request)
        if request.deadline < self.next_deadline:
            self.next_deadline = request.deadline

    def take_stream_id(self) -> int:
        """Streams share their ids with the requests."""
        return next(self._ids)

    def send_queued(self, send: Callable[[bytes], None]) -> None:
        """Packs and sends as many requests as the credit and the deduplication window allow."""
        session = self.session
        while self.queue and not session.lost:
            batch = self._take_batch()
            if not batch:
                return
            items = [
                (request.id, request.kind, request.sequence, request.body) for request in batch
            ]
            send(native.encode_requests(session.number, session.advance(), items))
            for request in batch:
                if request.sequence:
                    request.repeats = True
                if request.is_overdue:
                    # A member without a quorum answers heartbeats, but refuses each attempt after
                    # some seconds. If the deadline kept moving, this would be resent for ever.
                    request.is_long = False
                request.pongs = 0
                request.attempts += 1
                self.sent[request.id] = request
                self._unanswered_bytes += request.cost

    def _take_batch(self) -> list[NativeRequest]:
        """Takes the requests of one message from the queue, and numbers them."""
        queue = self.queue
        batch: list[NativeRequest] = []
        batch_bytes = 0
        free_bytes = self._credit_bytes - self._unanswered_bytes
        while queue:
            request = queue[0]
            if request.future.done():
                queue.popleft()
                continue
            if request.cost > self._credit_bytes:
                self._fail_too_large(queue.popleft())
                continue
            batch_bytes += request.cost
            # A single request may exceed the target size of a message.
            if batch_bytes > free_bytes or (batch and batch_bytes > MESSAGE_BYTES):
                break
            if self._uses_session and request.kind in WRITES and not request.sequence:
                request.sequence = self.session.take_sequence()
                if request.sequence == NO_SEQUENCE:
                    break
            request.id = next(self._ids)
            batch.append(queue.popleft())
        return batch

    # --- messages from the gateway ----------------------------------------------------------------

    def on_hello_ok(self, hello: native.HelloOk) -> None:
        self._credit_bytes = hello.credit_bytes or MESSAGE_BYTES
        if self.session.number not in (NO_SESSION, hello.session):
            self.replace_session()
        if self._uses_session:
            self.session.on_accepted(hello.session, window=hello.window or 1)

    def on_credit(self, credit_bytes: int) -> None:
        self._credit_bytes = credit_bytes

    def complete(
        self, responses: list[NativeResponse]
    ) -> Iterator[tuple[NativeRequest | None, NativeResponse]]:
        """Completes the requests that have succeeded, and yields the other responses.

        A refusal comes with its request, for `retry`, `retry_after_login` or `on_refusal`.
        """
        for response in responses:
            id, code, _state, body = response
            request = self.sent.pop(id, None)
            if request is None:
                self._unanswered_bytes -= self.abandoned.pop(id, 0)
                yield None, response
                continue
            self._unanswered_bytes -= request.cost
            if code:
                yield request, response
                continue
            self.session.open_sequences.discard(request.sequence)
            if not request.future.done():
                request.future.set_result(body)

    def retry_after_login(self, request: NativeRequest) -> None:
        """Requeues a request whose token was refused. That attempt was not executed."""
        self.queue.appendleft(request)

    def retry(self, request: NativeRequest, code: int) -> None:
        """Requeues a refused request that may be resent. Its sequence number was not used up."""
        if _leaves_doubt(request, code):
            request.in_doubt = True
        self.queue.appendleft(request)

    def on_refusal(self, request: NativeRequest, code: int, state: int, body: bytes) -> None:
        """Fails a refused request, unless a new session can execute it (invariant 4)."""
        if code == Code.OUTCOME_UNKNOWN and request.sequence:
            self.session.on_lost()
            if not request.in_doubt:
                request.attempts = 0
                self.queue.append(request)
                return
        self.fail(request, _refusal_error(request, code, state, body))

    # --- lost connections and sessions ------------------------------------------------------------

    def on_disconnected(self, reason: str) -> None:
        """Requeues the sent requests that may be resent, and fails the others."""
        again: list[NativeRequest] = []
        for request in self.sent.values():
            if request.repeats:
                request.in_doubt = request.kind not in READS
                again.append(request)
            else:
                self.fail(request, UncertainError(f"{reason}; {IN_DOUBT}"))
        self.queue = deque(sorted([*again, *self.queue], key=_resend_order))
        self.sent.clear()
        self.abandoned.clear()
        self._unanswered_bytes = 0

    def replace_session(self) -> None:
        """Replaces a session that the cluster has ended. Its writes can no longer be executed."""
        self.queue = deque(sorted(self.queue, key=_resend_order))
        for request in self.all():
            if request.sequence:
                if request.in_doubt:
                    self.fail(request, UncertainError(f"the session has ended; {IN_DOUBT}"))
                request.sequence = NO_SEQUENCE
                request.repeats = False
        self.session = Session()

    # --- failed requests --------------------------------------------------------------------------

    def may_be_executed(self, request: NativeRequest) -> bool:
        """Whether the outcome is unknown if the request ends now."""
        return request.in_doubt or (self.is_unanswered(request) and request.kind not in READS)

    def advance_deadlines(self, now: float) -> list[NativeRequest]:
        """Moves `next_deadline` beyond `now`. Returns the requests that have timed out."""
        requests = self.all()
        for request in self.sent.values():
            if request.is_long and request.deadline <= now:
                request.deadline = now + LONG_REQUEST_SECONDS
                request.is_overdue = True
        later = (request.deadline for request in requests if request.deadline > now)
        self.next_deadline = min(later, default=NEVER)
        return [request for request in requests if request.deadline <= now]

    def fail(self, request: NativeRequest, error: Exception) -> None:
        self.session.open_sequences.discard(request.sequence)
        reject(request.future, error)

    def fail_queued(self, error: Exception) -> None:
        for request in self.queue:
            self.fail(request, uncertain_if(request.in_doubt, error))
        self.queue.clear()

    def _fail_too_large(self, request: NativeRequest) -> None:
        text = f"{len(request.body)} bytes, this connection's credit is {self._credit_bytes} bytes"
        error = CreditExceeded(Code.REQUEST_TOO_LARGE, text)
        self.fail(request, uncertain_if(request.in_doubt, error))

    def abandon(self, request: NativeRequest) -> None:
        """Forgets a request whose caller has stopped waiting."""
        self.session.open_sequences.discard(request.sequence)
        if self.is_unanswered(request):
            # Its bytes count against the credit until the gateway responds.
            del self.sent[request.id]
            self.abandoned[request.id] = request.cost

    def prune_queue(self) -> None:
        """Removes abandoned requests. Otherwise the queue would grow during an outage."""
        self.queue = deque(request for request in self.queue if not request.future.done())
        if self._uses_session and self.session.number == NO_SESSION:
            # Reads must not wait for a session that nobody needs any more.
            self.needs_session = any(request.kind in WRITES for request in self.queue)


def _resend_order(request: NativeRequest) -> float:
    """A sort key: keep-alives, writes by their sequence numbers, and then the other requests."""
    if request.kind == Kind.LEASE_KEEP_ALIVE:
        return 0
    return request.sequence or inf


def _leaves_doubt(request: NativeRequest, code: int) -> bool:
    """Whether the attempt that was refused with this code may have changed something."""
    return code in AMBIGUOUS and request.kind not in READS


def _refusal_error(request: NativeRequest, code: int, state: int, body: bytes) -> Exception:
    if code == Code.APPLIED:
        return _applied_error(request.kind, body)
    detail = body.decode("utf-8", "replace")
    error: Exception
    if code in set(Code):
        error = RequestError(Code(code), detail)
    else:
        error = UnavailableError(f"unknown refusal code {code}: {detail}")
    # Only a final refusal, which the session has stored, covers the earlier attempts too.
    is_final = request.sequence != NO_SEQUENCE and bool(state & State.FINAL)
    earlier_in_doubt = request.in_doubt and not is_final
    last_in_doubt = code == Code.OUTCOME_UNKNOWN or _leaves_doubt(request, code)
    return uncertain_if(earlier_in_doubt or last_in_doubt, error)


def _applied_error(kind: int, body: bytes) -> AppliedError:
    """Returns the error for the code APPLIED. `body` is what is left of the response."""
    try:
        outcome = TxnResult.decode(body)
    except DecodeError:
        return AppliedError(revision=0)
    return AppliedError(outcome.revision, outcome.succeeded if kind == Kind.TXN else None)
