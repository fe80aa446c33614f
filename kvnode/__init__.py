"""kvnode: a key-value store for the configuration and state of other systems.

    import kvnode

    with kvnode.connect("http://127.0.0.1:2379") as client:
        client.put("greeting", "hello")

The exported names are imported on first use.
"""

__version__ = "0.1.0"

__all__ = [
    "AsyncClient", "Client", "CompactedError", "Credentials", "KvnodeError", "LockLostError",
    "RequestError", "UnavailableError", "UncertainError", "connect", "create_revision", "delete",
    "discover", "get", "lease", "mod_revision", "put", "txn", "value", "version",
]

TYPE_CHECKING = False
if TYPE_CHECKING:
    from kvnode.base.errors import (
        CompactedError,
        KvnodeError,
        LockLostError,
        RequestError,
        UnavailableError,
        UncertainError,
    )
    from kvnode.client.client import AsyncClient, Client
    from kvnode.client.client import Client as connect
    from kvnode.client.conditions import (
        create_revision,
        delete,
        get,
        lease,
        mod_revision,
        put,
        txn,
        value,
        version,
    )
    from kvnode.client.credentials import Credentials
    from kvnode.client.endpoints import discover


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module 'kvnode' has no attribute {name!r}")
    from importlib import import_module

    if name == "connect":
        return __getattr__("Client")
    if name.endswith("Error"):
        module = "kvnode.base.errors"
    elif name.endswith("Client"):
        module = "kvnode.client.client"
    elif name == "Credentials":
        module = "kvnode.client.credentials"
    elif name == "discover":
        module = "kvnode.client.endpoints"
    else:
        module = "kvnode.client.conditions"
    found = globals()[name] = getattr(import_module(module), name)
    return found
