"""Handlers of kvnodepb.Load. The work is done in server/gateway/load."""

from __future__ import annotations

from kvnode.base.codes import Grpc
from kvnode.base.connections.source_address import maybe_host
from kvnode.base.limits import NAME_BYTES_MAX, RATE_LIMIT_DAYS_MAX
from kvnode.base.text.log_text import log_text
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.context.node import NodeInterface
from kvnode.server.gateway.handlers.calls import Reply
from kvnode.server.gateway.handlers.errors import Refused

_DAY_MS = 86_400_000


def report(node: NodeInterface, request: kvnodepb.LoadRequest, reply: Reply) -> None:
    """Report the load on each gateway of the cluster."""
    node.query_load(request, reply, reply.settle)


def limit(node: NodeInterface, request: kvnodepb.LimitRequest, reply: Reply) -> None:
    """Set or lift a rate limit on each gateway that can be reached, and report."""
    if problem := limit_problem(request):
        raise Refused(Grpc.INVALID_ARGUMENT, f"kvnode: {problem}")
    field = "limited-user" if request.user else "limited-address"
    target = {field: log_text((request.user or request.address).encode())}
    if request.rate:
        terms = {"rate": request.rate, "seconds": request.duration_ms / 1000}
        node.log_call("a client asked to set a rate limit", reply, target | terms)
    else:
        node.log_call("a client asked to lift a rate limit", reply, target)
    node.query_load(request, reply, reply.settle)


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
