"""The workload `kubernetes` agrees with its recording, and sends what it says."""

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from kvnode.loadgen.measurement import Observer
from kvnode.loadgen.prefix_sandbox import PrefixSandbox
from kvnode.loadgen.recorder import Errors, Recorder
from kvnode.loadgen.results import ALL
from kvnode.loadgen.sending.key_set import KeySet
from kvnode.loadgen.sending.tally import Tally
from kvnode.loadgen.sending.watch_stream import LoadWatchStream
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import PROGRESS, Watchers, build_workload, read_workload
from kvnode.proto import rpc_pb2
from tests.integration.loadgen.loads import ETCD, errors, load, needs_etcd, url
from tests.integration.loadgen.lying_proxy import lying_proxy
from tests.support.paths import ROOT
from tests.support.servers.etcd import Etcd
from tests.support.servers.node import Node

RECORDING = (ROOT / "bench" / "kubernetes_recording.txt").read_text()
SECONDS, NODES = map(int, re.findall(r"(\d+) s, (\d+) nodes", RECORDING)[0])
WRITE = "Txn (create|update)( lease)? +"
ROWS = {
    "node-lease": WRITE + "leases/kube-node-lease",
    "leader-lease": WRITE + "leases/kube-system",
    "node-status": WRITE + "minions",
    "pod-write": WRITE + "pods",
    "pod-delete": "Txn delete",
    "pod-read": "Range +pods",
    "deployment": WRITE + "deployments",
    "replicaset": WRITE + "replicasets",
    "endpointslice": WRITE + "endpointslices",
    "endpoints": WRITE + "services/endpoints",
    "event-write": WRITE + "events",
    "other-read": "Range +(deployments|replicasets|events)",
    "revision": "Range, no such key",
    "event-count": "Range range_end count_only",
    "cache-check": "Range .*limit=10000 +pods",
}


def recorded(row: str) -> int:
    return sum(int(found[1]) for found in re.finditer(rf"(?m)^ *(\d+)  {row}", RECORDING))


def test_the_rates_and_watches_are_the_recorded_ones() -> None:
    workload = read_workload("kubernetes", nodes=NODES)
    compact = workload.operations.pop("compact")
    assert (compact.every, compact.physical) == (300, False) and recorded("Compact physical=False")
    counts = {name: operation.own_rate * SECONDS for name, operation in workload.operations.items()}
    assert counts == pytest.approx({name: recorded(row) for name, row in ROWS.items()}, rel=0.03)
    assert round(sum(counts.values()) / recorded("(Txn|Range|Lease|Status)"), 2) == 0.9
    assert sum(group.streams for group in workload.watchers) == recorded("watch") == 56
    caches = [group for group in workload.watchers if group.progress_notify and group.prev_kv]
    assert sum(group.streams for group in caches) == recorded(
        "watch range_end prev_kv progress_notify"
    )
    assert sum(group.streams * SECONDS / group.progress_every for group in caches) == pytest.approx(
        recorded("Watch progress_request"), rel=0.03
    )


@pytest.mark.parametrize(("name", "physical"), [("kubernetes", False), ("put", True)])
def test_a_compaction_is_physical_as_the_file_says(node: Node, name: str, physical: bool) -> None:
    workload = read_workload(name, compact_interval=0.001, total=3, count=2, clients=1, streams=1)
    workload.operations = {"compact": workload.operations["compact"]}
    seen: list[Any] = []
    with (
        lying_proxy(node.address, "Compact", intercept=seen.append) as proxy,
        PrefixSandbox(Target("test", [proxy], 60), compact=True) as sandbox,
    ):
        sandbox.prepare(workload)
        seen.clear()
        sandbox.run(workload)
        assert {request.physical for request in seen} == {physical}


def test_an_ignored_progress_request_is_repeated_until_the_timeout() -> None:
    sent: list[Any] = []
    call = SimpleNamespace(
        send=lambda data, last: sent.append(rpc_pb2.WatchRequest.FromString(data))
    )
    stream = LoadWatchStream(
        0,
        KeySet(b"/a/", 1, 0, (1, 1), None),
        Watchers(progress_notify=True, progress_every=10),
        5,
        Tally(),
        0.5,
    )
    stream.open(call)
    assert sent.pop().create_request.progress_notify
    stream.on_message(rpc_pb2.WatchResponse(watch_id=1, created=True).SerializeToString(), 0)

    def asked(first_ms: int, last_ms: int, running: bool = True) -> list[int]:
        return [
            ms
            for ms in range(first_ms, last_ms, 50)
            if stream.ask_progress(ms * 10**6, running, 250 * 10**6)
        ]

    assert asked(1000, 16_050) == [6000, 6100, 6200, 16_000]
    answer = rpc_pb2.WatchResponse(header={"revision": 9}, watch_id=-1)
    stream.on_message(answer.SerializeToString(), 16_010 * 10**6)
    assert asked(16_050, 26_050) == [26_000]
    assert asked(26_050, 40_000, running=False) == [26_100, 26_200]
    assert all(request.HasField("progress_request") for request in sent)
    stream.open(call)
    assert sent[-1].create_request.start_revision == 10  # after the notification


class UntilProgress(Observer):
    def on_samples(self, recorder: Recorder, samples: np.ndarray, errors: Errors) -> None:
        self.stopped |= recorder.names.index(PROGRESS) in samples["operation"]


@pytest.mark.parametrize("way", ["grpc", "native", ETCD])
def test_progress_requests_are_timed_apart(node: Node, tmp_path: Path, way: str) -> None:
    workload = build_workload(
        {
            "duration": 60,
            "warm_up": 0,
            "rate": 100,
            "conns": 1,
            "keys": {"a": {"count": 2, "preload": False}},
            "operations": {"put": {"kind": "put"}},
            "watchers": [{"progress_every": "1ms", "per_stream": 2}],
        }
    )

    def check(server: Node | Etcd) -> None:
        measurement = load(url(server, way), workload, UntilProgress())
        assert measurement.operations[PROGRESS].count and not errors(measurement)
        assert measurement.operations[ALL].count == measurement.operations["put"].count

    if needs_etcd(way):
        with Etcd(tmp_path) as etcd:
            check(etcd)
    else:
        check(node)
