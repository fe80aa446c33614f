"""DOWNGRADE and RECORD_BACKUP each store one value, which the state hash covers."""

from unittest.mock import Mock

import pytest

from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.base.trees import TREE_META
from kvnode.proto.kvnodepb_pb2 import RecordBackupRequest
from kvnode.proto.rpc_pb2 import AlarmRequest, DowngradeRequest
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Group, decode_results
from tests.support.in_memory.state_machine import encode_entry

NOW_MS = 1_800_000_000_123
Request = tuple[Kind, bytes]


def downgrade(action: str, version: str = "") -> Request:
    return Kind.DOWNGRADE, DowngradeRequest(action=action, version=version).SerializeToString()


def backup(age_seconds: int) -> Request:
    return Kind.RECORD_BACKUP, RecordBackupRequest(age_seconds=age_seconds).SerializeToString()


def named(name: bytes) -> Request:
    return Kind.RECORD_BACKUP, RecordBackupRequest(name=name).SerializeToString()


def stored_after(*requests: Request, code: Code = Code.OK, format: int = 2) -> dict[bytes, bytes]:
    """Applies the requests to an empty store, and returns TREE_META."""
    store = MemStore()
    machine = Machine(store, 1, 1)
    for index, (kind, body) in enumerate(requests, 1):
        group = Group([Mock(kind=kind, encode=Mock(return_value=body))], time_ms=NOW_MS)
        ((_, results),) = machine.apply(encode_entry(index, 1, [group], format))
        assert decode_results(results)[0].results[0][0] == code
    assert machine.revision == 1
    with store.begin_read() as txn:
        return dict(txn.items(TREE_META))


def test_a_downgrade_is_enabled_and_cancelled() -> None:
    enable = downgrade("ENABLE", "3.6.0")
    assert stored_after(enable)[b"downgrade"] == b"3.6.0"
    assert stored_after(enable, downgrade("CANCEL"))[b"downgrade"] == b""


@pytest.mark.parametrize(
    ("age_seconds", "taken_ms"),
    [(0, NOW_MS), (60, NOW_MS - 60_000), (NOW_MS // 1000 + 1, 0), (2**64 - 1, 0)],
)
def test_a_backup_is_dated_by_the_clock_in_the_log(age_seconds: int, taken_ms: int) -> None:
    assert stored_after(backup(5), backup(age_seconds))[b"backup"] == taken_ms.to_bytes(8, "little")


@pytest.mark.parametrize(
    "malformed",
    [
        *(downgrade("ENABLE", text) for text in ("", "3.6", "3.6.0\n", "x.6.0", "3" * 99 + ".6.0")),
        downgrade("VALIDATE", "3.6.0"),
        downgrade("CANCEL", "3.6.0"),
        (Kind.DOWNGRADE, b"\x08\x02\xff"),
        (Kind.RECORD_BACKUP, b"\xff"),
    ],
)
def test_a_malformed_request_stores_nothing(malformed: Request) -> None:
    assert not {b"downgrade", b"backup"} & stored_after(malformed, code=Code.MALFORMED).keys()


def test_the_last_256_names_of_backups_are_kept_from_format_4_on() -> None:
    names = [b"%064d" % number for number in range(257)]
    stored = stored_after(*map(named, [*names, names[-1]]), format=4)
    assert stored[b"backups"].split() == names[1:] and b"backup" not in stored
    assert (
        stored_after(named(b"a"), format=4)[b"hash"] != stored_after(named(b"b"), format=4)[b"hash"]
    )
    assert stored_after(named(b"a"), format=3) == stored_after(backup(0), format=3)
    for name in (b"a" * 65, b"a\nb"):
        assert b"backups" not in stored_after(named(name), code=Code.MALFORMED, format=4)


def test_alarms_block_neither() -> None:
    alarms = [
        (Kind.ALARM, AlarmRequest(action="ACTIVATE", alarm=alarm).SerializeToString())
        for alarm in ("NOSPACE", "CORRUPT")
    ]
    stored = stored_after(*alarms, backup(0), downgrade("ENABLE", "3.6.0"))
    assert stored[b"alarms"] and stored[b"backup"] and stored[b"downgrade"]


def test_the_state_hash_covers_both_values() -> None:
    requests = backup(1), backup(2), downgrade("ENABLE", "3.6.0"), downgrade("ENABLE", "3.5.0")
    assert len({stored_after(request)[b"hash"] for request in requests}) == len(requests)
