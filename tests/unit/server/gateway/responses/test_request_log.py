"""The log of refusals and requests has a bounded rate."""

import logging
from collections import Counter

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.server.gateway.responses.log_fields import key_fields
from kvnode.server.gateway.responses.request_log import (
    CLIENT_REFUSALS_MAX,
    DEBUG_LINES_MAX,
    PERIOD_FLUSHES,
    REFUSALS_MAX,
    RequestLog,
)
from tests.oracle.requests import sub


def lines_taken(log: RequestLog, host: int, times: int, code: Code = Code.PERMISSION_DENIED) -> int:
    """Returns how many of a client's requests get a line. Each has a new port and name."""
    return sum(
        log.try_take_line(code.name, (1, b"", b"%d:%d" % (host, port), b"%d" % port))
        for port in range(times)
    )


def test_noisy_clients_hide_nobody(caplog: pytest.LogCaptureFixture) -> None:
    log = RequestLog(str)
    lines = Counter(lines_taken(log, host, 30) for host in range(110))
    assert lines == {CLIENT_REFUSALS_MAX: 5, 1: REFUSALS_MAX // 2, 0: 5}
    for _ in range(PERIOD_FLUSHES - 1):
        log.flush()
    assert [vars(record)["fields"] for record in caplog.records] == [{"count": 3300 - REFUSALS_MAX}]
    assert lines_taken(log, 0, 1) == 0
    log.flush()
    assert lines_taken(log, 0, 1) == 1


@pytest.mark.parametrize("level, lines", [(logging.INFO, 0), (logging.DEBUG, DEBUG_LINES_MAX)])
def test_other_requests_need_the_debug_level(
    caplog: pytest.LogCaptureFixture, level: int, lines: int
) -> None:
    caplog.set_level(level, "gateway")
    log = RequestLog(str)
    for code in (Code.OK, Code.LEASE_NOT_FOUND):
        assert lines_taken(log, 0, DEBUG_LINES_MAX + 1, code) == lines
        assert lines_taken(log, 0, 1) == 1
        log.flush()


def test_a_refused_request_may_be_malformed() -> None:
    deep = sub(2, sub(2, sub(1, b"key")))
    for _ in range(200):
        deep = sub(2, sub(4, deep))
    assert key_fields(Kind.TXN, deep) == {"parts": 1}
    for kind in (Kind.PUT, Kind.TXN, Kind.PUBLISH, Kind.WATCH, 255):
        for body in (b"", b"\xff" * 9, b"\x0a\x40abc", b"\x12\x00"):
            assert not key_fields(kind, body).get("key")
