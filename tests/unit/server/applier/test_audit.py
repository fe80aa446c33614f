"""The audit lines of a purge."""

import pytest

from kvnode.base.codes import Kind
from kvnode.base.wire import protos
from kvnode.server.applier.audit import AuditedRequest, log_requests


def test_the_leases_of_one_entry_share_a_line(caplog: pytest.LogCaptureFixture) -> None:
    bodies = [protos.LeasePurgeRequest.encode(ID=lease, user="ann") for lease in (1, 2, 3)]
    with caplog.at_level("INFO", "applier"):
        log_requests(
            AuditedRequest(index, Kind.LEASE_PURGE, body, 1, b"root", b"")
            for index, body in zip((7, 7, 8), bodies, strict=True)
        )
    same = {"user-name": "ann", "with-keys": False, "author": "root", "author-kind": "user"}
    assert [vars(record)["fields"] for record in caplog.records] == [
        same | {"count": 2, "index": 7},
        same | {"count": 1, "index": 8},
    ]
