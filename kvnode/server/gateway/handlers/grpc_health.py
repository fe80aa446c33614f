"""Handlers of grpc.health.v1.Health.

As in etcd, only the empty service name is known, and it means the whole server. For other names
Check fails with NOT_FOUND, while Watch sends SERVICE_UNKNOWN and stays open.

A learner and a member in quarantine refuse new calls of this service, as they refuse others.
Watches that are already open get NOT_SERVING, and SERVING again after the repair.
"""

from kvnode.base.codes import Code, Grpc
from kvnode.proto.health_pb2 import HealthCheckRequest, HealthCheckResponse, HealthListResponse
from kvnode.server.gateway.handlers.calls import Reply
from kvnode.server.gateway.handlers.errors import Refused, refusal


class HealthService:
    """Reports whether the gateway serves clients. The handlers are named after their RPCs."""

    def __init__(self) -> None:
        self.status = HealthCheckResponse(status="SERVING")
        self.is_draining = False
        self.watchers: set[Reply] = set()

    def set_serving(self, is_serving: bool) -> None:
        """Update the status, and send a change to the watchers. After `drain` it is final."""
        status = HealthCheckResponse(status="SERVING" if is_serving else "NOT_SERVING")
        if status != self.status and not self.is_draining:
            self.status = status
            for reply in list(self.watchers):
                reply.send(status)

    def drain(self) -> None:
        """Notify the watchers that the server is stopping, and end their calls."""
        self.set_serving(False)
        self.is_draining = True
        for reply in list(self.watchers):
            reply.refuse(refusal(Code.STOPPED))

    def check(self, request: HealthCheckRequest, reply: Reply) -> HealthCheckResponse:
        if request.service:
            raise Refused(Grpc.NOT_FOUND, "unknown service")
        return self.status

    def list(self, request: object, reply: Reply) -> HealthListResponse:
        return HealthListResponse(statuses={"": self.status})

    def watch(self, request: HealthCheckRequest, reply: Reply) -> None:
        if request.service:
            reply.send(HealthCheckResponse(status="SERVICE_UNKNOWN"))
            return
        self.watchers.add(reply)
        reply.when_disconnected(lambda: self.watchers.discard(reply))
        reply.send(self.status)
