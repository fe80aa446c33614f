"""Gives each attempt of a request the fault that was drawn for it.

After a code in RETRYABLE, the binding must retry. After one in AMBIGUOUS, the write may have been
executed. `_evict` simulates a lost outcome: it pretends that the cluster has forgotten the write.

A *script* lists the faults for the next attempts with one request tag.

Invariant: scripts are finite, so a correct binding always finishes.
"""

import asyncio
import re
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from random import Random
from typing import NamedTuple

from kvnode.base.codes import AMBIGUOUS, RETRYABLE, Code, Kind
from kvnode.base.wire.protocol import Opcode, State
from kvnode.conformance import faults
from kvnode.conformance.frames import Frame, RequestItem, ResponseItem
from kvnode.conformance.proxy import Message, ProxiedConnection
from kvnode.proto.rpc_pb2 import RangeRequest

Label = bytes | int
REFUSALS = Code.NO_SPACE, Code.TOO_MANY_REQUESTS, Code.PERMISSION_DENIED, Code.REQUEST_TOO_LARGE
LEAVING_SECONDS = 1.5
LOSE_HELLO_OK = Code.OK
"""In place of a code that refuses HELLO: the connection is cut before HELLO_OK arrives."""
_TAG = re.compile(rb"<[0-9]+>")


def label_of(request: RequestItem) -> Label:
    if request.kind == Kind.RANGE:
        read = RangeRequest.FromString(request.body)
        return request.kind if read.range_end else read.key
    if request.kind not in (Kind.PUT, Kind.PUT_BATCH, Kind.TXN):
        return request.kind
    tag = _TAG.search(request.body)
    return tag[0] if tag else request.kind


class FaultStep(NamedTuple):
    """One fault of a script. `act` gets the message, the item in it, and `code`."""

    act: Callable[[Message, RequestItem | ResponseItem, int], None]
    code: int = 0
    on_request: bool = False
    """Whether it hits the request. Otherwise it hits the response."""


