"""The protobuf schema of kvnode, and its messages as Python classes.

Frequent requests never become these objects, because `_core/codec/kv_messages` works directly on
their bytes.

`tools/gen_proto.py` (run by `make setup`) compiles the .proto files in this folder into `rpc_pb2`,
`kv_pb2` and so on, which are not committed. They differ from protoc's output in two ways:

1. **They use a private descriptor pool.** The names are etcd's (`etcdserverpb.PutRequest`), and
   the default pool refuses to define a name twice. A private pool lets kvnode share a process with
   another package's etcd stubs. Their classes are unrelated, so pass bytes between them.
2. **They contain only a serialized descriptor**, from which `load` builds the classes. protoc's
   output refuses to load with an older protobuf package, whereas this works with any version.
"""

from typing import Any

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.internal import enum_type_wrapper

POOL = descriptor_pool.DescriptorPool()


def load(namespace: dict[str, Any], serialized: bytes) -> None:
    """Adds a file to the pool, and its messages and enums to a module's namespace.

    The files that it imports must already be in the pool. Generated modules ensure that.
    """
    file = POOL.AddSerializedFile(serialized)
    namespace["DESCRIPTOR"] = file
    for name, message in file.message_types_by_name.items():
        namespace[name] = message_factory.GetMessageClass(message)
    for name, enum in file.enum_types_by_name.items():
        namespace[name] = enum_type_wrapper.EnumTypeWrapper(enum)
        namespace.update((value.name, value.number) for value in enum.values)
