"""The steps of the cases that use a watch.

A case writes keys directly to the store, cuts the binding's connections at a proxy, and requires
that its watch still reports each event once.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from google.protobuf.message import DecodeError

from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import Opcode
from kvnode.conformance.faults import drop_and_cut, has_opcode, when
from kvnode.conformance.frames import RESPONSE_TYPES, RequestItem, ResponseItem
from kvnode.conformance.proxy import Fault, Message
from kvnode.conformance.rules import Violation
from kvnode.conformance.trial import Trial
from kvnode.proto.rpc_pb2 import WatchRequest, WatchResponse

KEPT_FIELDS = "key", "range_end", "prev_kv", "stamps"


def maybe_watch_request(message: Message, field: str = "create_request") -> RequestItem | None:
    """Returns the message's first WatchRequest that has `field`."""
    for request in message.frame.requests:
        if request.kind == Kind.WATCH and WatchRequest.FromString(request.body).HasField(field):
            return request
    return None


def watch_response(response: ResponseItem) -> WatchResponse:
    """Decodes a whole WatchResponse. Returns an empty one for anything else."""
    try:
        return WatchResponse.FromString(response.body if response.kind == Kind.WATCH else b"")
    except DecodeError:
        return WatchResponse()


def progress_revision(response: ResponseItem) -> int:
    """Returns the revision of a progress response, or 0 for anything else."""
    decoded = watch_response(response)
    return 0 if decoded.events or decoded.created or decoded.canceled else decoded.header.revision


def drop_responses(condition: Callable[[ResponseItem], object]) -> Fault:
    """Drops single responses, and lets the others of their message pass."""

    def fault(message: Message) -> None:
        if responses := message.frame.responses:
            responses[:] = [response for response in responses if not condition(response)]
            message.withheld = not responses

    return fault


drop_progress = drop_responses(progress_revision)
"""Progress responses would hide a wrong revision for resuming."""


def rewrite_headers(reads: bool, **fields: int) -> Fault:
    """Sets fields in the header of each `created` response, and of each RANGE if `reads` is set."""

    def fault(message: Message) -> None:
        for response in message.frame.responses:
            is_read = response.kind == Kind.RANGE and not response.code
            if watch_response(response).created or (reads and is_read):
                decoded = RESPONSE_TYPES[response.kind].FromString(response.body)
                for name, value in fields.items():
                    setattr(decoded.header, name, value)
                response.body = decoded.SerializeToString()

    return fault


@contextmanager
def disconnected(trial: Trial) -> Iterator[None]:
    """Cuts the binding's connections, and accepts no new one meanwhile."""
    with trial.injecting(when(has_opcode(Opcode.HELLO), drop_and_cut)):
        trial.proxy.cut()
        yield


class TrialWatch:
    """The binding's watch of the trial's keys, and the events that it still has to report."""

    def __init__(self, trial: Trial) -> None:
        self.trial = trial
        self.unreported: list[dict[str, object]] = []
        self.since = 0
        """The index in `proxy.sent` from which the next create request is expected."""
        trial.inject(drop_progress)

    def start(self, start_revision: int = 0) -> None:
        trial = self.trial
        self.id = trial.adapter.send("watch", prefix=trial.prefix, start_revision=start_revision)

    async def open(self, start_revision: int = 0) -> None:
        self.start(start_revision)
        await self.trial.expect(self.id, created=True)

    async def fails(self, code: Code, start_revision: int = 0) -> None:
        """Starts the watch, and requires this error before or after `created`."""
        self.start(start_revision)
        reply = await self.trial.reply(self.id)
        if reply.get("created"):
            reply = await self.trial.reply(self.id)
        self.trial.compare(reply, code=code)

    async def write(self, value: bytes = b"v") -> int:
        """Writes a new key, bypassing the binding. Returns the revision."""
        key = self.trial.new_key()
        revision = (await self.trial.store.put(key, value)).revision
        self.unreported.append({"type": "PUT", "revision": revision, "key": key, "value": value})
        return revision

    async def catch_up(self) -> int:
        """Requires all events so far. It adds one more, so that a repeated event is noticed."""
        revision = await self.write()
        while self.unreported:
            await self.trial.expect(self.id, **self.unreported.pop(0))
        return revision

    @contextmanager
    def disconnected(self) -> Iterator[None]:
        with disconnected(self.trial):
            yield
        self.since = len(self.trial.proxy.sent)

    def on_stream_ended(self, created_by: Message) -> None:
        """Makes `creation` wait for a request after the one that opened the stream."""
        self.since = self.trial.proxy.sent.index(created_by) + 1

    async def creation(self) -> tuple[Message, RequestItem]:
        """Waits for the request that creates the watch, or recreates it after `disconnected`."""
        message = await self.trial.sent(
            lambda sent: bool(maybe_watch_request(sent)), "WATCH with create_request", self.since
        )
        request = maybe_watch_request(message)
        assert request is not None
        return message, request

    async def expect_creation(self, **fields: int) -> None:
        """Requires these fields in the WatchCreateRequest, and the first one's KEPT_FIELDS."""
        message, request = await self.creation()
        first = next(filter(None, map(maybe_watch_request, self.trial.proxy.sent)))
        original = WatchRequest.FromString(first.body).create_request
        kept = {name: getattr(original, name) for name in KEPT_FIELDS}
        wanted = WatchRequest.FromString(request.body)
        for name, value in (kept | fields).items():
            setattr(wanted.create_request, name, value)
        if wanted != WatchRequest.FromString(request.body):
            expected = message.frame.only(request, body=wanted.SerializeToString())
            raise Violation(self.trial.rule, expected, message.frame.only(request))
