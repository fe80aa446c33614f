"""What each kind of entry in etcd's WAL means for a live migration."""

import pytest

from kvnode._core.codec.messages import encode_put
from kvnode.base.fence import MANUAL_FENCE
from kvnode.base.wire import protos
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.client.operations.cluster import ALARM_ACTIONS
from kvnode.etcd_files.membership import V2_REQUEST
from kvnode.etcd_files.wal import ENTRY_NORMAL, EtcdEntry
from kvnode.live_migration.messages import V2Write, has_effect, maybe_message
from kvnode.live_migration.protocol import Fence, Lift, UnfencedChange
from kvnode.state.quota import ALARM_CORRUPT, ALARM_NOSPACE
from tests.unit.live_migration.rig import ALARM

pytestmark = pytest.mark.full

V2_WRITE = V2Write("a client wrote b'/key' through etcd's v2 API")


def alarm(action: str, kind: int, member: int) -> bytes:
    request = protos.AlarmRequest.encode(action=ALARM_ACTIONS[action], memberID=member, alarm=kind)
    return encode_fields([(10, request)])


@pytest.mark.parametrize(
    ("data", "message", "commit_matters"),
    [
        (b"", None, False),
        (encode_fields([(4, encode_put(b"key", b"value"))]), None, True),
        (encode_fields([(9999, b"unknown")]), UnfencedChange("a newer etcd wrote"), True),
        (V2_REQUEST.encode(method="PUT", path="/1/key"), V2_WRITE, True),
        (V2_REQUEST.encode(method="POST", path="/1/key"), V2_WRITE, True),
        (V2_REQUEST.encode(method="DELETE", path="/1/key"), V2_WRITE, True),
        (V2_REQUEST.encode(method="QGET", path="/1/key"), None, False),
        (V2_REQUEST.encode(method="PUT", path="/0/members/1/attributes"), None, False),
        (alarm("ACTIVATE", ALARM_CORRUPT, ALARM), Fence(ALARM), True),
        (alarm("DEACTIVATE", ALARM_CORRUPT, ALARM), Lift(ALARM), True),
        (alarm("GET", ALARM_CORRUPT, ALARM), None, False),
        (alarm("ACTIVATE", ALARM_CORRUPT, MANUAL_FENCE), None, True),
        (alarm("ACTIVATE", ALARM_CORRUPT, 1), None, True),
        (alarm("ACTIVATE", ALARM_NOSPACE, ALARM), UnfencedChange("etcd ran out of space"), True),
        (alarm("DEACTIVATE", ALARM_NOSPACE, ALARM), None, True),
    ],
)
def test_an_entry(data: bytes, message: object, commit_matters: bool) -> None:
    entry = EtcdEntry(6, 2, ENTRY_NORMAL, data)
    assert maybe_message(entry) == message
    assert has_effect(entry) == commit_matters
