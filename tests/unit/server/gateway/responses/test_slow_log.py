"""Tests the stages, the keys and the bounds of the lines for slow requests, without a node."""

from typing import Any
from unittest.mock import Mock

import pytest

import kvnode
from kvnode._core.shared.counters import APPLIED, COMMIT
from kvnode.base.codes import Kind
from kvnode.base.wire import protos
from kvnode.client.messages import batch, op_txn, put_request, txn_request
from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.grpc.connection import Http2
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from kvnode.server.gateway.responses import slow_log
from kvnode.server.gateway.responses.log_fields import key_fields
from kvnode.server.gateway.responses.slow_log import SlowLog, StageSampler
from kvnode.server.gateway.responses.slow_requests import SlowRequests

INTERVAL_US = 10_000


class World:
    """A gateway's clock, timer and shared counters."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_us, self.is_open = 0, True
        self.counters: Any = {COMMIT: 0, APPLIED: 0}
        self.loop = Mock()
        monkeypatch.setattr(slow_log, "monotonic_us", lambda: self.now_us)
        threshold_us = slow_log.SAMPLES * INTERVAL_US
        self.stages = StageSampler(self.loop, self.counters, threshold_us, lambda: self.is_open)
        self.stages.wake()

    def run(self, samples: int, commits: int = 0, applies: int = 0, late_us: int = 0) -> None:
        for _ in range(samples):
            self.now_us += INTERVAL_US + late_us
            self.counters[COMMIT] += commits
            self.counters[APPLIED] += applies
            _, sample, *arguments = self.loop.call_later.call_args.args
            self.loop.reset_mock()
            sample(*arguments)


def test_stages(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch)
    world.run(9)
    world.run(1, commits=1)
    world.run(20, commits=1, applies=1)  # the applier is always busy, but keeps up
    world.run(5)
    world.run(1, late_us=1_000_000)
    assert world.stages.split(0, world.now_us) == {"committing": 300_000, "applying": 70_000}
    assert world.stages.split(295_000, 301_000) == {"committing": 5000, "applying": 1000}
    world.is_open = False
    world.run(1)
    assert world.stages.asleep and not world.loop.call_later.called


def test_the_largest_stage_is_named_and_lines_are_bounded(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    world = World(monkeypatch)
    world.run(10, commits=1)
    requests = Mock(spec=SlowRequests(MemoryAccounts(GatewayBudget())), take_missed=lambda: 0)
    log = SlowLog(1, requests, Http2(accounts=MemoryAccounts(GatewayBudget())), world.stages, str)
    report = requests.start.call_args.args[1]
    for times in [
        (0, 0, 12_000, 12_000),
        (0, 0, 90_000, 90_000),
        (0, 80_000, 90_000, 90_000),
        *[(0, 0, 20_000, 90_000)] * 100,
    ]:
        report(Kind.RANGE, b"", 0, 0, (0, b"", b"", b""), times, "")
    log.flush()
    *lines, more = (vars(record)["fields"] for record in caplog.records)
    assert [line["stage"] for line in lines[:4]] == ["committing", "applying", "waiting", "reading"]
    assert (len(lines), more) == (64, {"count": 39})


@pytest.mark.parametrize(
    "kind, body, fields",
    [
        (Kind.PUT, put_request(b"a\n\x1b\xff\\", "secret"), {"key": "a\\n\\x1b\\xff\\\\"}),
        (Kind.PUT, put_request("k" * 9999, "secret"), {"key": "k" * 256 + "...(9999 bytes)"}),
        (Kind.TXN, txn_request([kvnode.value("c") == "secret"]), {"key": "c", "parts": 1}),
        (
            Kind.TXN,
            txn_request(
                [], [op_txn(txn_request([], [], [kvnode.delete("a", "b")])), kvnode.put("z", "")]
            ),
            {"key": "a", "range-end": "b", "parts": 2},
        ),
        (Kind.TXN, txn_request(success=[b"\x78\0"]), {"parts": 1}),
        (Kind.TXN_BATCH, batch([txn_request([], [kvnode.put("a", "")])]), {"key": "a", "parts": 1}),
        (Kind.PUT_BATCH, batch([put_request("a", "secret")] * 3), {"key": "a", "parts": 3}),
        (
            Kind.PUBLISH,
            protos.PublishRequest.encode(deletes=[b"deleted"]),
            {"key": "deleted", "parts": 1},
        ),
        (Kind.PUT, b"\xff", {}),
        (Kind.LEASE_GRANT, protos.LeaseGrantRequest.encode(TTL=5), {}),
    ],
)
def test_keys(kind: Kind, body: bytes, fields: dict[str, object]) -> None:
    assert key_fields(kind, body) == fields
