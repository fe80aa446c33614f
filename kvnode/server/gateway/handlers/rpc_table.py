"""The table of all RPCs of the client port, built from the descriptors in `kvnode/proto`.

Routing, the JSON gateway and reflection all use it, so the schema is defined in one place.
"""

from importlib import import_module

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message_factory import GetMessageClass

from kvnode.base.codes import NEEDS, REQUESTS

_SCHEMAS = ("rpc", "v3lock", "v3election", "kvnodepb", "health", "reflection", "reflection_v1alpha")


class Rpc:
    """One method of a service. `path` looks like `/etcdserverpb.KV/Range`."""

    def __init__(self, method: MethodDescriptor) -> None:
        self.service = method.containing_service.full_name
        self.name = method.name
        self.path = f"/{self.service}/{self.name}"
        self.request = GetMessageClass(method.input_type)
        self.response = GetMessageClass(method.output_type)
        self.client_streams = method.client_streaming
        self.server_streams = method.server_streaming


SERVICES: dict[str, tuple[Rpc, ...]] = {
    service.full_name: tuple(map(Rpc, service.methods))
    for schema in _SCHEMAS
    for service in import_module(f"kvnode.proto.{schema}_pb2").DESCRIPTOR.services_by_name.values()
}
"""The methods of each service in schema order, by the service's full name."""

RPCS: dict[str, Rpc] = {rpc.path: rpc for rpcs in SERVICES.values() for rpc in rpcs}

if _unguarded := (RPCS.keys() | {row.rpc for row in REQUESTS.values() if row.rpc}) - NEEDS.keys():
    raise RuntimeError(f"base/codes.NEEDS has no row for {', '.join(sorted(_unguarded))}")
