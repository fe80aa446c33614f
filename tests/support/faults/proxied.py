"""The proxy of `kvnode conformance` in front of a real node, for tests of blocking clients.

Each of the proxy's ports looks like a member of its own. A test injects faults by setting that
member's attributes. The referee checks every frame that a client sends, and it takes two writes
with equal bodies for attempts of one write. So a test must not make the same write twice.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import Opcode
from kvnode.conformance import faults
from kvnode.conformance.frames import Frame, RequestItem, ResponseItem
from kvnode.conformance.proxy import Fault, Message, ProxiedConnection, Proxy
from kvnode.conformance.transcript import Transcript
from kvnode.proto.kvnodepb_pb2 import Hello
from tests.support.servers.node import Node

# The client sends these by itself, so they must not use up the faults that a test has set up.
OWN_KINDS = (Kind.STATUS, Kind.SESSION_CLOSE)


class Member:
    """One port of the proxy."""

    def __init__(self, proxy: Proxy, number: int, loop: asyncio.AbstractEventLoop) -> None:
        self.proxy, self._number, self._loop = proxy, number, loop
        self.endpoint = proxy.endpoints[number]
        self.announced: dict[str, int] = {}  # replaces fields of HELLO_OK
        self.mute = False  # it executes requests, but sends nothing
        self.hello_error: tuple[Code, bytes] | None = None
        self.no_sessions = False  # it ignores a HELLO that asks for a session
        self.refusals: list[Code] = []  # for the next requests
        self.responders: dict[int, Callable[[bytes], Any]] = {}
        """By kind. Each turns a request's body into a protobuf response, in place of the node."""
        self.losses: list[Fault] = []  # for the next messages with responses
        self.held_kinds: set[int] = set()  # their responses wait for `release`
        self.held: list[tuple[ProxiedConnection, ResponseItem]] = []

    def sent(self, opcode: Opcode) -> list[Frame]:
        """Returns the messages of this type that clients have sent to this member."""
        return [
            message.frame
            for message in list(self.proxy.sent)
            if message.connection.member == self._number and message.frame.opcode == opcode
        ]

    def hellos(self) -> list[Any]:
        return [Hello.FromString(frame.body) for frame in self.sent(Opcode.HELLO)]

    def requests(self, *kinds: int) -> list[RequestItem]:
        return [
            request
            for frame in self.sent(Opcode.REQUESTS)
            for request in frame.requests
            if request.kind in kinds
        ]

    def release(self) -> None:
        """Stops holding responses, and delivers the held ones in reverse order."""

        def deliver() -> None:
            self.held_kinds = set()
            while self.held:
                connection, response = self.held.pop()
                connection.deliver(Frame(Opcode.RESPONSES, responses=[response]))

        self._loop.call_soon_threadsafe(deliver)

    def __call__(self, message: Message) -> None:
        if message.connection.member != self._number:
            return
        if not message.from_binding:
            self._from_node(message)
        elif message.frame.opcode == Opcode.HELLO:
            self._on_hello(message)
        elif message.frame.requests:
            self._on_requests(message)

    def _on_hello(self, message: Message) -> None:
        if self.hello_error:
            code, text = self.hello_error
            faults.drop(message)
            message.connection.deliver(Frame(Opcode.ERROR, body=code.to_bytes(4, "little") + text))
        elif self.no_sessions and Hello.FromString(message.frame.body).want_session:
            faults.drop(message)

    def _on_requests(self, message: Message) -> None:
        responses = []
        for request in list(message.frame.requests):
            if self.refusals and request.kind not in OWN_KINDS:
                response = ResponseItem(request.id, self.refusals.pop(0), body=b"told to")
            elif request.kind in self.responders:
                body = self.responders[request.kind](request.body).SerializeToString()
                response = ResponseItem(request.id, body=body, kind=request.kind)
            else:
                continue
            message.frame.requests.remove(request)
            responses.append(response)
        message.withheld = not message.frame.requests
        if responses:
            reply = Message(message.connection, Frame(Opcode.RESPONSES, responses=responses), False)
            self._from_node(reply)
            if not reply.withheld:
                reply.connection.deliver(reply.frame)

    def _from_node(self, message: Message) -> None:
        frame = message.frame
        faults.announce(**self.announced)(message)
        if self.mute:
            faults.drop(message)
        elif self.losses and any(response.kind not in OWN_KINDS for response in frame.responses):
            self.losses.pop(0)(message)
        elif held := [response for response in frame.responses if response.kind in self.held_kinds]:
            self.held += [(message.connection, response) for response in held]
            frame.responses = [response for response in frame.responses if response not in held]
            message.withheld = not frame.responses


@contextmanager
def proxied(node: Node, count: int = 1) -> Iterator[list[Member]]:
    """Runs the proxy in a thread. Errors: Violation at the end, if a client has broken a rule."""
    transcript = Transcript(timeout_seconds=0)
    proxy = Proxy(transcript)

    async def close() -> None:
        proxy.close()
        await transcript.stop()

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        loop = runner.get_loop()
        runner.run(proxy.listen([node.zmq_port] * count))
        members = [Member(proxy, number, loop) for number in range(count)]
        proxy.faults += members
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield members
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            runner.run(close())
    if transcript.failure:
        raise transcript.failure
