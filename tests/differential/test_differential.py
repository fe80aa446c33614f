"""Sends the same random requests to kvnode and etcd and compares every response field.

KVNODE_SEED=N repeats a run. The harness is tested too: two etcd servers must agree, and each kind
of injected error must be detected at the request where it occurs.
"""

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvnode.proto import rpc_pb2 as pb
from tests.differential import runner
from tests.differential.final_checks import check_data
from tests.differential.generator import TXN_OPS_MAX, Generator, Step
from tests.differential.oracle import OracleTarget
from tests.differential.runner import Answer, EtcdTarget, KvnodeTarget, Report, Start, Target
from tests.support.servers.etcd import Etcd, require
from tests.support.servers.node import Node

SEEDS = (1,)
REQUESTS = 1000
SLOW_SEEDS = (2, 3, *range(100, 107))
SLOW_REQUESTS = 2600
# etcd's durability is not under test, so these short-lived servers skip fsync.
FLAGS = ("--unsafe-no-fsync", "--log-level", "info")


def etcd_start(tmp_path: Path) -> Start:
    """Returns a function that starts a fresh etcd on each call."""
    require("etcd")
    numbers = iter(range(1 << 30))

    @contextlib.contextmanager
    def start() -> Iterator[Target]:
        server = Etcd(tmp_path / f"etcd-{next(numbers)}", *FLAGS)
        with server, contextlib.closing(EtcdTarget(server.endpoint)) as target:
            yield target

    return start


def node_start(tmp_path: Path) -> Start:
    """Returns a function that starts a fresh node on each call, and finally checks its data."""
    numbers = iter(range(1 << 30))

    @contextlib.contextmanager
    def start() -> Iterator[Target]:
        node = Node(tmp_path / f"node-{next(numbers)}")
        with node, contextlib.closing(KvnodeTarget(node.endpoint)) as target:
            yield target
        check_data(node)

    return start


def check(seed: int, requests: int, reference: Start, subject: Start) -> Report:
    """Compares one run. On a mismatch, fails with the seed and a shortened sequence."""
    seed = int(os.environ.get("KVNODE_SEED", seed))
    report = runner.run(seed, requests, reference, subject)
    if report.mismatch:
        pytest.fail(runner.explain(seed, report, reference, subject), pytrace=False)
    print(
        f"seed {seed}: {report.requests} requests equal; errors:",
        {text: n for text, n in sorted(report.texts.items()) if text},
    )
    return report


@pytest.mark.slow
def test_etcd_agrees_with_etcd(tmp_path: Path) -> None:
    start = etcd_start(tmp_path)
    report = check(7, 700, start, etcd_start(tmp_path / "second"))
    # The generator must produce both successes and a variety of errors.
    assert report.texts[""] > report.requests * 0.6
    assert len(report.texts) > 8


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("seed", [21])
def test_oracle_matches_etcd(tmp_path: Path, seed: int) -> None:
    @contextlib.contextmanager
    def model() -> Iterator[Target]:
        yield OracleTarget(TXN_OPS_MAX)

    start = etcd_start(tmp_path)
    seed = int(os.environ.get("KVNODE_SEED", seed))
    generator = Generator(seed, server_limits=False)
    with start() as reference, model() as subject:
        steps = (generator.step() for _ in range(300))
        report = runner.compare(steps, reference, subject, generator.observe)
    if report.mismatch:
        pytest.fail(runner.explain(seed, report, start, model), pytrace=False)
    assert report.requests > 800


