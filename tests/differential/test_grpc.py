"""Compares kvnode with etcd over gRPC, on histories that mix KV, Watch and Lease calls.

KVNODE_SEED=N repeats one run. See grpc_history.py.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.differential import runner
from tests.differential.final_checks import check_data
from tests.differential.grpc_history import Call, GrpcGenerator, GrpcTarget
from tests.differential.runner import Answer, Report, Start, Target
from tests.support.servers.client_tls import ClientTls
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node

REQUESTS = 1500
SLOW_REQUESTS = 3000


@pytest.fixture(scope="module", autouse=True)
def _peers() -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())


def etcd_start(folder: Path, tls: ClientTls) -> Start:
    """Returns a function that starts a fresh etcd, without fsync, on each call."""
    numbers = iter(range(1 << 30))

    @contextlib.contextmanager
    def start() -> Iterator[Target]:
        server = Etcd(folder / f"etcd-{next(numbers)}", "--unsafe-no-fsync")
        with (
            tls.configure(server),
            contextlib.closing(GrpcTarget(server.endpoint, tls.credentials)) as target,
        ):
            yield target

    return start


def node_start(folder: Path, tls: ClientTls) -> Start:
    """Returns a function that starts a fresh node on each call, and finally checks its data."""
    numbers = iter(range(1 << 30))

    @contextlib.contextmanager
    def start() -> Iterator[Target]:
        node = Node(folder / f"node-{next(numbers)}")
        with (
            tls.configure(node),
            contextlib.closing(GrpcTarget(node.address, tls.credentials)) as target,
        ):
            yield target
        check_data(node)

    return start


def check(seed: int, requests: int, reference: Start, subject: Start) -> Report:
    """Compares one run. On a mismatch, fails with the seed and a shortened sequence."""
    seed = int(os.environ.get("KVNODE_SEED", seed))
    generator = GrpcGenerator(seed)

    def steps() -> Iterator[runner.Step]:
        sent = 0
        while sent < requests:
            step = generator.step()
            sent += len(step)
            yield step

    with reference() as left, subject() as right:
        report = runner.compare(steps(), left, right, generator.observe)
    if report.mismatch:
        pytest.fail(runner.explain(seed, report, reference, subject), pytrace=False)
    kinds: dict[str, int] = {}
    for step in report.steps:
        for op in step:
            kinds[op.kind.name] = kinds.get(op.kind.name, 0) + 1
    print(f"seed {seed}: {report.requests} requests over gRPC equal: {kinds}")
    return report


@pytest.mark.slow(seconds=20)
@pytest.mark.timeout(200)  # shrinking a failure takes much longer than the run
@pytest.mark.parametrize("seed", [62])
def test_kvnode_matches_etcd_over_grpc(tmp_path: Path, tls: ClientTls, seed: int) -> None:
    report = check(seed, REQUESTS, etcd_start(tmp_path, tls), node_start(tmp_path, tls))
    names = {op.kind.name for step in report.steps for op in step}
    assert names >= {"WATCH", "CANCEL", "EVENTS", "RANGE_STREAM", "LEASES", "KEEP_ALIVE"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [61, *range(200, 207)])
def test_kvnode_matches_etcd_over_grpc_long(tmp_path: Path, tls: ClientTls, seed: int) -> None:
    check(seed, SLOW_REQUESTS, etcd_start(tmp_path, tls), node_start(tmp_path, tls))


class Liar:
    """A target that corrupts one watch event."""

    def __init__(self, target: Target) -> None:
        self.target, self.lied = target, False

    def send(self, step: runner.Step) -> list[Answer]:
        answers = self.target.send(step)
        for op, answer in zip(step, answers, strict=True):
            received = isinstance(op.kind, Call) and op.kind.name == "EVENTS" and answer.response
            if received and received.events and not self.lied:
                received.events[-1].kv.version += 1
                self.lied = True
        return answers


def test_injected_wrong_event_is_detected(tmp_path: Path, tls: ClientTls) -> None:
    generator = GrpcGenerator(5)
    with (
        etcd_start(tmp_path, tls)() as reference,
        etcd_start(tmp_path / "second", tls)() as well_behaved,
    ):
        liar = Liar(well_behaved)
        steps = (generator.step() for _ in range(150))
        report = runner.compare(steps, reference, liar, generator.observe)
    assert liar.lied
    assert report.mismatch is not None and "events" in str(report.mismatch)
