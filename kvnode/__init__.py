"""kvnode: a key-value store for the configuration and state of other systems.

    import kvnode

    with kvnode.connect("http://127.0.0.1:2379") as client:
        client.put("greeting", "hello")

The exported names are imported on first use.
"""

__version__ = "0.10.0"

__all__ = [
    "AppliedError",
    "AsyncClient",
    "AsyncElection",
    "AsyncLeadership",
    "AsyncLease",
    "AsyncLock",
    "AsyncMirror",
    "AsyncRegistration",
    "AsyncTransaction",
    "AsyncWatch",
    "CallerError",
    "Client",
    "Code",
    "CompactedError",
    "Condition",
    "Credentials",
    "Election",
    "Event",
    "KeyValue",
    "KvnodeError",
    "Leadership",
    "Lease",
    "Lock",
    "LockLostError",
    "Mirror",
    "Operation",
    "PartialBatchError",
    "Registration",
    "RequestError",
    "Stamp",
    "StoreReplacedError",
    "Transaction",
    "UnavailableError",
    "UncertainBatchError",
    "UncertainError",
    "Watch",
    "connect",
    "create_revision",
    "delete",
    "discover",
    "get",
    "lease",
    "mod_revision",
    "put",
    "txn",
    "value",
    "version",
]

TYPE_CHECKING = False
if TYPE_CHECKING:
    from kvnode.base.codes import Code
    from kvnode.base.errors import (
        AppliedError,
        CallerError,
        CompactedError,
        KvnodeError,
        LockLostError,
        PartialBatchError,
        RequestError,
        StoreReplacedError,
        UnavailableError,
        UncertainBatchError,
        UncertainError,
    )
    from kvnode.client.async_client import AsyncClient
    from kvnode.client.blocking import (
        Election,
        Leadership,
        Lease,
        Lock,
        Mirror,
        Registration,
        Transaction,
        Watch,
    )
    from kvnode.client.client import Client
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
    from kvnode.client.messages import Condition, Operation
    from kvnode.client.reads.watch import AsyncWatch
    from kvnode.client.recipes.lease import AsyncLease
    from kvnode.client.recipes.lock import AsyncElection, AsyncLeadership, AsyncLock
    from kvnode.client.recipes.mirror import AsyncMirror
    from kvnode.client.recipes.registration import AsyncRegistration
    from kvnode.client.recipes.transaction import AsyncTransaction
    from kvnode.client.results import Event, KeyValue, Stamp

_MODULES = (
    "base.errors",
    "client.credentials",
    "client.client",
    "client.conditions",
    "client.endpoints",
    "client.results",
    "client.blocking",
)
"""The modules that are searched for an exported name, in this order."""


def _load(name: str) -> object:
    from importlib import import_module

    if name == "connect":
        return _load("Client")
    for module in _MODULES if name in __all__ else ():
        if found := getattr(import_module(f"kvnode.{module}"), name, None):
            globals()[name] = found
            return found
    raise AttributeError(f"module 'kvnode' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # a type checker would accept every misspelled name
    __getattr__ = _load