@pytest.mark.parametrize("seed", SEEDS)
def test_kvnode_matches_etcd(tmp_path: Path, seed: int) -> None:
    check(seed, REQUESTS, etcd_start(tmp_path), node_start(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("seed", SLOW_SEEDS)
def test_kvnode_matches_etcd_long(tmp_path: Path, seed: int) -> None:
    check(seed, SLOW_REQUESTS, etcd_start(tmp_path), node_start(tmp_path))


# --- the harness detects wrong responses ----------------------------------------------------------


def _count(answer: Answer) -> bool:
    found = isinstance(answer.response, pb.RangeResponse) and answer.response.count > 2
    if found:
        answer.response.count -= 1
    return found


def _order(answer: Answer) -> bool:
    if not isinstance(answer.response, pb.RangeResponse) or len(answer.response.kvs) < 2:
        return False
    rows = [pb.RangeResponse.FromString(answer.response.SerializeToString()).kvs[i] for i in (0, 1)]
    answer.response.kvs[0].CopyFrom(rows[1])
    answer.response.kvs[1].CopyFrom(rows[0])
    return True


def _version(answer: Answer) -> bool:
    found = isinstance(answer.response, pb.RangeResponse) and bool(answer.response.kvs)
    if found:
        answer.response.kvs[0].version += 1
    return found


def _more(answer: Answer) -> bool:
    found = isinstance(answer.response, pb.RangeResponse) and answer.response.more
    if found:
        answer.response.more = False
    return found


def _prev(answer: Answer) -> bool:
    found = isinstance(answer.response, pb.PutResponse) and answer.response.HasField("prev_kv")
    if found:
        answer.response.ClearField("prev_kv")
    return found


def _revision(answer: Answer) -> bool:
    found = isinstance(answer.response, pb.DeleteRangeResponse)
    if found:
        answer.response.header.revision += 1
    return found


def _nested(answer: Answer) -> bool:
    if not isinstance(answer.response, pb.TxnResponse):
        return False
    for op in answer.response.responses:
        if op.HasField("response_txn") and op.response_txn.responses:
            op.response_txn.succeeded = not op.response_txn.succeeded
            return True
    return False


def _attached(answer: Answer) -> bool:
    if isinstance(answer.response, pb.LeaseTimeToLiveResponse) and answer.response.keys:
        del answer.response.keys[0]
        return True
    return False


class Liar:
    """A target that corrupts the first response that `lie` applies to."""

    def __init__(self, target: Target, lie: Callable[[Answer], bool]) -> None:
        self.target, self.lie = target, lie
        self.lied_at: tuple[int, int] | None = None
        self._steps = 0

    def send(self, step: Step) -> list[Answer]:
        answers = self.target.send(step)
        for number, answer in enumerate(answers):
            if self.lied_at is None and self.lie(answer):
                self.lied_at = self._steps, number
        self._steps += 1
        return answers


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize(
    "lie", [_count, _order, _version, _more, _prev, _revision, _nested, _attached]
)
def test_injected_wrong_response_is_detected(tmp_path: Path, lie: Callable[[Answer], bool]) -> None:
    generator = Generator(11)
    with etcd_start(tmp_path)() as reference, etcd_start(tmp_path / "second")() as well_behaved:
        liar = Liar(well_behaved, lie)
        steps = (generator.step() for _ in range(400))
        report = runner.compare(steps, reference, liar, generator.observe)
    assert liar.lied_at is not None, "the sequence has no response to change"
    assert report.mismatch is not None
    assert (report.mismatch.step_index, report.mismatch.op_index) == liar.lied_at


def test_a_wrong_status_or_text_is_found() -> None:
    refused = Answer(11, "etcdserver: mvcc: required revision has been compacted", None)
    for other in (refused._replace(grpc=3), refused._replace(text="compacted")):
        assert runner.comparable(refused) != runner.comparable(other)


def test_a_failing_sequence_is_shortened(tmp_path: Path) -> None:
    @contextlib.contextmanager
    def lying() -> Iterator[Target]:
        with etcd_start(tmp_path / "second")() as well_behaved:
            yield Liar(well_behaved, _prev)

    start = etcd_start(tmp_path)
    report = runner.run(5, 150, start, lying)
    assert report.mismatch is not None
    short = runner.shorten(report.steps, start, lying, seconds_max=12)
    assert len(short) < sum(len(step) for step in report.steps)
    assert len(short) <= 6
