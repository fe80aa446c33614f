"""The protocol checker: checks every frame of a binding against the rules that hold in all cases.

Most rules here make a write execute exactly once. A write has a sequence number in a session,
and must keep both while an earlier attempt may have been executed. With `lowest_open`, the binding
lets the cluster forget the outcomes below that number, so it must not pass an unanswered write. The
node limits how far sequences may run ahead of it (the deduplication window), and the bytes of
pending requests (the credit).

The protocol checker sees what the binding sends, and what the proxy delivers to it. A delivered
frame may still be unread, so no check assumes that the binding has acted on a response.

Invariant: no case makes the same write twice. So an equal body means that a write was resent.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from google.protobuf.message import DecodeError

from kvnode.base.codes import AMBIGUOUS, REQUESTS, Code, Kind
from kvnode.base.wire.protocol import VERSION, Opcode, State
from kvnode.conformance.frames import (
    FIRST_HELLO,
    REQUEST,
    REQUEST_TYPES,
    Frame,
    RequestItem,
    ResponseItem,
)
from kvnode.conformance.rules import Rule, Violation
from kvnode.proto.kvnodepb_pb2 import Hello, HelloOk

WRITES = {kind for kind, request in REQUESTS.items() if request.writes}


@dataclass
class WriteAttempts:
    """A write through all its attempts."""

    session: int
    sequence: int
    unrefused_attempts: int = 0
    answered: bool = False


class Referee:
    """Follows one connection. All connections of a binding share `writes`, by body.

    `may_give_up` tells the writes that the binding may count as seen without a response.
    """

    def __init__(
        self,
        writes: dict[bytes, WriteAttempts],
        may_give_up: Callable[[RequestItem], bool] = lambda _: False,
    ) -> None:
        self.may_give_up = may_give_up
        self.writes = writes
        self.pending: dict[int, RequestItem] = {}
        self.limits = HelloOk()
        self.lowest_open = 0
        self.resumed_session = 0  # the one that the last HELLO named

    def on_delivered(self, frame: Frame) -> None:
        """Records a frame for the binding."""
        if frame.opcode == Opcode.HELLO_OK:
            self.limits = HelloOk.FromString(frame.body)
            self.lowest_open = 0
            if self.limits.session != self.resumed_session:
                self._on_session_ended(self.resumed_session)
        elif frame.opcode == Opcode.CREDIT:
            self.limits.credit_bytes = int.from_bytes(frame.body, "little")
        for response in frame.responses:
            if response.id in self.pending and not response.state & State.MORE:
                self._on_answered(self.pending.pop(response.id), response)

    def _on_session_ended(self, session: int) -> None:
        """The binding now abandons its writes. An older connection's `lowest_open` may show it."""
        for write in self.writes.values():
            if write.session == session:
                write.answered = True

    def _on_answered(self, request: RequestItem, response: ResponseItem) -> None:
        request.response = response
        if request.kind in WRITES:
            write = self.writes[request.body]
            write.answered = True
            # Any other refusal proves that this attempt has executed nothing.
            if response.code and response.code not in AMBIGUOUS | {Code.APPLIED}:
                write.unrefused_attempts -= 1

    def check(self, frame: Frame) -> None:
        """Checks and records a frame from the binding. Errors: Violation."""
        if frame.opcode == Opcode.HELLO:
            hello = _parse(Hello, frame.body, Rule.HELLO_FIRST, frame)
            if not hello.version_min <= VERSION <= hello.version_max:
                raise Violation(Rule.VERSION, FIRST_HELLO, frame)
            self.resumed_session = hello.session
        elif not self.limits.version and frame.opcode != Opcode.GOODBYE:
            raise Violation(Rule.HELLO_FIRST, FIRST_HELLO, frame)
        for request in frame.requests:
            self._check_request(frame.only(request), request)
        if frame.requests:
            self._check_credit(frame)
        if any(request.sequence for request in frame.requests):
            self._check_lowest_open(frame)

    def _check_request(self, frame: Frame, request: RequestItem) -> None:
        if request.kind in REQUEST_TYPES:
            _parse(REQUEST_TYPES[request.kind], request.body, Rule.BODY, frame)
        first = self.pending.setdefault(request.id, request)
        continues_stream = first.kind == request.kind == Kind.WATCH
        if first is not request and not continues_stream:
            free = min(set(range(1, len(self.pending) + 2)) - self.pending.keys())
            raise Violation(Rule.UNIQUE_ID, frame.only(request, id=free), frame)
        if request.sequence and request.kind not in WRITES:
            raise Violation(Rule.ONLY_WRITES, frame.only(request, sequence=0), frame)
        if (frame.session or request.sequence) and frame.session != self.limits.session:
            raise Violation(Rule.OWN_SESSION, replace(frame, session=self.limits.session), frame)
        if request.kind in WRITES:
            self._check_write(frame, request)

    def _check_write(self, frame: Frame, request: RequestItem) -> None:
        write = self.writes.pop(request.body, None)
        if write is None or not write.unrefused_attempts:
            write = WriteAttempts(
                frame.session, request.sequence, answered=self.may_give_up(request)
            )
        elif not write.sequence:
            raise Violation(Rule.NO_SESSION, "a session and a sequence in the first attempt", frame)
        elif (write.session, write.sequence) != (frame.session, request.sequence):
            same = replace(
                frame.only(request, sequence=write.sequence),
                session=write.session,
                lowest_open=min(frame.lowest_open, write.sequence),
            )
            raise Violation(Rule.RESEND, same, frame)
        used = {
            known_write.sequence
            for known_write in self.writes.values()
            if known_write.session == frame.session
        }
        if request.sequence and request.sequence in used:
            raise Violation(Rule.NUMBERING, frame.only(request, sequence=max(used) + 1), frame)
        write.unrefused_attempts += 1
        self.writes[request.body] = write

    def _check_credit(self, frame: Frame) -> None:
        used = sum(
            REQUEST.size + len(request.body)
            for request in self.pending.values()
            if request.kind != Kind.WATCH
        )
        if used > self.limits.credit_bytes:
            raise Violation(
                Rule.CREDIT,
                f"at most {self.limits.credit_bytes} bytes pending",
                f"{used} bytes pending after {frame}",
            )

    def _check_lowest_open(self, frame: Frame) -> None:
        for write in self.writes.values():
            is_open = write.session == frame.session and not write.answered
            if is_open and 0 < write.sequence < frame.lowest_open:
                raise Violation(Rule.LOWEST_OPEN, replace(frame, lowest_open=write.sequence), frame)
        least = max(self.lowest_open, 1)
        if frame.lowest_open < least:
            raise Violation(Rule.LOWEST_OPEN, replace(frame, lowest_open=least), frame)
        self.lowest_open = frame.lowest_open
        for request in frame.requests:
            if request.sequence >= frame.lowest_open + self.limits.window:
                bound = f"a sequence below {frame.lowest_open} + {self.limits.window}"
                raise Violation(Rule.WINDOW, bound, frame.only(request))


def _parse(message_type: Any, body: bytes, rule: Rule, frame: Frame) -> Any:
    try:
        return message_type.FromString(body)
    except DecodeError:
        raise Violation(rule, f"a valid {message_type.__name__} as the body", frame) from None
