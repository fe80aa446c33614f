"""A comparison finds each kind of difference, and does not hold up etcd's writes."""

from collections.abc import Iterator
from contextlib import closing
from itertools import chain, repeat
from unittest.mock import DEFAULT, Mock

import pytest

from kvnode.base.codes import Code
from kvnode.base.errors import CallerError, RequestError
from kvnode.live_migration import comparison
from kvnode.live_migration.comparison import HASHED_BYTES_MAX, Comparer
from kvnode.live_migration.replica import Replica
from kvnode.restore_check import read_range, users_of_store
from tests.unit.live_migration.rig import SNAPSHOT_REVISION, Rig


@pytest.mark.parametrize(("excess_bytes", "is_hashed"), [(0, True), (1, False)])
def test_only_a_small_etcd_is_asked_for_a_hash(excess_bytes: int, is_hashed: bool) -> None:
    comparer = Mock()
    comparer._replica.machine.revision = 1
    comparer._catch_up.return_value = Mock(
        header=Mock(revision=1), db_size_in_use=HASHED_BYTES_MAX + excess_bytes
    )
    comparer._catch_up.return_value.version = "3.7.1"
    Comparer.compare(comparer)
    assert comparer._has_equal_hash.called == is_hashed
    assert comparer._key_difference.called != is_hashed


@pytest.fixture
def etcd() -> Mock:
    return Mock()


@pytest.fixture
def comparer(rig: Rig, etcd: Mock, monkeypatch: pytest.MonkeyPatch) -> Iterator[Comparer]:
    """Gives `etcd` the data of the replica, but another hash, so that the keys are compared."""
    header = Mock(cluster_id=rig.setup.cluster, revision=SNAPSHOT_REVISION)
    etcd.status.return_value = Mock(
        header=header, version="3.7.1", raft_index=rig.index, db_size_in_use=0
    )
    etcd.hash_kv().compact_revision = 0
    etcd.leases().leases = []
    with closing(Replica(rig.directory, rig.setup)) as replica:
        with replica.locked() as store:
            etcd.kvs = list(read_range(store, b"\0", b"\0", 0).kvs)
            with store.begin_read() as txn:
                users = list(users_of_store(txn))
        etcd.range = lambda start, end, limit, **_: Mock(
            kvs=[kv for kv in etcd.kvs if start <= kv.key and (end == b"\0" or kv.key < end)][
                :limit
            ]
        )
        monkeypatch.setattr(comparison, "users_of_cluster", lambda _: users)
        monkeypatch.setattr(comparison, "live_members", lambda _: rig.setup.table.members.values())
        comparer = Comparer(replica, rig.setup, etcd, seconds=1)
        assert comparer.compare().difference == ""
        yield comparer


@pytest.mark.full
def test_a_key_that_only_one_store_has(comparer: Comparer, etcd: Mock) -> None:
    etcd.kvs.append(Mock(key=b"last"))
    assert "the key b'last' differs" in comparer.compare().difference
    del etcd.kvs[-2:]
    assert "the key b'key9' differs" in comparer.compare().difference


@pytest.mark.full
def test_a_revision_that_only_one_store_has(comparer: Comparer, etcd: Mock) -> None:
    etcd.status().header.revision += 1
    assert "only etcd has reached" in comparer.compare().difference
    etcd.range = Mock(side_effect=[RequestError(Code.COMPACTED), RequestError(Code.FUTURE_REV)])
    assert "etcd has gone beyond" in comparer.compare().difference
    etcd.status().header.revision -= 2
    assert "only kvnode has reached" in comparer.compare().difference


@pytest.mark.full
def test_a_lease_counts_only_if_it_differs_in_every_round(comparer: Comparer, etcd: Mock) -> None:
    granted = Mock(leases=[Mock(id=7)])
    for last, difference in (Mock(leases=[]), ""), (granted, "only etcd has the lease 7"):
        etcd.leases.side_effect = [granted] * (comparison.ROUNDS - 1) + [last]
        assert comparer.compare().difference == difference


@pytest.mark.full
@pytest.mark.parametrize("call", ["hash_kv", "range"])
def test_a_refused_read_is_no_match(comparer: Comparer, etcd: Mock, call: str) -> None:
    setattr(etcd, call, Mock(side_effect=[RequestError(Code.PERMISSION_DENIED)]))
    with pytest.raises(RequestError, match="permission denied"):
        comparer.compare()


@pytest.mark.full
def test_a_closed_replica_is_not_read(rig: Rig) -> None:
    replica = Replica(rig.directory, rig.setup)
    replica.close()
    with pytest.raises(CallerError, match="has stopped following"), replica.locked():
        pass


@pytest.mark.full
def test_a_member_that_only_kvnode_has(comparer: Comparer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparison, "live_members", lambda _: [])
    assert "only kvnode has the member" in comparer.compare().difference


@pytest.mark.full
def test_a_compaction_during_the_comparison_is_no_difference(
    comparer: Comparer, etcd: Mock
) -> None:
    compacted = RequestError(Code.COMPACTED)
    etcd.hash_kv.side_effect = compacted
    etcd.range = Mock(wraps=etcd.range, side_effect=chain([compacted], repeat(DEFAULT)))
    assert comparer.compare().difference == ""
