"""Sends the generated requests to a node with one shape, and measures each case.

Every variant is first sent alone. An RPC's costliest variant is then sent many times at once, and
over its other protocols. On `few_keys`, unauthenticated clients do that too, and send the largest
requests. Writes come last, because they change the shape. Root sends only requests that change
nothing.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import closing
from itertools import chain
from typing import NamedTuple

from bench.costs import generation, shapes
from bench.costs.generation import KINDS, Request
from bench.costs.measured_node import MeasuredNode
from bench.costs.senders import SENDERS, connect_native, protocols_of
from kvnode.base.codes import NEEDS, Code, Kind, Need
from kvnode.base.limits import MIB
from kvnode.net import native
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.support.clients import users
from tests.support.servers.process import anonymous_bytes

# A case is cut off after this much CPU time of the node. Its later turns would be like the first.
SHORT_SECONDS, LONG_SECONDS = 0.04, 0.5
WRITE_SECONDS = 2  # a delete reaches the applier only after the gateway's estimate
COSTLY_SECONDS = 0.02  # a request that takes less does not depend on the shape
CALM_SECONDS = 0.004  # a node that has answered is done once it is idle for this long
SILENT_SECONDS = 0.3  # an idle node is not going to answer after this long
HUNG_SECONDS = 20
FLOOD_BYTES = 4 * MIB


class Case(NamedTuple):
    request: Request
    user: str
    protocol: str
    connections: int = 1
    copies: int = 1  # on each connection

    @property
    def writes(self) -> bool:
        kind = KINDS.get(self.request.rpc)
        return self.user == "writer" and (kind is None or kind.request.writes)

    def __str__(self) -> str:
        name = f"{generation.name_of(self.request.rpc)} {self.request.label}".strip()
        return f"{name}: {self.user}, {self.protocol}, {self.connections} x {self.copies}"


class Cost(NamedTuple):
    case: Case
    status: str  # of the first response
    turn_seconds: float  # of CPU, in the longest turn
    process: str  # that had this turn
    seconds: float  # of CPU, in all
    gateway_bytes: int  # above its size at the start
    other_bytes: int  # the same for the applier or consensus


async def fill(node: MeasuredNode, writes: shapes.Writes) -> range:
    """Executes the writes. Returns the revisions that can be read."""
    first = last = 2
    joiner = native.PieceJoiner()
    batch: list[tuple[int, int, int, bytes]] = []

    async def send() -> None:
        nonlocal last
        await socket.send(native.encode_requests(0, 0, batch))
        while batch:
            if message := joiner.add(await socket.recv()):
                responses = native.decode_responses(message, native.decode_header(message).items)
                assert {Code(code) for _, code, _, _ in responses} == {Code.OK}, responses[-1]
                last = max(last, pb.CompactionResponse.FromString(responses[-1][3]).header.revision)
                del batch[-len(responses) :]

    with await connect_native(node, "") as socket:
        for kind, body in chain([shapes.grant(shapes.LEASE)], writes):
            if kind == Kind.COMPACT:
                await send()
                first, body = last, pb.CompactionRequest(revision=last).SerializeToString()
            batch.append((len(batch), kind, 0, body))
            if len(batch) * (len(body) + 100) > MIB:
                await send()
        await send()
    return range(first, last + 1)


def create_users(node: MeasuredNode) -> dict[str, str]:
    """Turns authentication on. Returns the token of each user."""
    server = users.Server(node.port)
    with closing(server.channel):
        server.make_user("reader", authpb.Permission(key=shapes.NAME, range_end=shapes.END))
        server.make_user("writer", users.both(shapes.NAME, shapes.END))
        server.start_auth()
        server.log_in("reader")
        server.log_in("writer")
    return server.tokens | {"unauthenticated": ""}


def least_user(rpc: str) -> str:
    """Returns the user who gets furthest with this RPC, but changes no key."""
    kind = KINDS.get(rpc)
    if kind and NEEDS[rpc] == Need.ROOT and (kind.request.repeats or kind.request.streams):
        return "root"
    return "writer" if kind == Kind.LEASE_KEEP_ALIVE else "reader"


def flood(case: Case, connections: int, copies: int) -> Case:
    fitting = FLOOD_BYTES // (len(case.request.body) + 1) // connections
    return case._replace(connections=connections, copies=max(1, min(copies, fitting)))


def as_writes(costs: list[Cost]) -> list[Case]:
    """Returns a reader's cases for the writer. A write may take seconds, so this chooses the
    costliest variant of each field, and of each kind of operation."""
    chosen = {}
    for cost in sorted(costs, key=lambda cost: cost.turn_seconds):
        request = generation.with_write(cost.case.request)
        field, *rest = request.label.split(" ")
        if cost.status in ("", "OK", "PERMISSION_DENIED", "UNKNOWN"):
            chosen[(field, *rest[:1])] = cost.case._replace(request=request, user="writer")
    return [case for case in chosen.values() if case.writes]


class Search:
    def __init__(self, node: MeasuredNode, shape: str, scale: float) -> None:
        self.node, self.shape, self.scale = node, shape, scale
        pids = node.process_ids()
        self.gateway = pids["gateway-0"]
        self.sizes = {pid: anonymous_bytes(pid) for pid in pids.values()}
        self.growth = dict.fromkeys(self.sizes, 0)

    async def run(self, rpcs: Sequence[str]) -> AsyncIterator[Cost]:
        revisions = await fill(self.node, shapes.SHAPES[self.shape](int(1_000_000 * self.scale)))
        self.tokens = create_users(self.node)
        await self.settle()
        passes = generation.free_passes()
        writes = [Case(passes, "writer", protocols_of(passes.rpc)[0])] if passes.rpc in rpcs else []
        for rpc in rpcs:
            if self.shape != "few_keys" and NEEDS[rpc] == Need.ROOT and least_user(rpc) != "root":
                continue  # it is refused before it meets the shape
            cases = [
                Case(request, least_user(rpc), protocols_of(rpc)[0])
                for request in generation.requests(rpc, revisions)
            ]
            costs = [await self.measure(case, SHORT_SECONDS) for case in cases]
            for cost in costs:
                yield cost
            for case, seconds in self.follow_up(costs):
                yield await self.measure(case, seconds)
            if NEEDS[rpc] == Need.KEYS:
                writes += as_writes(costs)
        for case in sorted(writes, key=destruction):
            yield await self.measure(case, WRITE_SECONDS)

    def follow_up(self, costs: list[Cost]) -> list[tuple[Case, float]]:
        """Returns further cases for an RPC, each with the CPU time after which it is cut off."""
        accepted = [cost for cost in costs if cost.status in ("OK", "")] or costs
        case = max(
            accepted, key=lambda cost: (cost.seconds > COSTLY_SECONDS, cost.turn_seconds)
        ).case
        everywhere = [
            case._replace(protocol=protocol) for protocol in protocols_of(case.request.rpc)
        ]
        cases = []
        if self.shape == "few_keys":
            senders = ["unauthenticated"] + [case.user] * (NEEDS[case.request.rpc] != Need.ROOT)
            cases += [
                flood(variant._replace(user=user), 1, 10_000)
                for variant in everywhere
                for user in senders
            ]
            for request in generation.largest_requests(case.request.rpc, self.scale):
                cases.append(flood(case._replace(request=request), 1, 2))
                if request.rpc in RPCS:
                    cases.append(Case(request, "unauthenticated", "gRPC"))
            return [(variant, SHORT_SECONDS) for variant in cases]
        if max(cost.seconds for cost in costs) < COSTLY_SECONDS * min(self.scale, 1):
            return []
        if case.user == "root":  # a hash goes on after its client has left
            return [(flood(case, 1, 2), SHORT_SECONDS)]
        cases += [flood(case, 1, 400), *(flood(variant, 32, 10) for variant in everywhere)]
        # A request that has not answered yet may still change its work, from scanning to sorting.
        silent = [cost.case for cost in costs if not cost.status]
        longer = [
            variant for variant in silent if "sort_target VALUE" in variant.request.label
        ] or silent[-1:]
        if longer:
            longer.append(longer[0]._replace(protocol=everywhere[-1].protocol))
        short = [(variant, SHORT_SECONDS) for variant in cases]
        return short + [(variant, LONG_SECONDS) for variant in longer]

    async def measure(self, case: Case, seconds_max: float) -> Cost:
        node = self.node
        statuses: list[str] = []

        def answered(status: str) -> None:
            nonlocal since
            statuses.append(status)
            since = time.monotonic()

        node.reset()
        self.growth = dict.fromkeys(self.sizes, 0)
        before = node.busy_seconds()
        tasks = [
            asyncio.create_task(
                SENDERS[case.protocol](
                    node, self.tokens[case.user], case.request, case.copies, answered
                )
            )
            for _ in range(case.connections)
        ]
        await self.pause()
        since = time.monotonic()
        while node.busy_seconds() < before + seconds_max and node.idle_seconds(since) < (
            CALM_SECONDS if statuses else SILENT_SECONDS
        ):
            await self.pause()
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception) and not isinstance(result, OSError | EOFError):
                raise result
        if node.idle_seconds(since) < CALM_SECONDS or case.copies > 1:
            await self.settle()
        gateway_bytes = self.growth.pop(self.gateway)
        return Cost(
            case,
            "".join(statuses[:1]),
            *node.longest_turn(),
            node.busy_seconds() - before,
            gateway_bytes,
            max(self.growth.values()),
        )

    async def pause(self) -> None:
        """Waits a moment, and samples the memory. Errors: OSError if a process has died."""
        await asyncio.sleep(0.003)
        for pid, size in self.sizes.items():
            self.growth[pid] = max(self.growth[pid], anonymous_bytes(pid) - size)

    async def settle(self) -> None:
        since = time.monotonic()
        async with asyncio.timeout(HUNG_SECONDS):
            while self.node.idle_seconds(since) < 4 * CALM_SECONDS:
                await self.pause()


def destruction(case: Case) -> int:
    """Orders the writes, so that most of them meet the whole shape."""
    if case.request == generation.free_passes():
        return 3
    return 2 if "LEASE_REVOKE" in str(case) else 4 * ("delete" in str(case).lower())
