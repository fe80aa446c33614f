"""Searches for bugs in `--verify`: a changed field that it misses, or a false positive."""

import itertools
import random
from pathlib import Path
from typing import Any

import pytest

from kvnode import Client
from kvnode.base.codes import Kind
from kvnode.loadgen import prefix_sandbox
from kvnode.loadgen.measurement import Observer
from kvnode.loadgen.recorder import Recorder
from kvnode.loadgen.results import ALL, Measurement
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import Workload, build_workload
from tests.integration.loadgen.loads import errors, needs_etcd, url
from tests.integration.loadgen.lying_proxy import lying_proxy
from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.node import Node

WRITES = {
    "put": {"kind": "put"},
    "batch": {"kind": "batch", "txn_ops": 3},
    "swap": {"kind": "swap"},
    "delete": {"kind": "delete"},
}
READS = {
    "range": {"kind": "range"},
    "scan": {"kind": "range", "limit": 3},
    "list": {"kind": "list", "limit": 9},
    "count": {"kind": "count"},
    "names": {"kind": "range", "limit": 3, "keys_only": True},
}
EVERYTHING = (
    WRITES
    | READS
    | {f"local-{name}": operation | {"serializable": True} for name, operation in READS.items()}
    | {
        f"{how}-{name}": operation | {"distribution": how, "weight": 0.02}
        for name, operation in WRITES.items()
        for how in ("new", "latest")
    }
)
FIELDS = ("key", "value", "create_revision", "mod_revision", "version", "lease")
RECORDS = {"Range": "kvs", "Txn": "responses.response_range.kvs", "Watch": "events.kv"}
PLACES = [
    *((method, f"{path}.{field}") for method, path in RECORDS.items() for field in FIELDS),
    *(("Watch", f"events.prev_kv.{field}") for field in FIELDS),
    *((method, "header.revision") for method in ("Put", "Txn")),
    ("Range", "kvs"),
    ("Range", "count"),
    ("Range", "more"),
    ("Txn", "succeeded"),
    ("Txn", "responses"),
    ("Watch", "events"),
    ("Watch", "events.type"),
    ("Watch", "watch_id"),
]


def mixed(operations: dict[str, Any], count: int, **fields: Any) -> Workload:
    return build_workload(
        {
            "operations": operations,
            "keys": {"a": {"count": count, "leases": 2, "value_size": 20}},
            "watchers": [{"prev_kv": True, "streams": 2, "per_stream": 2}, {"progress_every": 0.1}],
            **fields,
        }
    )


def run_with_lies(
    node: Node, workload: Workload, method: str, lie: Any = lambda _: None, intercept: Any = None
) -> Measurement:
    """The wrong responses begin after the keys are loaded."""
    lying = False
    with (
        lying_proxy(
            node.address,
            method,
            lambda response: lying and lie(response),
            intercept and (lambda request: intercept(request) if lying else None),
        ) as proxy,
        prefix_sandbox.PrefixSandbox(Target("test", [proxy], 60), verify=True) as box,
    ):
        box.prepare(workload)
        lying = True
        return box.run(workload)


def holder(message: Any, path: list[str]) -> Any:
    """Returns the message that has the last field of `path`, or None if that field is not set."""
    value = {field.name: value for field, value in message.ListFields()}.get(path[0])
    if value is None or len(path) == 1:
        return value and message
    return holder(value if hasattr(value, "ListFields") else value[0], path[1:])


def change(message: Any, field: str, step: int) -> None:
    value = getattr(message, field)
    if isinstance(value, bool):
        setattr(message, field, not value)
    elif isinstance(value, int):
        setattr(message, field, value + step)
    elif isinstance(value, bytes):
        setattr(message, field, value[:-1] + bytes([(value[-1] + step) % 256]))
    elif step > 0:
        value.append(value[-1])
    else:
        value.pop()


@pytest.mark.slow(seconds=3)
@pytest.mark.parametrize("step", [-1, 1])
@pytest.mark.parametrize(("method", "path"), PLACES)
def test_one_changed_field_in_one_response_is_found(
    node: Node, method: str, path: str, step: int
) -> None:
    def lie(response: Any) -> None:
        if method == "Watch" and not response.events:
            return
        if (message := holder(response, names)) and next(numbers) == 2:
            change(message, names[-1], step)

    names, numbers = path.split("."), itertools.count()
    assert run_with_lies(node, mixed(WRITES | READS, 6, total=80, clients=8), method, lie).is_wrong


@pytest.mark.slow(seconds=2)
def test_a_scan_that_skips_a_key_is_found(node: Node) -> None:
    def skip(response: Any) -> None:
        if len(response.kvs) == 4:
            del response.kvs[1]
            response.more = True

    measurement = run_with_lies(
        node,
        mixed({"scan": READS["scan"]}, 20, total=20, clients=1, watchers=[]),
        "Range",
        skip,
        lambda request: setattr(request, "limit", request.limit and 4),
    )
    assert errors(measurement) == {"wrong: a key is missing"}


@pytest.mark.slow(seconds=4)
@pytest.mark.parametrize("window_bytes", [2000, prefix_sandbox.WINDOW_BYTES])
@pytest.mark.parametrize("watched", [False, True])
def test_a_failed_write_may_be_executed_later_or_never(
    node: Node, client: Client, monkeypatch: pytest.MonkeyPatch, watched: bool, window_bytes: int
) -> None:
    def fail(request: Any) -> None:
        if rng.random() < 0.2:
            if late := held.pop(place := rng.randrange(3), None):
                client.call(Kind.TXN, late)
            held[place] = request.SerializeToString()
            raise ConnectionError

    monkeypatch.setattr(prefix_sandbox, "WINDOW_BYTES", window_bytes)
    rng, held = random.Random(1), {}
    workload = mixed(EVERYTHING, 12, total=1500, clients=8, **{} if watched else {"watchers": []})
    measurement = run_with_lies(node, workload, "Txn", intercept=fail)
    assert measurement.operations[ALL].failed and not measurement.is_wrong, errors(measurement)


@pytest.mark.slow(seconds=30)
@pytest.mark.parametrize("way", ["grpc", "native", "etcd"])
def test_a_correct_cluster_passes_while_its_leaders_are_killed(tmp_path: Path, way: str) -> None:
    class Killer(Observer):
        kills, count = 0, 0

        def on_samples(self, recorder: Recorder, *_: object) -> None:
            if self.kills < 3 and recorder.count > self.count + 1500:
                (leader := cluster.leader()).kill()
                cluster.start([leader])
                self.kills, self.count = self.kills + 1, recorder.count

    cluster = EtcdCluster(tmp_path) if needs_etcd(way) else Cluster(tmp_path)
    operations = EVERYTHING | {"compact": {"kind": "compact", "every": 4}}
    try:
        cluster.start()
        target = Target(way, [url(member, way) for member in cluster.nodes], 30)
        with prefix_sandbox.PrefixSandbox(
            target, killer := Killer(), verify=True, compact=True
        ) as box:
            while killer.kills < 3:
                killer.count = 0
                measurement = box.run(mixed(operations, 30, total=30_000, clients=60, conns=3))
                assert not measurement.is_wrong, errors(measurement)
                assert measurement.checked["events"] and measurement.checked["reads"]
    finally:
        cluster.kill()
