"""Replays etcd's WAL on the state machine."""

from contextlib import closing
from pathlib import Path

import pytest

from kvnode._core.codec.messages import encode_put
from kvnode._core.mvcc.meta_values import put_applied
from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import ReadTxn
from kvnode.base.limits import MIB
from kvnode.base.trees import TREE_LEASE_OWNERS
from kvnode.base.wire import protos
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.etcd_files.replay import replay
from kvnode.etcd_files.wal import ENTRY_NORMAL, EtcdEntry


def test_the_session_of_an_earlier_migration_drops_no_write(tmp_path: Path) -> None:
    """`etcdutl snapshot restore` keeps that session, and starts the log's indexes again."""
    put = encode_fields([(4, encode_put(b"key", b"value"))])
    with closing(LmdbStore(tmp_path, 16 * MIB)) as store:
        for index in (1000, 3):
            with store.begin_write() as txn:
                put_applied(txn, index, 1)
                txn.commit()
            machine = Machine(store, 1, 1, work_max=0)
            before = machine.revision
            replay(machine, store, [EtcdEntry(index + 1, 1, ENTRY_NORMAL, put)])
            assert machine.revision == before + 1


@pytest.mark.parametrize(
    ("user", "has_key", "is_revoked"),
    [("root", True, True), ("gone", True, False), ("gone", False, True), ("", False, True)],
)
def test_a_lease_has_no_owner_and_an_old_login_revokes_it_as_in_etcd(
    tmp_path: Path, user: str, has_key: bool, is_revoked: bool
) -> None:
    no_password = encode_fields([(1, 1)])
    header = 100, encode_fields([(2, user), (3, 1)])
    requests = [
        (1100, protos.AuthUserAddRequest.encode(name="root", options=no_password)),
        (1104, protos.AuthUserGrantRoleRequest.encode(user="root", role="root")),
        (8, protos.LeaseGrantRequest.encode(ID=7, TTL=60)),
        (4, protos.PutRequest.encode(key="key", lease=7 if has_key else 0)),
        (1000, b""),  # AuthEnable
        (8, protos.LeaseGrantRequest.encode(ID=8, TTL=60)),
        (9, protos.LeaseRevokeRequest.encode(ID=7)),
    ]
    entries = [
        EtcdEntry(index, 1, ENTRY_NORMAL, encode_fields([header, request]))
        for index, request in enumerate(requests, 1)
    ]
    with closing(LmdbStore(tmp_path, 16 * MIB)) as store:
        machine = Machine(store, 1, 1, work_max=0)
        replay(machine, store, entries)
        assert machine.lease_count() == (1 if is_revoked else 2)
        with ReadTxn(store) as txn:
            assert not txn.entries(TREE_LEASE_OWNERS)
