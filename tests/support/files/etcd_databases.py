"""Builds small databases in etcd's format."""

import struct

from kvnode.proto import rpc_pb2 as rpcpb
from tests.ext.bolt_probe import build

META = {b"consistent_index": b"\0" * 7 + b"\5", b"term": b"\0" * 7 + b"\2"}


def record(main: int, key: bytes, value: bytes) -> tuple[bytes, bytes]:
    kv = rpcpb.RangeResponse().kvs.add(
        key=key, value=value, create_revision=main, mod_revision=main, version=1
    )
    return struct.pack(">QcQ", main, b"_", 0), kv.SerializeToString()


def database(
    keys: int = 40, version: bytes = b"3.7.0", **buckets: list[tuple[bytes, bytes]]
) -> bytes:
    """`buckets` has the sorted entries of any further buckets."""
    records = [record(2 + i, b"key%d" % i, bytes(50)) for i in range(keys)]
    buckets |= {"key": records, "meta": sorted({**META, b"storageVersion": version}.items())}
    return build({name.encode(): buckets[name] for name in sorted(buckets)})
