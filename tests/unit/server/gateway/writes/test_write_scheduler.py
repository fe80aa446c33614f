"""The slow-request log names the reason for which the scheduler has delayed a write."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from kvnode._core.shared.counters import WRITE_WINDOW, SharedCounters
from kvnode.base.limits import MIB, OPEN_SCANS_MAX
from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from kvnode.server.gateway.responses.slow_log import SlowLog
from tests.oracle.requests import Delete, Put, Txn
from tests.support.clients.h2_client import Pair, message
from tests.unit.server.gateway.one_member import OneMember

LARGE = Put(b"k", bytes(5000))
LARGE_SWAP = Put(b"k", bytes(1_100_000), prev_kv=True)


def scans(count: int) -> Txn:
    return Txn(success=(Delete(b"a", b"b"),) * count)


def branches(success: int, failure: int) -> Txn:
    """Returns a Txn with one scan, and then a nested Txn with these numbers of scans."""
    nested = Txn(success=scans(success).success, failure=scans(failure).success)
    return Txn(success=(*scans(1).success, nested))


@pytest.mark.parametrize(
    ("window", "delete_bytes", "writes", "reasons"),
    [
        (MIB, 0, [LARGE] * 3, [None] * 3),
        (8000, 0, [LARGE] * 4, [None, None, "write-window", "earlier-write"]),
        # The third write waits behind the second, and then for the write window.
        (1000, 0, [LARGE] * 3, [None, "write-window", "write-window"]),
        (MIB, 0, [scans(OPEN_SCANS_MAX - 1), scans(1), scans(1)], [None, None, "range-scans"]),
        # Only the larger branch counts.
        (MIB, 0, [branches(OPEN_SCANS_MAX - 2, 9), *[scans(1)] * 2], [None, None, "range-scans"]),
        (MIB, 0, [branches(9, OPEN_SCANS_MAX - 2), *[scans(1)] * 2], [None, None, "range-scans"]),
        (MIB, MIB, [LARGE, scans(1), LARGE], [None, "memory-estimate", "earlier-write"]),
        # Each may return the value that the others store, and the client's share holds 32 MiB.
        (0, 0, [LARGE_SWAP] * 32, [None] * 31 + ["unread-output"]),
    ],
)
def test_the_last_reason_is_logged(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    window: int,
    delete_bytes: int,
    writes: list[Put | Txn],
    reasons: list[str | None],
) -> None:
    counters = SharedCounters(str(tmp_path / "counters"), create=True)
    counters.set(WRITE_WINDOW, window)
    accounts = MemoryAccounts(GatewayBudget(deletes=delete_bytes))
    member = OneMember(counters=counters, accounts=accounts)
    log = SlowLog(1, member.sinks.slow, member.http2, Mock(split=lambda *_: {}), str)
    client = Pair(member.http2)
    for write in writes:
        stream = client.open(f"/etcdserverpb.KV/{type(write).__name__}")
        client.send(stream, message(write.encode()), end=True)
    client.run()
    member.run()
    log.flush()
    assert [vars(record)["fields"].get("wait-reason") for record in caplog.records] == reasons
