"""The leases of a restore to an earlier revision, which the snapshot no longer has."""

import struct
from contextlib import closing
from pathlib import Path

import pytest

from kvnode._core.lease.leases import granted_seconds
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.limits import ENDED_LEASE_SECONDS, MISSING_LEASE_SECONDS
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.etcd_files.buckets import fill_store
from kvnode.proto import kv_pb2
from tests.ext.bolt_probe import build
from tests.fuzz.fuzz_bolt_reader import opened
from tests.support.files.etcd_databases import META

ENDED, LIVE, LOST = -1, 2, 3
"""An old etcd can lose a lease, and then keeps its keys forever."""
LONG_KEY = bytes(600)
HISTORY = [
    (b"lock", ENDED),
    (LONG_KEY, ENDED),
    (b"session", LIVE),
    (b"orphan", LOST),
    (b"other orphan", LOST),  # revision 6
    (b"session", 0),
    (b"other orphan", LOST),
    (b"other orphan", None),
    (b"lock", None),
    (LONG_KEY, None),
    (b"new", 0),
]
"""The key and the lease of each revision from 2 on. None is a deletion."""


@pytest.mark.parametrize("bump", [0, 1000])
def test_only_a_lease_that_etcd_has_lost_lasts_forever(tmp_path: Path, bump: int) -> None:
    records = [
        (
            struct.pack(">QcQ", revision, b"_", 0) + (b"t" if lease is None else b""),
            kv_pb2.KeyValue(
                key=key, version=int(lease is not None), lease=lease
            ).SerializeToString(),
        )
        for revision, (key, lease) in enumerate(HISTORY, 2)
    ]
    leases = [(struct.pack(">q", LIVE), encode_fields([(1, LIVE), (2, 5)]))]
    data = build({b"key": records, b"lease": leases, b"meta": sorted(META.items())})
    with closing(LmdbStore(str(tmp_path), 1 << 26)) as store, opened(data) as file:
        fill_store(store, file, bump, upto=6)
        with store.begin_read() as txn:
            ttls = [granted_seconds(txn, lease) for lease in (ENDED, LIVE, LOST)]
    assert ttls == [ENDED_LEASE_SECONDS, 5, MISSING_LEASE_SECONDS]
