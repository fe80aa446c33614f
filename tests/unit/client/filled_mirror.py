"""A mirror with given contents, without a server."""

from collections.abc import Mapping
from types import SimpleNamespace

from kvnode import AsyncMirror, Event, KeyValue
from kvnode.client.messages import Data, as_bytes
from kvnode.proto import kv_pb2


def key_value(key: Data, value: Data) -> KeyValue:
    message = kv_pb2.KeyValue(key=as_bytes(key), value=as_bytes(value))
    return KeyValue.decode(message.SerializeToString())


def filled_mirror(prefix: str, contents: Mapping[str, Data]) -> AsyncMirror:
    mirror = AsyncMirror(SimpleNamespace(link=None), prefix, cache=None)
    events = [Event(type="PUT", kv=key_value(*pair), prev_kv=None) for pair in contents.items()]
    mirror._apply(events, revision=1)
    return mirror
