"""From format 3 on, a grant replaces every permission with its range (etcd#21845)."""

import pytest

from kvnode._core.auth.records import ROLE
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.base.trees import TREE_AUTH
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.etcd_files.replay import KINDS, replay
from kvnode.etcd_files.wal import ENTRY_NORMAL, EtcdEntry
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import rpc_pb2 as pb
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Put, UserChange
from tests.unit.core.auth.permissions import AL, machine_with_al, send


def grant(access: str, end: bytes) -> UserChange:
    permission = {"permType": access, "key": b"/app", "range_end": end}
    request = pb.AuthRoleGrantPermissionRequest(name="al", perm=permission)
    return UserChange(Kind.ROLE_GRANT_PERMISSION, request.SerializeToString())


KEY = grant("READWRITE", b"")
WRITE_PREFIX = grant("READWRITE", b"/apq")
READ_PREFIX = grant("READ", b"/apq")


@pytest.mark.parametrize("copies", [1, 3])
@pytest.mark.parametrize(("format", "code"), [(2, Code.OK), (3, Code.PERMISSION_DENIED)])
def test_granting_read_ends_writing(copies: int, format: int, code: Code) -> None:
    machine = machine_with_al()
    send(machine, KEY, *[WRITE_PREFIX] * copies, format=2)
    assert send(machine, READ_PREFIX, format=format) == Code.OK
    assert send(machine, Put(b"/app/x", b""), user=AL) == code
    assert send(machine, Put(b"/app", b""), user=AL) == Code.OK


def test_a_grant_leaves_the_duplicates_of_other_ranges() -> None:
    machine = machine_with_al()
    send(machine, KEY, WRITE_PREFIX, READ_PREFIX, format=2)
    send(machine, grant("READ", b""), grant("READ", b"\0"), format=3)
    assert send(machine, Put(b"/app/x", b""), user=AL) == Code.OK


def test_a_replay_of_etcds_wal_keeps_what_etcd_kept() -> None:
    field_of = {kind: field for field, kind in KINDS.items()}
    add = UserChange(Kind.ROLE_ADD, pb.AuthRoleAddRequest(name="al").SerializeToString())
    entries = [
        EtcdEntry(index, 1, ENTRY_NORMAL, encode_fields([(field_of[request.kind], request.body)]))
        for index, request in enumerate([add, KEY, WRITE_PREFIX, READ_PREFIX], 1)
    ]
    store = MemStore()
    replay(Machine(store, 1, 1, work_max=0), store, entries)
    with store.begin_read() as txn:
        role = authpb.Role.FromString(txn.get(TREE_AUTH, ROLE + b"al") or b"")
    assert [permission.range_end for permission in role.keyPermission] == [b"", b"/apq", b"/apq"]
