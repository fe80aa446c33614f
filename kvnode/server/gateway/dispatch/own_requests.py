"""Reads and writes that a gateway's Python code issues, for itself or on behalf of clients.

`proposer` queues these requests with those of the clients. The gateway handles its queued requests
together, in a turn (context/turns). So each method that queues a request also asks for a turn.

Each request gets a request number (`token`). The response arrives in `OwnResponses` with that
number. `OwnRequests.turn` then calls the request's done(code, body).
"""

from collections.abc import Callable

from kvnode.base.codes import USER_NODE, Code
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.context.callers import Caller, Done
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.dispatch.dispatcher import Dispatcher
from kvnode.server.gateway.responses.responses import OwnResponses

TOKEN_MAX = 0xFFFFFFF0
"""A request number must fit into a 32-bit ID. The IDs above this have no special meaning."""
_ANY_KEY = rpcpb.RangeRequest(key=b"\0", count_only=True).SerializeToString()


class PendingCallbacks(dict[int, Callable[..., None]]):
    """The `done` callbacks of pending requests, by request number. Each is called at most once."""

    last_token = 0

    def add(self, done: Callable[..., None]) -> int:
        """Store a callback and return its request number, which fits into 32 bits."""
        self.last_token = self.last_token % TOKEN_MAX + 1
        self[self.last_token] = done
        return self.last_token

    def finish(self, token: int, code: int, result: object) -> None:
        if done := self.pop(token, None):
            done(code, result)

    def finish_all(self, code: int, result: object) -> None:
        for token in list(self):
            self.finish(token, code, result)

    def check(self) -> None:
        """Assert the invariants. For tests."""
        assert all(0 < token <= TOKEN_MAX for token in self)
        assert self.last_token % TOKEN_MAX + 1 not in self, "the next token is still in use"


class OwnRequests:
    """These requests take the same path as those of clients."""

    def __init__(
        self, dispatcher: Dispatcher, responses: OwnResponses, turns: TurnScheduler
    ) -> None:
        self.dispatcher = dispatcher
        self.proposer = dispatcher.proposer
        self.deadlines = self.proposer.deadlines
        self.responses = responses
        self.turns = turns
        self.pending = PendingCallbacks()

    def propose(
        self,
        kind: int,
        body: bytes,
        done: Done,
        user: int = USER_NODE,
        author: bytes = b"",
        caller: Caller | None = None,
    ) -> int:
        """Execute a request through the Raft log, and return its number in `pending`.

        It may end with TIMEOUT, and still be executed. `caller` is the client for which it is made.
        A proposal that may be lost is sent again (open_proposals.py), but not for the sake of a
        caller that has stopped waiting.
        """
        token = self.pending.add(done)
        if caller is not None:
            self.responses.set_caller(token, caller)
        self.proposer.propose(token, kind, body, user, author)
        self.turns.soon()
        return token

    def read(self, body: bytes, done: Done) -> None:
        """Execute a RangeRequest."""
        self.dispatcher.read(self.pending.add(done), body)
        self.turns.soon()

    def wait_read_index(self, done: Callable[[int], None]) -> None:
        """Call done(code) once this member has applied every write acknowledged so far.

        A linearizable read waits for exactly that. So it makes a cheap one, and drops the result. A
        write that `done` proposes keeps the current request's deadline, instead of getting a new
        one.
        """
        self.read(_ANY_KEY, self.deadlines.keeping(lambda code, _: done(code)))

    def time_out(self, token: int) -> None:
        """Fail a request, unless it has ended. It may still be executed."""
        self.pending.finish(token, Code.TIMEOUT, b"")
        self.turns.soon()

    def turn(self) -> None:
        """Pass the responses that have arrived to their callbacks."""
        for token, code, body in self.responses.take_responses():
            self.pending.finish(token, code, body)
