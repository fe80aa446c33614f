"""A migration begins only if the snapshot, the WAL and the endpoint belong to one usable etcd."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from kvnode.base.errors import KvnodeError
from kvnode.base.limits import MEMBERS_MAX
from kvnode.base.wire import protos
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
from kvnode.live_migration import source
from kvnode.live_migration.directory import (
    Setup,
)
from tests.fuzz.fuzz_bolt_reader import with_checksum
from tests.support.files.etcd_databases import database
from tests.support.files.etcd_wals import log_of, write_segment
from tests.unit.live_migration.rig import ALARM, SNAPSHOT_INDEX

pytestmark = pytest.mark.full


def begin(
    folder: Path,
    *,
    cluster: int = 9,
    version: str = "3.5.0",
    index: int = SNAPSHOT_INDEX,
    ids: Sequence[int] = range(1, MEMBERS_MAX + 1),
    name: str = "started",
    is_learner: bool = False,
    alarms: Sequence[bytes] = (),
    key: bytes = b"key0",
) -> Setup:
    """The WAL belongs to member 1 of cluster 9. Another `key` corrupts the snapshot."""
    write_segment(folder, log_of((1, encode_fields([(1, 1), (2, 9)]))))
    members = [(b"%02x" % id, b'{"id":%d}' % id) for id in range(1, MEMBERS_MAX + 2)]
    data = with_checksum(database(members=members, alarm=[(alarm, b"") for alarm in alarms]))
    (folder / "db").write_bytes(data.replace(b"key0", key))
    client = Mock()
    client.status.return_value = Mock(
        header=Mock(cluster_id=cluster), version=version, raft_index=index
    )
    client.member_list().members = [
        SimpleNamespace(id=id, name=name, peer_urls=(), client_urls=(), is_learner=is_learner)
        for id in ids
    ]
    with closing(EtcdDatabaseFile(folder / "db")) as snapshot:
        return source._setup(snapshot, folder, client)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"cluster": 8}, "leads to cluster 8"),
        ({"version": "3.4.37"}, "too old"),
        ({"version": "3.8.0"}, "newer kvnode"),
        ({"ids": [2, 3]}, "must be one of"),
        ({"ids": range(1, MEMBERS_MAX + 2)}, f"at most {MEMBERS_MAX} members"),
        ({"name": ""}, "must have started and vote"),
        ({"is_learner": True}, "must have started and vote"),
        ({"ids": [1, 999]}, "not from this cluster"),
        ({"index": SNAPSHOT_INDEX - 1}, "not from this cluster"),
        ({"alarms": [protos.AlarmMember.encode(memberID=ALARM, alarm=2)]}, "has a fence"),
        ({"key": b"keyX"}, "does not match its checksum"),
    ],
)
def test_a_refusal(tmp_path: Path, change: dict[str, Any], reason: str) -> None:
    assert begin(tmp_path).snapshot_index == SNAPSHOT_INDEX
    with pytest.raises(KvnodeError, match=reason):
        begin(tmp_path, **change)
