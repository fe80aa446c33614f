"""Handlers of kvnodepb.Load. The work is done in server/gateway/load."""

from kvnode.base.codes import Grpc
from kvnode.base.text.log_text import log_text
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.handlers.calls import Reply
from kvnode.server.gateway.handlers.errors import Refused
from kvnode.server.gateway.load.queries import limit_problem
from kvnode.server.gateway.member.local_member import LocalMember


def report(node: LocalMember, request: kvnodepb.LoadRequest, reply: Reply) -> None:
    """Report the load on each gateway of the cluster."""
    node.query_load(request, reply, reply.settle)


def limit(node: LocalMember, request: kvnodepb.LimitRequest, reply: Reply) -> None:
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
