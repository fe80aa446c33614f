"""Asks all gateways of the cluster for their load, and answers the queries of other gateways.

Each gateway knows only its own clients. `kvnode top` can't ask them all itself: the kernel chooses
a connection's gateway, and a client often reaches only a load balancer. So the gateway that gets
the request sends it to every member, and collects the answers of their gateways.

A query may also set or lift a rate limit. Its frames pass through consensus
(server/consensus/load_query_router), but not through the Raft log. So it needs no quorum, and works
when the cluster is too overloaded to commit anything.

Invariants:
  1. A query ends after ANSWER_SECONDS at the latest. Its response names those that have not
     answered.
  2. A gateway starts one query per PAUSE_SECONDS, and equal requests share one. Rate limits
     ignore queries, so this bounds what a flood of them costs the cluster.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial

from google.protobuf.message import DecodeError

from kvnode._core.shared import connection_errors
from kvnode.base.codes import Code, Kind
from kvnode.base.connections.source_address import maybe_host
from kvnode.base.errors import PeerError
from kvnode.base.limits import NAME_BYTES_MAX, RATE_LIMIT_DAYS_MAX, RATE_LIMITS_MAX
from kvnode.base.system.clock import random_u64
from kvnode.base.text.log_text import log_text
from kvnode.net.frames import Frame, LoadAnswer, LoadQuery
from kvnode.net.members import Member
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.context.callers import Caller, Done
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.load.rate_limits import Label, Target
from kvnode.server.gateway.load.tables import LoadTables, client_rows

ANSWER_SECONDS = 1.5  # a native client would resend its request after two seconds
PAUSE_SECONDS = 0.2
_DAY_MS = 86_400_000
WAITING_MAX = 16  # different requests
DEPTH_DEFAULT = 2

Request = kvnodepb.LoadRequest | kvnodepb.LimitRequest


@dataclass
class _AskedMember:
    """What one member has answered so far. Each answer says how many gateways it has."""

    row: Member
    gateway_count: int | None = None
    """None until the first answer, and 0 if no answer will come."""
    loads: dict[int, kvnodepb.GatewayLoad] = field(default_factory=dict)

    @property
    def is_complete(self) -> bool:
        return self.gateway_count is not None and len(self.loads) >= self.gateway_count

    def result(self) -> kvnodepb.MemberLoad:
        problem = ""
        if self.gateway_count is None:
            problem = f"it did not answer within {ANSWER_SECONDS} s"
        elif self.gateway_count == 0:
            problem = "it can't be reached"
        elif not self.is_complete:
            problem = f"only {len(self.loads)} of its {self.gateway_count} gateways answered"
        name = log_text(self.row.name.encode()) or f"{self.row.id:x}"
        return kvnodepb.MemberLoad(name=name, problem=problem, gateways=self.loads.values())


@dataclass
class _OpenQuery:
    callers: dict[Caller, Done]
    members: dict[int, _AskedMember]


def limit_problem(request: kvnodepb.LimitRequest) -> str:
    """Return why a request is invalid, or ""."""
    if bool(request.user) == bool(request.address):
        return "a limit needs either a user or an address"
    if len((request.user or request.address).encode()) > NAME_BYTES_MAX:
        return f"a user or an address has at most {NAME_BYTES_MAX} bytes"
    if request.address and maybe_host(request.address) is None:
        return "the address must be one IP address, without a port"
    if request.rate and not 0 < request.duration_ms <= RATE_LIMIT_DAYS_MAX * _DAY_MS:
        return f"a limit must last from 1 ms to {RATE_LIMIT_DAYS_MAX} days"
    return ""


def _target_of(request: kvnodepb.LimitRequest) -> Target:
    return Target(request.user.encode(), (maybe_host(request.address) or "").encode())


@dataclass
class LoadQueries:
    member_id: int
    members: Callable[[], Iterable[Member]]
    header: Callable[[], rpcpb.ResponseHeader]
    gateway: int
    gateway_count: int
    turns: TurnScheduler
    tables: LoadTables
    send: Callable[[int, bytes], object]
    """Sends a frame to consensus."""
    count_leases: Callable[[], Mapping[Label, int]]
    waiting: dict[tuple[int, bytes], dict[Caller, Done]] = field(default_factory=dict)
    """The callers of each kind and request, oldest first."""
    open: dict[int, _OpenQuery] = field(default_factory=dict)
    is_pausing: bool = False

    # --- asking ---------------------------------------------------------------------------------

    def ask(self, request: Request, caller: Caller, done: Done) -> None:
        """Queue a valid request for all gateways of the cluster. `done` gets a LoadResponse."""
        kind = Kind.LOAD_REPORT
        if isinstance(request, kvnodepb.LimitRequest):
            kind = Kind.LOAD_LIMIT
            if request.rate and not self.tables.limits.has_room_for(_target_of(request)):
                done(Code.TOO_MANY_REQUESTS, b"%d limits are in force: lift one" % RATE_LIMITS_MAX)
                return
        request.DiscardUnknownFields()  # they could make it large
        question = kind, request.SerializeToString()
        if question not in self.waiting and len(self.waiting) >= WAITING_MAX:
            done(Code.TOO_MANY_REQUESTS, b"too many reports and limits are waiting: try again")
            return
        callers = self.waiting.setdefault(question, {})
        callers[caller] = done
        caller.when_disconnected(partial(callers.pop, caller, None))
        if not self.is_pausing:
            self._start_next()

    def _start_next(self) -> None:
        """Start the oldest waiting query and a pause, or end the pause if none waits."""
        self.is_pausing = bool(self.waiting)
        if not self.waiting:
            return
        self.turns.loop.call_later(PAUSE_SECONDS, self._start_next)
        kind, request = question = next(iter(self.waiting))
        own_id = self.member_id
        token = random_u64()
        members = {row.id: _AskedMember(row) for row in self.members()}
        members.setdefault(own_id, _AskedMember(Member(own_id, "", ())))  # it may still be joining
        self.open[token] = _OpenQuery(self.waiting.pop(question), members)
        self.turns.loop.call_later(ANSWER_SECONDS, self._finish, token)
        query_of = partial(LoadQuery, token, own_id, self.gateway, kind=kind, request=request)
        for member in members:
            self.send(Frame.LOAD_QUERY, query_of(member).encode())
        # This gateway answers itself directly, so that it reports even if consensus hangs.
        self._on_answer(self._answer(query_of(own_id)))

    def _on_answer(self, answer: LoadAnswer) -> None:
        query = self.open.get(answer.token)
        if query is None or answer.member not in query.members:
            return
        asked = query.members[answer.member]
        if answer.gateway_count:
            asked.loads[answer.gateway] = kvnodepb.GatewayLoad.FromString(answer.load)
        asked.gateway_count = answer.gateway_count
        if all(member.is_complete for member in query.members.values()):
            self._finish(answer.token)

    def _finish(self, token: int) -> None:
        query = self.open.pop(token, None)
        if query is None:
            return
        response = kvnodepb.LoadResponse(
            header=self.header(),
            members=[member.result() for member in query.members.values()],
            lease_owners=client_rows({"leases": self.count_leases()}),
        ).SerializeToString()
        while query.callers:
            _, done = query.callers.popitem()
            done(Code.OK, response)
        self.turns.soon()

    # --- answering ------------------------------------------------------------------------------

    def on_frame(self, kind: int, payload: bytes) -> None:
        """Handle a LOAD_QUERY or a LOAD_ANSWER from consensus."""
        try:
            if kind == Frame.LOAD_ANSWER:
                self._on_answer(LoadAnswer.decode(payload))
                return
            query = LoadQuery.decode(payload)
            # Consensus passes a query to all gateways. The one that asks has answered already.
            if (query.asking_member, query.asking_gateway) != (self.member_id, self.gateway):
                self.send(Frame.LOAD_ANSWER, self._answer(query).encode())
        except DecodeError as error:
            connection_errors.report(PeerError(f"a load query is malformed: {error}"))

    def _answer(self, query: LoadQuery) -> LoadAnswer:
        depth = DEPTH_DEFAULT
        if query.kind == Kind.LOAD_LIMIT:
            self._change_limit(kvnodepb.LimitRequest.FromString(query.request))
        else:
            depth = kvnodepb.LoadRequest.FromString(query.request).depth or depth
        load = self.tables.report(depth).SerializeToString()
        return query.answer(self.gateway, self.gateway_count, load)

    def _change_limit(self, request: kvnodepb.LimitRequest) -> None:
        if problem := limit_problem(request):
            raise DecodeError(problem)
        if request.rate:
            self.tables.limits.set(_target_of(request), request.rate, request.duration_ms / 1000)
        else:
            self.tables.limits.lift(_target_of(request))
