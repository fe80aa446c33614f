"""Runs Python handlers for gRPC calls.

A handler receives a decoded request and a `Reply`. It returns the response, or raises `Refused`, or
returns None and completes the reply later.

Invariants:
  1. A call is finished once, and nothing is sent after its client has disconnected.
  2. A message that can't be decoded ends its call and never reaches the handler.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from google.protobuf.message import DecodeError, Message

from kvnode._core.shared import connection_errors
from kvnode._core.shared.refusals import report_if_limit
from kvnode._core.shared.work import count_python_task
from kvnode.base.codes import Code, Grpc
from kvnode.base.connections.source_address import SocketAddress
from kvnode.base.errors import AppliedError
from kvnode.proto.rpc_pb2 import CompactionResponse
from kvnode.server.gateway.context.callers import Caller
from kvnode.server.gateway.grpc.python_calls import InProcessStreams, PythonCall
from kvnode.server.gateway.handlers.errors import Refused, refusal
from kvnode.server.gateway.handlers.rpc_table import RPCS, Rpc
from kvnode.server.gateway.member.local_member import LocalMember

Handler = Callable[..., Message | None]

_tasks: set[asyncio.Task[Any]] = set()


def spawn(work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    """Start a task that works for one client. An exception in it does not end the process."""
    count_python_task()
    task = asyncio.create_task(work)
    _tasks.add(task)  # the loop holds only a weak reference
    task.add_done_callback(_on_task_done)
    return task


def _on_task_done(task: asyncio.Task[Any]) -> None:
    _tasks.remove(task)
    error = None if task.cancelled() else task.exception()
    if error is not None and not isinstance(error, Refused):
        connection_errors.report(error)


class Reply(Caller):
    """The response side of one call."""

    def __init__(self, call: PythonCall) -> None:
        self.call = call

    @property
    def user(self) -> int:
        """The number of the calling user."""
        return self.client[0]

    @property
    def author(self) -> bytes:
        """The client's certificate name or address (base/connections/authors)."""
        return self.client[1]

    @property
    def user_agent(self) -> str:
        return str(self.call.metadata.get("user-agent", ""))

    def listen(self, rpc: Rpc, handler: Handler) -> None:
        """Run `handler(request, reply)` for each message of the client."""

        def on_message(data: bytes) -> None:
            self.client = self.call.client  # admission has identified the caller by now
            self.handle(rpc.path, handler, data)

        self.call.listen(
            on_message=on_message,
            on_half_close=self.finish if rpc.client_streams else None,
            on_gone=self.on_disconnected,
        )

    def peer(self) -> SocketAddress:
        return self.call.peer

    def handle(self, path: str, handler: Handler, data: bytes) -> None:
        """Decode a request of the RPC at `path` and run its handler."""
        try:
            request = RPCS[path].request.FromString(data)
        except DecodeError:
            self.refuse(refusal(Code.MALFORMED))
        else:
            self.run(handler, request, self)

    def run(self, step: Handler, *arguments: Any) -> None:
        """Run a handler or its continuation. A returned response or an exception ends the call."""
        try:
            response = step(*arguments)
            if response is not None:
                self.end(response.SerializeToString())
        except Refused as refused:
            self.refuse(refused)
        except Exception as error:
            connection_errors.report(error)
            text = "kvnode: the handler failed, see the server log"
            self.refuse(Refused(Grpc.INTERNAL, text, Code.UNAVAILABLE, text))  # it may have run

    def then(self, step: Handler) -> Callable[..., None]:
        """Return a `done(code, *results)` callback that runs `step(*results)` if the code is OK
        and refuses the call otherwise."""

        def done(code: int, *results: Any) -> None:
            if code == Code.OK:
                self.run(step, *results)
            else:
                self.refuse(refusal(code))

        return done

    def settle(self, code: int, body: bytes) -> None:
        """End a unary call with an encoded response, or with an error code and its detail."""
        if code == Code.OK:
            self.end(body)
        elif code == Code.APPLIED:  # the body has only a header, as a CompactionResponse does
            revision = CompactionResponse.FromString(body).header.revision
            status, _ = Code.APPLIED.status
            self.finish(status, str(AppliedError(revision)))
        else:
            self.refuse(refusal(code, body.decode(errors="replace")))

    def end(self, response: bytes) -> None:
        """End a unary call with its encoded response."""
        if self.open:
            self.call.send(response)
            self.finish()

    def refuse(self, refused: Refused) -> None:
        report_if_limit(refused.code)
        self.finish(refused.status, refused.text)

    def send(self, response: Message) -> None:
        """Send one message of a stream."""
        if self.open:
            self.call.send(response.SerializeToString())

    async def wait_writable(self) -> None:
        """Wait until the client has read enough for the stream to send again."""
        writable = asyncio.Event()
        self.call.when_writable(writable.set)
        while self.open and self.call.send_window() <= 0:
            writable.clear()
            await writable.wait()

    def finish(self, status: int = Grpc.OK, text: str = "") -> None:
        if self.open:
            self.open = False
            self.call.finish(status, text)


def linearizable(handler: Handler) -> Handler:
    """Delay a handler until this member has applied every write acknowledged before the call."""

    def after_read_index(node: LocalMember, request: Message, reply: Reply) -> None:
        node.wait_read_index(reply.then(lambda: handler(node, request, reply)))

    return after_read_index


def serve(router: InProcessStreams, path: str, handler: Handler) -> None:
    """Register `handler(request, reply)`, which is called for each message of a client."""
    rpc = RPCS[path]

    def on_call(call: PythonCall) -> None:
        Reply(call).listen(rpc, handler)

    router.route_python(path, on_call, rpc.client_streams, rpc.server_streams)