class FaultyNetwork:
    """A fault for the proxy. `session_lost` says that this round has ended or evicted a session."""

    def __init__(self, seed: int) -> None:
        self.attempts: dict[Label, list[RequestItem]] = defaultdict(list)
        self.scripts: dict[Label, deque[FaultStep]] = {}
        self.session = 0
        self.session_lost = False
        self._random = Random(seed)
        self._hello_faults: list[int] = []  # codes that refuse HELLO, or LOSE_HELLO_OK
        self._frozen: set[ProxiedConnection] = set()
        self._evicted: set[tuple[int, int]] = set()  # session and sequence
        # The code that will end each of these streams.
        self._stream_ends: dict[tuple[ProxiedConnection, int], int] = {}
        self._held: list[tuple[ProxiedConnection, ResponseItem]] | None = None

    # --- planning ---------------------------------------------------------------------------------

    def plan(self, random: Random, label: Label, write: bool = False, waits: bool = False) -> None:
        """Draws a script. `waits`: the caller has no short deadline."""
        self.scripts[label] = deque(
            self._draw(random, label, write, waits) for _ in range(random.randint(1, 3))
        )
        if isinstance(label, bytes) and random.random() < 0.4:
            self.scripts[label][-1] = FaultStep(
                self._refuse, random.choice(REFUSALS), on_request=True
            )

    def _draw(self, random: Random, label: Label, write: bool, waits: bool) -> FaultStep:
        again = random.choice(sorted(RETRYABLE))
        maybe = random.choice(sorted(AMBIGUOUS & RETRYABLE))
        weights = {
            FaultStep(self._cut, on_request=True): 4,
            FaultStep(self._cut): 8,
            FaultStep(self._freeze): 1,
            FaultStep(self._cut_twice, random.choice([LOSE_HELLO_OK, again])): 3,
            FaultStep(self._leave): 2,
            FaultStep(self._end_with_error, maybe): 2,
        }
        if label == Kind.WATCH:
            weights[FaultStep(self._end_stream, random.choice([Code.NO_LEADER, maybe]))] = 10
        else:
            weights[FaultStep(self._refuse, again, on_request=True)] = 8
            weights[FaultStep(self._refuse, maybe)] = 6
        if write:
            weights[FaultStep(self._evict, on_request=True)] = 2
            weights[FaultStep(self._refuse, random.choice(sorted(AMBIGUOUS - RETRYABLE)))] = 2
        if write and waits:  # Without a caller, nothing would notice that the credit stays used.
            weights[FaultStep(self._remove)] = 1
        return random.choices(list(weights), list(weights.values()))[0]

    def start_round(self) -> None:
        """Forgets the attempts whose request tags will be used again."""
        self.session_lost = False
        for label in list(self.attempts):
            if not (isinstance(label, bytes) and _TAG.fullmatch(label)):
                del self.attempts[label]

    def on_session_ended(self) -> None:
        self.session_lost = True

    def refusals(self, label: Label) -> list[ResponseItem]:
        """Returns the delivered refusals after which a binding may give up."""
        ignored = RETRYABLE | {Code.OK, Code.APPLIED, Code.OUTCOME_UNKNOWN, Code.CANCELLED}
        return [
            attempt.response
            for attempt in self.attempts[label]
            if attempt.response and attempt.response.code not in ignored
        ]

    @contextmanager
    def holding(self) -> Iterator[None]:
        """Holds back the responses to gets and writes for a while."""
        held: list[tuple[ProxiedConnection, ResponseItem]] = []
        self._held = held
        yield
        self._held = None
        for connection, response in held:
            connection.deliver(Frame(Opcode.RESPONSES, responses=[response]))

    # --- each message -----------------------------------------------------------------------------

    def __call__(self, message: Message) -> None:
        connection = message.connection
        frame = message.frame
        pending = connection.referee.pending
        self.session = frame.session or self.session
        for request in frame.requests:
            self.attempts[label_of(request)].append(pending[request.id])
        if connection in self._frozen:
            faults.drop(message)
        elif frame.items:
            frame.responses = self._regrouped(frame.responses)
            for item in frame.items:
                if item.id in pending and not message.withheld:
                    self._on_item(message, item, pending[item.id])
            if not frame.items:
                faults.drop(message)
        elif self._hello_faults:
            self._on_handshake(message)

    def _on_item(
        self, message: Message, item: RequestItem | ResponseItem, request: RequestItem
    ) -> None:
        label = label_of(request)
        script = self.scripts.get(label)
        if isinstance(item, ResponseItem) and item.code == Code.CANCELLED:
            item.code = self._stream_ends.pop((message.connection, item.id), item.code)
        elif message.from_binding and (message.frame.session, request.sequence) in self._evicted:
            self._refuse(message, item, Code.OUTCOME_UNKNOWN)
        elif script and script[0].on_request == message.from_binding:
            step = script.popleft()
            step.act(message, item, step.code)
        elif self._held is not None and isinstance(item, ResponseItem) and isinstance(label, bytes):
            self._remove(message, item)
            self._held.append((message.connection, item))

    def _on_handshake(self, message: Message) -> None:
        code = self._hello_faults[-1]
        refuses = code != LOSE_HELLO_OK
        if message.frame.opcode == (Opcode.HELLO if refuses else Opcode.HELLO_OK):
            self._hello_faults.pop()
            self._frozen.add(message.connection)
            fault = faults.refuse(code) if refuses else faults.drop_and_cut
            fault(message)

    def _regrouped(self, responses: list[ResponseItem]) -> list[ResponseItem]:
        """Splits some messages of streams, and shuffles all. Those with one id keep their order."""
        by_id: dict[int, deque[ResponseItem]] = defaultdict(deque)
        for response in responses:
            if (
                response.state & State.MORE
                and len(response.body) > 1
                and self._random.random() < 0.3
            ):
                at = self._random.randrange(1, len(response.body))
                by_id[response.id].append(
                    replace(response, state=response.state | State.PART, body=response.body[:at])
                )
                response.body = response.body[at:]
            by_id[response.id].append(response)
        order = [number for number, parts in by_id.items() for _ in parts]
        self._random.shuffle(order)
        return [by_id[number].popleft() for number in order]

    # --- the steps of scripts ---------------------------------------------------------------------

    def _remove(self, message: Message, item: RequestItem | ResponseItem, code: int = 0) -> None:
        frame = message.frame
        frame.requests = [request for request in frame.requests if request is not item]
        frame.responses = [response for response in frame.responses if response is not item]

    def _refuse(self, message: Message, item: RequestItem | ResponseItem, code: int) -> None:
        self._remove(message, item)
        message.connection.deliver(Frame(Opcode.RESPONSES, responses=[ResponseItem(item.id, code)]))

    def _evict(self, message: Message, item: RequestItem | ResponseItem, code: int) -> None:
        assert isinstance(item, RequestItem)
        self.session_lost = True
        self._evicted.add((message.frame.session, item.sequence))
        self._refuse(message, item, Code.OUTCOME_UNKNOWN)

    def _freeze(self, message: Message, item: RequestItem | ResponseItem, code: int) -> None:
        """Lets nothing pass from this item on. Of a split message, the first part still arrives."""
        if isinstance(item, ResponseItem):
            responses = message.frame.responses
            end = responses.index(item)
            if item.state & State.PART:
                end += 1
            if passing := responses[:end]:
                message.connection.deliver(Frame(Opcode.RESPONSES, responses=passing))
        self._frozen.add(message.connection)
        faults.drop(message)

    def _cut(self, message: Message, item: RequestItem | ResponseItem, code: int) -> None:
        self._freeze(message, item, code)
        message.connection.cut()

    def _cut_twice(self, message: Message, item: RequestItem | ResponseItem, code: int) -> None:
        self._cut(message, item, code)
        self._hello_faults.append(code)

    def _end_with_error(
        self, message: Message, item: RequestItem | ResponseItem, code: int
    ) -> None:
        self._freeze(message, item, code)
        message.connection.deliver(Frame(Opcode.ERROR, body=code.to_bytes(4, "little")))

    def _leave(self, message: Message, item: RequestItem | ResponseItem, code: int) -> None:
        message.connection.deliver(Frame(Opcode.LEAVING))
        asyncio.get_running_loop().call_later(LEAVING_SECONDS, message.connection.cut)

    def _end_stream(self, message: Message, item: RequestItem | ResponseItem, code: int) -> None:
        self._stream_ends[message.connection, item.id] = code
        message.connection.forward(Frame(Opcode.CANCEL, body=item.id.to_bytes(4, "little")))
