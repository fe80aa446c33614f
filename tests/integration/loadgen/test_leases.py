"""The leases of a workload's keys are granted and revoked concurrently, and none stays behind."""

import threading
from itertools import count
from typing import Any

import pytest

from kvnode import Client, UncertainError
from kvnode.loadgen.measurement import Observer
from kvnode.loadgen.output.terminal import LiveView
from kvnode.loadgen.prefix_sandbox import PrefixSandbox
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import read_workload
from tests.integration.loadgen.loads import url
from tests.support.servers.node import Node
from tests.support.waiting import SECONDS_MAX


def prepare(node: Node, leases: int, observer: Observer | None = None) -> None:
    with PrefixSandbox(Target("test", [url(node)], 60), observer) as sandbox:
        sandbox.prepare(read_workload("lease", leases=leases))


@pytest.mark.parametrize("method", ["grant", "revoke"])
def test_the_requests_are_concurrent(
    node: Node, client: Client, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    together = threading.Barrier(10, timeout=SECONDS_MAX)
    send = getattr(Client, method)

    def send_together(*args: Any) -> Any:
        together.wait()
        return send(*args)

    monkeypatch.setattr(Client, method, send_together)
    prepare(node, 10)
    assert not client.leases().leases


def test_each_stage_is_announced_once(node: Node, capfd: pytest.CaptureFixture[str]) -> None:
    prepare(node, 200, LiveView())
    assert capfd.readouterr().err == "test: granting 200 leases\ntest: revoking 200 leases\n"


def test_a_stop_ends_the_grants_but_not_the_revocations(node: Node, client: Client) -> None:
    class Interrupter(Observer):
        def on_leases(self, target: str, action: str, done: int, total: int) -> None:
            assert done < 1000
            if done:
                self.stop()

    prepare(node, 1000, Interrupter())
    assert not client.leases().leases


def test_a_grant_without_a_response_is_revoked(
    node: Node, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    grant, numbers = Client.grant, count()

    def lose_one_response(*args: Any) -> Any:
        response = grant(*args)
        if next(numbers) == 3:
            raise UncertainError("no response")
        return response

    monkeypatch.setattr(Client, "grant", lose_one_response)
    with pytest.raises(UncertainError):
        prepare(node, 10)
    assert not client.leases().leases
